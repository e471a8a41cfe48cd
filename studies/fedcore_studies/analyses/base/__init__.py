"""What all analyses share. `fedcore_studies.analyses.incidence` shows how to write one.

- `analysis`: the base class, and the decorator `site_sum`
- `rows`: what a sum sees at a site
- `site`: the task, which enforces the thresholds
- `strategy`: runs an analysis for the organizer, and resumes it after a restart
- `account`: what has become of each row
- `result`: the tables and texts of a result
"""
