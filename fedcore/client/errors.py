"""Exceptions of a client."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Self, TypeVar

from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause

if TYPE_CHECKING:
    from collections.abc import Callable

_Result = TypeVar("_Result")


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


class TaskInterruptedError(Exception):
    """A scheduler has taken away the process of the task, which is no failure.

    The worker takes its order again, and goes on from the checkpoint as it would after a restart.
    """


def until_uninterrupted(call: Callable[[], _Result]) -> _Result:
    """Repeat a call to the task that no coordinator would order again."""
    while True:
        with suppress(TaskInterruptedError):
            return call()
