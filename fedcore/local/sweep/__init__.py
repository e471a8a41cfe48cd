"""``fedcore sweep``: run a job for a grid of settings and seeds, and compare the results.

Read `grid` first, which expands the settings to jobs. `runner` runs them, and `results` averages over the seeds.
"""
