"""``fedcore sweep``: run a job for a grid of settings and seeds.

``fedcore compare`` shows the results.

Read `grid` first, which expands the settings to jobs. `runner` runs them.
"""
