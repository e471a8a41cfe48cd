"""What goes into the engine (`Input`) and what comes out of it (`Effect`).

An input is a worker's call, the result of an effect, a change by the supervisor, or a tick of the
clock. The coordinator carries out the effects in order.

A ``ticket`` identifies a call that is waiting for its reply. The engine answers each ticket with
exactly one `Answer`, immediately or later. A ``session`` is the secret token of a registered
worker; a call with an unknown session gets a `Fault`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.engine.report_kinds import parse_kind
from fedcore.protocol.reasons import EndReason, Rejection

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.report_kinds import ReportKind
    from fedcore.protocol.causes import Departure
    from fedcore.protocol.events import Event
    from fedcore.protocol.messages import (
        FaultCode,
        HeartbeatReply,
        Hello,
        Order,
        ReportContent,
        SubmitReply,
        UpdateReport,
        Welcome,
    )
    from fedcore.protocol.reasons import Phase
    from fedcore.protocol.sums import TotalReply, TotalRequest
    from fedcore.spec import Spec


@dataclass(frozen=True, slots=True)
class RegisterWorker:
    """A worker registers. ``session`` is the token that it receives if it is admitted."""

    ticket: int
    hello: Hello
    session: str


@dataclass(frozen=True, slots=True)
class RequestOrder:
    """A worker asks for an order. Without one after ``wait_seconds``, the answer is ``wait``."""

    session: str
    ticket: int
    wait_seconds: float
    with_answer: bool = False
    """Whether the request is attached to the report of the previous order. If the response is lost,
    the worker resends that report."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A busy worker reports that it has completed the fraction ``done`` of its order.

    The reply is held for ``wait_seconds``, or until the order for ``round`` is no longer needed.
    """

    session: str
    ticket: int
    round: int
    done: float
    wait_seconds: float
    saved: float = 0.0
    """The fraction that is in the worker's latest checkpoint."""


@dataclass(frozen=True, slots=True)
class AskSum:
    """A worker that is loading its task asks for a sum across sites, or adds to it."""

    session: str
    ticket: int
    request: TotalRequest


@dataclass(frozen=True, slots=True)
class SignOfLife:
    """A worker shows that it is alive, for example by transferring weights. There is no reply."""

    session: str
    is_transfer: bool = False


@dataclass(frozen=True, slots=True)
class OfferUpload:
    """A worker starts an upload.

    The server asks whether the update is still needed before it reads the body.
    """

    session: str
    ticket: int
    round: int
    base: str
    size_bytes: int
    report: ReportContent | None = None
    """The report in the request's header, if it has one."""


@dataclass(frozen=True, slots=True)
class RejectUpload:
    """An uploaded update is invalid."""

    session: str
    round: int
    reason: Rejection
    detail: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class FailedCheck:
    """Why an update is rejected."""

    reason: Rejection
    detail: str
    at_worker: bool = False
    """Whether the worker has run the check itself, and reports the result."""


@dataclass(frozen=True, slots=True)
class SubmitUpdate:
    """A worker submits the report of an order. Create it with `from_report`."""

    session: str
    ticket: int
    round: int
    kind: ReportKind
    content: ReportContent
    size_bytes: int
    """Size of the upload; 0 without one."""
    failed_check: FailedCheck | None
    received_at: float | None
    """When the last byte of the upload arrived, in engine time."""

    @classmethod
    def from_report(
        cls,
        session: str,
        ticket: int,
        round_number: int,
        report: UpdateReport,
        size_bytes: int = 0,
        rejection: Rejection | None = None,
        detail: str = "",
        received_at: float | None = None,
    ) -> SubmitUpdate:
        """Parse a report from the wire.

        ``rejection`` and ``detail`` describe a check that the update has failed at the coordinator.
        """
        # A check that failed at the worker takes precedence over one at the coordinator.
        failed_check = None
        if report.rejection is not None:
            failed_check = FailedCheck(report.rejection, report.detail, at_worker=True)
        elif rejection is not None:
            failed_check = FailedCheck(rejection, detail)
        kind = parse_kind(report)
        return cls(
            session, ticket, round_number, kind, report, size_bytes, failed_check, received_at
        )

    def with_violation(self, violation: str) -> SubmitUpdate:
        """Return this submission as rejected, because it violates the round protocol."""
        # A worker that has found its own update invalid knows the better reason.
        if self.failed_check is not None and self.failed_check.at_worker:
            return self
        return replace(self, failed_check=FailedCheck(Rejection.HEADER, violation))


@dataclass(frozen=True, slots=True)
class LeaveJob:
    """A worker leaves the job."""

    session: str
    ticket: int
    departure: Departure


@dataclass(frozen=True, slots=True)
class ReportSite:
    """A site reports why it is not taking part; ``reason`` is empty once it does."""

    site: str
    reason: str
    note: str = ""
    has_withdrawn: bool = False
    """Whether a person there has declined or paused the job, so that no round waits for it."""
    is_queued: bool = False
    """Whether its training waits in the queue of a cluster; see `fedcore.engine.queues`."""


@dataclass(frozen=True, slots=True)
class ModelCommitted:
    """A checkpoint is on disk, after `AggregateRound`, `AdoptInitial` or `RenewRequest`."""

    version: int
    base: str
    size_bytes: int
    aggregation_s: float = 0.0
    checkpoint_s: float = 0.0
    fsync_s: float = 0.0
    sha256: str = ""
    """SHA-256 of the file, if the round protocol needs it."""
    saved: Mapping[str, Any] = field(default_factory=dict)
    """The engine state that was stored with the model."""


@dataclass(frozen=True, slots=True)
class SumIsDurable:
    """The sum of the open round is on disk, after `PersistSum`."""


@dataclass(frozen=True, slots=True)
class CommitFailed:
    """The run directory cannot be written, or the updates yield no valid global model."""

    message: str
    reason: EndReason = EndReason.CHECKPOINT_FAILED


@dataclass(frozen=True, slots=True)
class ChangeSpec:
    """The job was changed. The engine applies only the fields that may change."""

    spec: Spec


@dataclass(frozen=True, slots=True)
class GiveUpWorker:
    """The supervisor will not restart a worker again."""

    index: int
    message: str
    reason: EndReason = EndReason.QUORUM_UNREACHABLE
    """The job's end reason if too few workers are left."""


@dataclass(frozen=True, slots=True)
class ReviveWorker:
    """The supervisor restarts a worker that it had given up, because the budget was raised."""

    index: int


@dataclass(frozen=True, slots=True)
class RefuseEarlierAttempts:
    """The supervisor gives a worker a new disk, so no process with the old one may take part."""

    index: int
    first_attempt: int


@dataclass(frozen=True, slots=True)
class EndJob:
    """The supervisor ends the job."""

    reason: EndReason
    message: str


@dataclass(frozen=True, slots=True)
class Tick:
    """The time of `Engine.next_deadline` has come."""


DispatcherInput: TypeAlias = (
    RegisterWorker
    | RequestOrder
    | Heartbeat
    | AskSum
    | SignOfLife
    | OfferUpload
    | RejectUpload
    | SubmitUpdate
    | LeaveJob
    | ReportSite
    | ModelCommitted
    | SumIsDurable
    | CommitFailed
    | GiveUpWorker
    | ReviveWorker
    | RefuseEarlierAttempts
    | Tick
)
"""Inputs that the engine passes on to its dispatcher."""
Input: TypeAlias = DispatcherInput | ChangeSpec | EndJob


@dataclass(frozen=True, slots=True)
class Fault:
    """A call was refused."""

    code: FaultCode
    message: str


@dataclass(frozen=True, slots=True)
class UploadAnswer:
    """Whether to upload the update: ``result`` is accepted, stale or duplicate."""

    result: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Empty:
    """An answer without content."""


Reply: TypeAlias = (
    "Welcome | TotalReply | Order | HeartbeatReply | SubmitReply | UploadAnswer | Fault | Empty"
)


@dataclass(frozen=True, slots=True)
class Answer:
    """Send the reply to the call with this ticket."""

    ticket: int
    reply: Reply


@dataclass(frozen=True, slots=True)
class Merge:
    """Add an accepted update to the open round."""

    upload: str
    worker: str
    weight: int
    index: int


@dataclass(frozen=True, slots=True)
class PersistSum:
    """Store the open round's masked sum, with the state needed to unmask it after a restart.

    `SumIsDurable` or `CommitFailed` follows.
    """

    state: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ResumeSum:
    """Continue the open round with the sum that `PersistSum` stored before a restart."""

    updates: list[tuple[int, int]]
    """Index and weight of each worker in the sum."""


@dataclass(frozen=True, slots=True)
class ForgetUpdates:
    """Forget all updates of the open round."""


@dataclass(frozen=True, slots=True)
class DiscardUpload:
    """Delete an update that was not accepted."""

    upload: str


@dataclass(frozen=True, slots=True)
class AdoptInitial:
    """Store an upload as version 0. `ModelCommitted` or `CommitFailed` follows.

    With ``task.initialWeights`` the values come from that file, and only roles and tensor order
    from the upload, if there is one.
    """

    upload: str
    checkpoint: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RenewRequest:
    """Ask the strategy for its latest request again, and replace the current version.

    `ModelCommitted` or `CommitFailed` follows.
    """

    checkpoint: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class AggregateRound:
    """Aggregate the updates and save the new global model with the job's state.

    `ModelCommitted` or `CommitFailed` follows.

    ``checkpoint["closed"]`` holds the events to record once the model is on disk, so that a crash
    in between cannot lose them.
    """

    version: int
    checkpoint: Mapping[str, Any]
    opening: Any = None
    """What the aggregator needs to decode the sum, if the round protocol hides the updates."""


@dataclass(frozen=True, slots=True)
class JobEnd:
    """The job has ended: write the last files. Until `Shutdown`, workers are still told to stop."""

    phase: Phase
    reason: EndReason
    message: str
    exit_code: int


@dataclass(frozen=True, slots=True)
class Shutdown:
    """All live workers know that the job has ended: close the server."""


Effect: TypeAlias = (
    "Answer | Merge | PersistSum | ResumeSum | ForgetUpdates | DiscardUpload | AdoptInitial | "
    "RenewRequest | AggregateRound | Event | JobEnd | Shutdown"
)
"""An `Event` is written to events.jsonl."""
