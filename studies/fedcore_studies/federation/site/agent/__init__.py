"""The decisions of ``fedcore site run``, as a pure function without I/O or clock.

- `reconcile`: the order of the steps; start here
- `observation`, `plan`: what goes in, and what comes out
- `lifecycle`: jobs appear, end, and are continued
- `study_verdict`: whether the site is ready for a study
- `job_verdict`: whether a job may run, from the policy to its trial
- `consent`: what the site's people have agreed to
- `reporting`: what the hubs and the steward are told

`fedcore_studies.federation.site.runner` observes, and carries out the plan once
`fedcore_studies.federation.site.durable_agent` has stored it.
"""
