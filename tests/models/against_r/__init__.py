"""Compare regressions with R. ``python -m tests.models.against_r`` rewrites figures.json, the sample that needs no R."""
