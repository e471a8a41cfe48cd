"""Exceptions of a client."""

from __future__ import annotations

from typing import Self

from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause


class WorkerExitError(Exception):
    """The worker must exit: its work is done, or it hit an error that a retry would not fix."""

    def __init__(self, status: ExitStatus) -> None:
        super().__init__(status.message)
        self.status = status

    @classmethod
    def invalid(cls, message: str, cause: PublicCause | None = None) -> Self:
        """Return the error for a wrong option, task or order, which a restart would not fix."""
        return cls(ExitStatus(ExitReason.INVALID, message, cause=cause))


class EmptyClientError(WorkerExitError):
    """The task has no training samples.

    This ends a worker, but only excludes a simulated client.
    """
