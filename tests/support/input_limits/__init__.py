"""The limits of docs/reference/limits.md, each with inputs that exceed it.

tests/test_input_limits.py checks the refusals, and ``python -m bench limits`` measures their cost.
"""
