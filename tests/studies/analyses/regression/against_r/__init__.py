"""Compare regressions with R.

``PYTHONPATH=tests python -m tests.studies.analyses.regression.against_r`` rewrites figures.json,
the sample that needs no R.
"""
