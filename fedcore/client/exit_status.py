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
from fedcore.protocol.reasons import RETIRED, EndReason

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.protocol.errors import RpcFaultError


_MAX_TEXT_CHARS = 1024
_MAX_DETAIL_CHARS = 2048
EXIT_QUORUM_FAILED = 3
CREATING_TASK = "creating the task"
"""The `ExitStatus.action` of a task that has failed before its first order."""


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
    FAILURES = "three requests have failed, so its steward has to approve going on"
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
    ROLES = "its task and the global model differ in which tensors are trained"
    SUMS = "its task makes more sums across sites than the study allows; see study.sums"
    SANDBOX = "it has no working sandbox for code"
    LAUNCHER = "it cannot start the training on its cluster; its administrator has to fix that"
    NO_PROGRESS = "its time on its cluster ends before it can save any work; its steward has to act"
    LINK = "its dataset has a link that confined code cannot follow"
    LIMIT = "the job's code has exceeded a limit of the site"
    GPU_MEMORY = "its GPU has run out of memory; the organizer has to use smaller batches or models"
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
_CAUSES_IN_THE_TASK = {
    None,
    PublicCause.PARAMETER,
    PublicCause.IMPORT,
    PublicCause.DATA,
    PublicCause.STATE,
    PublicCause.LIMIT,
    PublicCause.GPU_MEMORY,
    PublicCause.SUMS,
    PublicCause.NO_PROGRESS,
}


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
    specifics: str = ""
    """If the message begins with the sentence of its cause: what it adds to that."""
    deviated: bool = False
    """Whether the job or the coordinator has asked for more than the site's policy allows."""
    approval: str = ""
    """The value of ``--approve-rollback`` or ``--approve-failures`` that lets the worker go on."""
    first_repeated_round: int | None = None
    """For `PublicCause.ROLLBACK`: the first round that the coordinator wants to repeat."""
    end_reason: str = ""
    """For `ExitReason.STOPPED`: the reason or the phase with which the job has ended."""
    action: str = ""
    """For `after_failure`: what the task was doing, such as `CREATING_TASK`."""
    failure: str = ""
    """For `after_failure`: what went wrong, without the action."""

    @property
    def message_with_detail(self) -> str:
        """The full message, for the worker's own log."""
        return f"{self.message}: {self.detail}" if self.detail else self.message

    @property
    def fixed_message(self) -> str:
        """A message that is safe to send to an untrusted coordinator.

        Even the line at which a task failed can reveal its data.
        """
        if self.cause is not None:
            return str(self.cause)
        if self.reason is ExitReason.INVALID:
            return str(PublicCause.INVALID)
        return str(PublicCause.FAILED)

    @property
    def is_task_failure(self) -> bool:
        """Whether the records may be to blame, and not only the machine or the protocol."""
        has_failed = self.reason in {ExitReason.CRASHED, ExitReason.INVALID}
        return has_failed and self.cause in _CAUSES_IN_THE_TASK

    @property
    def exit_code(self) -> int:
        """Exit code of the process."""
        return EXIT_QUORUM_FAILED if self.quorum_failed else _EXIT_CODES[self.reason]


ASKED_TO_STOP = ExitStatus(ExitReason.LEFT, "asked to stop")
STOP_OVERDUE = ExitStatus(ExitReason.LEFT, "asked to stop; the task did not return in time")
OTHER_RUN = ExitStatus(ExitReason.LEFT, "the coordinator has started a different run")


def after_stop(reason: str) -> ExitStatus:
    """Return the exit status for a ``stop`` order with this reason."""
    if reason == RETIRED:
        return ExitStatus(ExitReason.RETIRED, "the job continues with fewer workers")
    quorum_failed = reason in {EndReason.QUORUM_LOST, EndReason.QUORUM_UNREACHABLE}
    return ExitStatus(
        ExitReason.STOPPED, f"the job has ended: {reason}", quorum_failed, end_reason=str(reason)
    )


def after_failure(reason: ExitReason, action: str, failure: str, detail: str) -> ExitStatus:
    """Return the exit status for an action in which the user's code has failed."""
    message = f"{action} failed: {failure}"
    return ExitStatus(reason, message, detail=detail, action=action, failure=failure)


def rollback_approval(rollbacks: int, first_round: int) -> str:
    """Return the value of ``--approve-rollback`` that approves exactly this rollback."""
    return f"{rollbacks}:{first_round}"


def needs_rollback(rollbacks: int, first_round: int) -> ExitStatus:
    """Return the exit status of a worker that is asked to repeat rounds without an approval."""
    approval = rollback_approval(rollbacks, first_round)
    message = (
        f"the coordinator asks to repeat the rounds from {first_round} on, after a lost "
        "checkpoint or a change of code. A second answer may reveal more than one; if the "
        f"organizer confirms the cause, start this worker with --approve-rollback {approval}"
    )
    return ExitStatus(
        ExitReason.INVALID,
        message,
        cause=PublicCause.ROLLBACK,
        approval=approval,
        first_repeated_round=first_round,
    )


def after_fault(fault: RpcFaultError) -> ExitStatus:
    """Return the exit status for an XML-RPC fault that a retry does not fix."""
    match fault.code:
        case FaultCode.REPLACED:
            return ExitStatus(ExitReason.REPLACED, fault.message)
        case FaultCode.NAME_IN_USE:
            return ExitStatus(ExitReason.NAME_IN_USE, fault.message)
        case FaultCode.UNAUTHORIZED:
            return ExitStatus(ExitReason.UNAUTHORIZED, fault.message)
        case FaultCode.FINISHED:
            # This fault carries the job's `EndReason` instead of a sentence.
            return after_stop(fault.message)
        case _:
            message = f"the coordinator refused a call: {fault.message}"
            return ExitStatus(ExitReason.INVALID, message)


def write_termination(file: Path | None, status: ExitStatus, *, with_detail: bool = False) -> None:
    """Write the termination message for the kubelet, or for the process that started the worker.

    The kubelet publishes it in the pod's status. So `ExitStatus.detail` is left out, unless
    ``with_detail`` says that the file is as private as the worker's log.
    """
    if file is None:
        return
    fields: dict[str, object] = {
        "schema": 1,
        "reason": str(status.reason),
        "message": _shorten(status.message),
    }
    if status.cause is not None:
        fields["cause"] = status.cause.name
    if status.deviated:
        fields["deviated"] = True
    if status.approval:
        fields["approval"] = status.approval
    if status.first_repeated_round is not None:
        fields["first_repeated_round"] = status.first_repeated_round
    if with_detail:
        # Only a site reads these texts. In a pod, they could exceed the kubelet's limit.
        fields["specifics"] = _shorten(status.specifics)
        fields["end_reason"] = _shorten(status.end_reason)
        fields["detail"] = status.detail[:_MAX_DETAIL_CHARS]
    with contextlib.suppress(OSError):  # the exit code must suffice
        file.write_text(json.dumps(fields) + "\n", encoding="utf-8")


def _shorten(text: str) -> str:
    """Return a text as one short line, because the kubelet keeps only 4,096 bytes of the file."""
    return " ".join(text.split())[:_MAX_TEXT_CHARS]
