"""Run jobs at sites. These modules build on `fedcore.jobs`.

- `preparation`: gives a job its study and its sites, and finds what they would refuse
- `hub`, `kubernetes`: the two places that have sites
- `study`: `fedcore_studies.Study`, for notebooks
- `codebook`, `validation`: the codebook of a local run, and the job that validates a finished one
"""
