"""Experiments that reproduce the paper's figures with real runs (``python -m bench experiment``,
docs/explanation/experiments.md).
"""
