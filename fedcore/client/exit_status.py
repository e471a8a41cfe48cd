"""How a worker process exits: reason, message and exit code.

The reasons are a stable interface, because the operator reads them from the pod's termination
message.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from pathlib import Path


_MAX_MESSAGE = 1024


class ExitReason(StrEnum):
    """Reason in the termination message."""

    STOPPED = "stopped"  # the job has ended
    RETIRED = "retired"  # the job continues with fewer workers
    LEFT = "left"  # a signal asked the worker to stop
    REPLACED = "replaced"  # a later attempt of this worker has registered
    NAME_IN_USE = "name_in_use"  # another process has this name and attempt
    UNAUTHORIZED = "unauthorized"
    INVALID = "invalid"  # an option, the entrypoint or a parameter is wrong; a retry would fail too
    UNREACHABLE = "unreachable"  # the coordinator has not responded for too long
    CRASHED = "crashed"  # the task or the worker itself failed
    DISK_FULL = "disk_full"  # a file could not be written for lack of space


class PublicCause(StrEnum):
    """A fixed description of a failure.

    A worker that distrusts the coordinator reports only this, and logs the details locally.
    """

    POLICY = "the policy of its site does not allow what the job asks for"
    VIOLATION = "secure aggregation refused a request of the coordinator"
    ROLLBACK = "its site has to approve that rounds are repeated"
    FAILURES = "its site has to approve going on after three failed requests"
    CHANGED_TERMS = "the coordinator changed the job after this worker had joined it"
    VERSION = "it has another version of secure aggregation"
    NO_DATA = "it has no training samples"
    DISK_FULL = "its disk is full"
    AUDIT_LOG = "its audit log cannot be written"
    STATE = "its state directory cannot be used"
    LEDGER = "its privacy ledger cannot be used"
    DATA = "its data cannot be read; the path may be wrong"
    IMPORT = "its task is not installed, or cannot be imported"
    PARAMETER = "its task does not accept a parameter of the job"
    INVALID = "its settings or its task do not fit the job; see its own log"
    FAILED = "it failed; see its own log"


_EXIT_CODES = {
    ExitReason.STOPPED: 0,
    ExitReason.RETIRED: 0,
    ExitReason.LEFT: 0,
    ExitReason.REPLACED: 0,
    ExitReason.CRASHED: 1,
    ExitReason.NAME_IN_USE: 2,
    ExitReason.UNAUTHORIZED: 2,
    ExitReason.INVALID: 2,
    ExitReason.UNREACHABLE: 4,
    ExitReason.DISK_FULL: 5,  # there may be no room for a termination message
}
EXIT_DISK_FULL = _EXIT_CODES[ExitReason.DISK_FULL]


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """Why the process ends."""

    reason: ExitReason
    message: str
    quorum_failed: bool = False
    """Whether the job ended for lack of a quorum."""
    detail: str = ""
    """Text of an exception from the user's code. It may contain private data, so it goes only to
    the worker's own log."""
    cause: PublicCause | None = None

    @property
    def fixed_message(self) -> str:
        """A message that is safe to send to an untrusted coordinator.

        Even the line at which a task failed can reveal its data.
        """
        return str(
            self.cause
            or (PublicCause.INVALID if self.reason is ExitReason.INVALID else PublicCause.FAILED)
        )

    @property
    def is_task_failure(self) -> bool:
        """Whether the task may have failed because of the records, and not because of the machine
        or the protocol.
        """
        of_task = {
            None,
            PublicCause.PARAMETER,
            PublicCause.IMPORT,
            PublicCause.DATA,
            PublicCause.STATE,
        }
        return self.reason in {ExitReason.CRASHED, ExitReason.INVALID} and self.cause in of_task

    @property
    def exit_code(self) -> int:
        """Exit code of the process."""
        return 3 if self.quorum_failed else _EXIT_CODES[self.reason]


ASKED_TO_STOP = ExitStatus(ExitReason.LEFT, "asked to stop")
DRAIN_OVERDUE = ExitStatus(ExitReason.LEFT, "asked to stop; the task did not return in time")
OTHER_RUN = ExitStatus(ExitReason.LEFT, "the coordinator has started a different run")


def after_stop(reason: str) -> ExitStatus:
    """Return the exit status for a ``stop`` order with this reason."""
    if reason == "Retired":
        return ExitStatus(ExitReason.RETIRED, "the job continues with fewer workers")
    return ExitStatus(
        ExitReason.STOPPED,
        f"the job has ended: {reason}",
        reason in {EndReason.QUORUM_LOST, EndReason.QUORUM_UNREACHABLE},
    )


def needs_rollback(rollbacks: int, first_round: int) -> ExitStatus:
    """Return the exit status of a worker that is asked to repeat rounds without an approval."""
    message = (
        f"the coordinator asks to repeat the rounds from {first_round} on, after a lost "
        "checkpoint or a change of code. A second answer may reveal more than one; if the "
        "organizer confirms the cause, start this worker with --approve-rollback "
        f"{rollbacks}:{first_round}"
    )
    return ExitStatus(ExitReason.INVALID, message, cause=PublicCause.ROLLBACK)


def after_fault(code: int, message: str) -> ExitStatus:
    """Return the exit status for an XML-RPC fault that a retry does not fix."""
    text = message
    for known in FaultCode:  # the string of a fault starts with its name
        if known == code:
            text = message.removeprefix(f"{known.name.lower()}: ")
    match code:
        case FaultCode.REPLACED:
            return ExitStatus(ExitReason.REPLACED, text)
        case FaultCode.NAME_IN_USE:
            return ExitStatus(ExitReason.NAME_IN_USE, text)
        case FaultCode.UNAUTHORIZED:
            return ExitStatus(ExitReason.UNAUTHORIZED, text)
        case FaultCode.FINISHED:
            return after_stop(next((str(reason) for reason in EndReason if reason in text), text))
        case _:
            return ExitStatus(ExitReason.INVALID, f"the coordinator refused a call: {message}")


def write_termination(file: Path | None, status: ExitStatus) -> None:
    """Write the termination message for the kubelet, or for the process that started the worker."""
    if file is None:
        return
    message = " ".join(status.message.split())[:_MAX_MESSAGE]
    cause = {} if status.cause is None else {"cause": status.cause.name}
    with contextlib.suppress(OSError):  # the exit code must suffice
        file.write_text(
            json.dumps({"schema": 1, "reason": str(status.reason), "message": message, **cause})
            + "\n",
            encoding="utf-8",
        )
