"""Start a job, follow it, stop it and resume it, wherever it runs.

Read `interface` first. `places` chooses one of its three backends:

- `local`: this machine
- `hub`: a hub. It shares `directory_job` with local runs, and `preparation` with clusters.
- `kubernetes`: a cluster

These work on top of them:

- `follow`: the live view and the final message of a job
- `python_api`: ``fedcore.run``, for notebooks and scripts
- `evaluation_project`: the job that evaluates the model of a finished one
- `evaluation_data`: whether that job has used the data that it was given
"""
