"""Run a job with several settings and seeds, and compare the results.

`settings` reads what to vary, `plan` checks every run and names its directory, `runners` carries
out those that have not ended, and `table` and `plot` summarize them. The run directories are the
only record, so a sweep continues wherever it was stopped. See docs/guides/sweeps.md.
"""
