"""Exceptions of runs from Python: `TaskSourceError` is a `RunError`."""

from __future__ import annotations


class RunError(Exception):
    """A run could not start or failed. The message is the one that ``fedcore run`` would print."""


class TaskSourceError(RunError):
    """The source of a task, or a value that it uses, cannot be written for the workers."""
