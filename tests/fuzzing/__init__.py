"""A fuzzing coordinator against unmodified workers: ``python -m tests.fuzzing START STOP`` runs a
range of histories.
"""
