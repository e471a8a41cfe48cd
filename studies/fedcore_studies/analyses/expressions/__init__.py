"""Expressions in R's notation, for derived variables, eligibility, subsets and formulas.

They come from the organizer, so they have a closed grammar (`parser`) and never become Python code.
Each value depends on a single row, so it is the same at whichever site the row is (`evaluation`).
"""
