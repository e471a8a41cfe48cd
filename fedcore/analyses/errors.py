"""Errors of the built-in analyses."""

from fedcore.tasks.errors import DeclinedError


class DisclosureRiskError(DeclinedError):
    """A site declines a request because the answer could reveal individuals."""
