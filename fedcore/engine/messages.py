"""What goes into the engine (`Input`) and what comes out of it (`Effect`).

An input is a worker's call, the result of an effect, a change by the supervisor, or a tick of the clock. The coordinator carries out the
effects in order.

``ticket`` is the number of a call that waits for its answer. The engine answers it with exactly one `Answer`, immediately or later.
``session`` is the secret of a registered worker; the answer to an unknown one is a `Fault`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.protocol.events import Event
    from fedcore.protocol.messages import FaultCode, HeartbeatReply, Hello, SubmitReply, TaskOrder, UpdateReport, Welcome
    from fedcore.protocol.reasons import Phase, Rejection
    from fedcore.spec import Spec


@dataclass(frozen=True, slots=True)
class RegisterWorker:
    """A worker registers. ``session`` is the secret that it gets."""

    ticket: int
    hello: Hello
    session: str


@dataclass(frozen=True, slots=True)
class RequestTask:
    """A worker asks for a task. If there is none after ``wait_seconds``, the answer is ``wait``."""

    session: str
    ticket: int
    wait_seconds: float
    with_answer: bool = False
    """Whether it came with the answer to the last task, which the worker repeats if the response is lost."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A busy worker is alive, and has done this fraction of its task. Answered after ``wait_seconds``, or when ``round`` is over."""

    session: str
    ticket: int
    round: int
    done: float
    wait_seconds: float


@dataclass(frozen=True, slots=True)
class SignOfLife:
    """A worker is alive: it sends or receives weights, for example."""

    session: str


@dataclass(frozen=True, slots=True)
class OfferUpload:
    """A worker wants to upload an update. The answer is needed before its body is read."""

    session: str
    ticket: int
    round: int
    base: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class RejectUpload:
    """An uploaded update is invalid."""

    session: str
    round: int
    reason: Rejection
    detail: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class SubmitUpdate:
    """A worker submits an update that it has uploaded, or an evaluation.

    ``rejection`` is the check that the update has failed, if any. ``received_at`` is when its last byte arrived, in engine time.
    """

    session: str
    ticket: int
    round: int
    report: UpdateReport
    size_bytes: int = 0
    rejection: Rejection | None = None
    detail: str = ""
    received_at: float | None = None


@dataclass(frozen=True, slots=True)
class LeaveJob:
    """A worker leaves the job."""

    session: str
    ticket: int
    reason: str


@dataclass(frozen=True, slots=True)
class ReportSite:
    """A site says why it does not take part; ``reason`` is empty if it does."""

    site: str
    reason: str


@dataclass(frozen=True, slots=True)
class VersionWritten:
    """A checkpoint is on disk, after `WriteVersion` or `AdoptInitial`."""

    version: int
    base: str
    size_bytes: int
    aggregation_s: float = 0.0
    checkpoint_s: float = 0.0
    fsync_s: float = 0.0
    sha256: str = ""
    """SHA-256 of the file, if the round protocol needs it."""
    saved: Mapping[str, Any] = field(default_factory=dict)
    """The state that was stored with it."""


@dataclass(frozen=True, slots=True)
class SumHeld:
    """The sum of the open round is on disk, after `HoldSum`."""


@dataclass(frozen=True, slots=True)
class VersionFailed:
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
    """Reason of the job's end if too few workers are left."""


@dataclass(frozen=True, slots=True)
class ReviveWorker:
    """The supervisor starts such a worker again, because its budget was raised."""

    index: int


@dataclass(frozen=True, slots=True)
class EndJob:
    """The supervisor ends the job."""

    reason: EndReason
    message: str


@dataclass(frozen=True, slots=True)
class Tick:
    """The time of `Engine.next_deadline` has come."""


SharedInput: TypeAlias = (
    RegisterWorker
    | RequestTask
    | Heartbeat
    | SignOfLife
    | OfferUpload
    | RejectUpload
    | SubmitUpdate
    | LeaveJob
    | ReportSite
    | VersionWritten
    | SumHeld
    | VersionFailed
    | GiveUpWorker
    | ReviveWorker
    | Tick
)
"""Inputs that mean the same for a job and for a relay."""
Input: TypeAlias = SharedInput | ChangeSpec | EndJob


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


Reply: TypeAlias = "Welcome | TaskOrder | HeartbeatReply | SubmitReply | UploadAnswer | Fault | Empty"


@dataclass(frozen=True, slots=True)
class Answer:
    """Handle a call."""

    ticket: int
    reply: Reply


@dataclass(frozen=True, slots=True)
class Merge:
    """Add an accepted update to the open round."""

    upload: str
    worker: str
    samples: int
    index: int
    late: bool = False
    """Whether it is for the round that has closed last, and counts in the next."""


@dataclass(frozen=True, slots=True)
class HoldSum:
    """Store the sum of the open round, with what the protocol needs to continue after a restart. `SumHeld` or `VersionFailed` follows."""

    state: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ResumeSum:
    """Continue the open round with the sum that `HoldSum` stored before a restart."""

    updates: list[tuple[int, str, int]]
    """Index, name and samples of each worker in it."""


@dataclass(frozen=True, slots=True)
class ForgetUpdates:
    """Forget all updates of the open round."""


@dataclass(frozen=True, slots=True)
class DiscardUpload:
    """Delete an update that was not accepted."""

    upload: str


@dataclass(frozen=True, slots=True)
class AdoptInitial:
    """Store an upload as version 0. `VersionWritten` or `VersionFailed` follows.

    With ``task.initialWeights`` the values come from that file, and only roles and tensor order from the upload, if there is one.
    """

    upload: str
    checkpoint: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class WriteVersion:
    """Aggregate the updates and save the new global model with the job's state. `VersionWritten` or `VersionFailed` follows.

    ``checkpoint["closed"]`` has the events that are recorded afterwards, so that none is lost if the coordinator crashes in between.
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
    "Answer | Merge | HoldSum | ResumeSum | ForgetUpdates | DiscardUpload | AdoptInitial | WriteVersion | Event | JobEnd | Shutdown"
)
"""An `Event` is written to events.jsonl."""
