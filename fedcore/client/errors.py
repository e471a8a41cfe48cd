"""Exceptions of a client."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.client.exit_status import ExitStatus


class WorkerExitError(Exception):
    """The worker must exit: its work is done, or it hit an error that a retry would not fix."""

    def __init__(self, status: ExitStatus) -> None:
        super().__init__(status.message)
        self.status = status


class EmptyClientError(WorkerExitError):
    """The task has no training samples.

    This ends a worker, but only excludes a simulated client.
    """
