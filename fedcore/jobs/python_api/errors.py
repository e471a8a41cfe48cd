"""Exceptions of runs from Python.

Exception
└── RunError            a run could not start or failed
    └── TaskSourceError a task cannot be sent to the workers, because its source or a value that it
    uses cannot be written to a file
"""

from __future__ import annotations


class RunError(Exception):
    """A run could not start or failed. The message is the one that ``fedcore run`` would print."""


class TaskSourceError(RunError):
    """A task cannot be sent to the workers, because its source or a value that it uses cannot be
    written to a file.
    """
