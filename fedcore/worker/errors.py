"""Exceptions of the worker.

Exception
├── SessionLostError  the coordinator does not know the session; register again
├── ModelGoneError    the model to download no longer exists; ask for the next task
└── TrialFailedError  a trial of the task has shown that it could not train in a job
"""

from __future__ import annotations


class SessionLostError(Exception):
    """The coordinator does not know ``session``, usually because it was restarted."""

    def __init__(self, session: str) -> None:
        super().__init__("the coordinator does not know this session")
        self.session = session


class ModelGoneError(Exception):
    """The requested global model no longer exists, because its round is over."""


class TrialFailedError(Exception):
    """A trial of the task has shown that it could not train in a job."""
