"""Federations: organizations that approve a job, and run its workers on their own data.

- `hub`: the organizer's side, with a queue of jobs behind one port
- `site`: an organization's side, with its policy and the gate through which everything leaves
- `console`: the web pages on which a site's data steward decides
- `invitation`: how organizer and site exchange their keys
- `offers`, `offering`: how a site learns of its jobs
- `standing`: where a site stands on a job
- `warm_start`: the quick start of the built-in analyses
- `site_endpoint`: how hub, gateway and coordinator read and authenticate a site's calls
- `coordinator_api`: the calls that a job's coordinator answers for sites
- `final_model`, `site_results`: the rest of what passes between the two sides

Training imports nothing from here. A coordinator and a worker are given the parts that they need.
"""
