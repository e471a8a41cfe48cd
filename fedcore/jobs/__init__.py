"""Start a job, follow it and stop it, wherever it runs.

- `local`: on this machine (``fedcore run``)
- `hub`: at a hub (``fedcore submit``)
- `kubernetes`: on a cluster (``kubectl fedjob``)
- `python_api`: from a notebook or a script (``fedcore.run``)
- `sweep`: for a grid of settings and seeds
- `evaluation_project`: the job that evaluates the model of a finished one
"""
