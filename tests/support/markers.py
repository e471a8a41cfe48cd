"""Markers for some of a test's parameters."""

import pytest


def long_except(values, quick):
    """Return parameters for a test, of which all are long but those in ``quick``."""
    return [
        pytest.param(value, marks=[] if value in quick else [pytest.mark.long]) for value in values
    ]
