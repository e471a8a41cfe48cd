"""Status conditions of a FederatedJob.

``Complete`` and ``Failed`` are named as in batch/v1 Job, so `kubectl wait` works the same.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import one_line
from fedcore.spec.status import MESSAGE_CHARS, Condition, Status

if TYPE_CHECKING:
    from datetime import datetime

State = Literal["True", "False", "Unknown"]


class ConditionType(StrEnum):
    """Types of conditions, in the order in which the status lists them."""

    ACCEPTED = "Accepted"
    STALLED = "Stalled"
    """Present while the operator refuses the spec. Helm and Flux read it, through kstatus, as a
    failure."""
    SUSPENDED = "Suspended"
    QUEUED = "Queued"
    """Only in a job that has a queue or a gang scheduler."""
    GATED = "Gated"
    """Only in a job whose pods have had scheduling gates."""
    COORDINATOR_READY = "CoordinatorReady"
    QUORUM_MET = "QuorumMet"
    COMPLETE = "Complete"
    FAILED = "Failed"


class Reason(StrEnum):
    """The operator's own reasons of conditions and problems.

    Those of ``Complete`` and ``Failed`` are in `fedcore.protocol.reasons.EndReason`.
    """

    VALID = "Valid"
    VALID_NOT_DRY_RUN = "ValidNotDryRun"
    INVALID_JOB = "InvalidJob"
    INVALID_POD_TEMPLATE = "InvalidPodTemplate"
    JOB_FORBIDDEN = "JobForbidden"
    POD_FORBIDDEN = "PodForbidden"
    NAME_CONFLICT = "NameConflict"
    NO_STORAGE_CLASS = "NoStorageClass"
    NO_START_MODEL = "NoStartModel"
    NO_GANG_SCHEDULER = "NoGangScheduler"
    NO_KUEUE = "NoKueue"
    CANNOT_CONTINUE = "CannotContinue"
    CLAIM_LOST = "ClaimLost"
    SUSPENDED = "Suspended"
    RESUMED = "Resumed"
    QUEUED = "Queued"
    WAITING_FOR_KUEUE = "WaitingForKueue"
    INADMISSIBLE = "Inadmissible"
    WORKERS_WITHOUT_DATA = "WorkersWithoutData"
    SCHEDULING_GATED = "SchedulingGated"
    ADMITTED = "Admitted"
    READY = "Ready"
    STARTING = "Starting"
    RESTARTING = "Restarting"
    UNSCHEDULABLE = "Unschedulable"
    VOLUME_UNREACHABLE = "VolumeUnreachable"
    CLAIM_REPLACED = "ClaimReplaced"
    IMAGE_PULL_FAILED = "ImagePullFailed"
    POD_CREATE_FAILED = "PodCreateFailed"
    BUCKET_UNAVAILABLE = "BucketUnavailable"
    FINISHED = "Finished"
    ENOUGH = "Enough"
    BELOW_QUORUM = "BelowQuorum"
    NOT_STARTED = "NotStarted"
    COORDINATOR_UNREACHABLE = "CoordinatorUnreachable"
    NODE_UNRESPONSIVE = "NodeUnresponsive"
    CHANGE_REFUSED = "ChangeRefused"
    NO_SCHEDULER = "NoScheduler"
    NO_ROOM_FOR_QUORUM = "NoRoomForQuorum"
    GAVE_UP = "GaveUp"
    FAILURES_ON_NODE = "FailuresOnNode"
    RESTARTED_FROM_ROUND_ONE = "RestartedFromRoundOne"


_ORDER = {str(kind): position for position, kind in enumerate(ConditionType)}


def condition(status: Status, kind: ConditionType) -> Condition | None:
    """Return a condition, or None if it was never set."""
    return next((condition for condition in status.conditions if condition.type == kind), None)


def is_true(status: Status, kind: ConditionType) -> bool:
    """Return whether a condition is True."""
    current = condition(status, kind)
    return current is not None and current.status == "True"


def reason_of(status: Status, kind: ConditionType) -> str:
    """Return the reason of a condition; empty if it was never set."""
    current = condition(status, kind)
    return "" if current is None else current.reason


def end_condition(status: Status) -> Condition | None:
    """Return ``Complete`` or ``Failed``; None if the job has not ended."""
    # Both are only ever set to True, and are removed when the job is continued.
    return condition(status, ConditionType.COMPLETE) or condition(status, ConditionType.FAILED)


def is_finished(status: Status) -> bool:
    """Return whether the job has ended.

    It runs again only if its user asks for that in the spec.
    """
    return end_condition(status) is not None


def is_forbidden(status: Status) -> bool:
    """Return whether the operator's settings forbid the job, so that it gets no new pods."""
    return reason_of(status, ConditionType.ACCEPTED) == Reason.JOB_FORBIDDEN


def is_queued(status: Status) -> bool:
    """Return whether the job waits for Kueue, or for its gang scheduler."""
    return is_true(status, ConditionType.QUEUED)


def waits_for_kueue(status: Status) -> bool:
    """Return whether the job must have no pods until Kueue admits it."""
    return status.workload is not None and is_queued(status)


def has_trained(status: Status) -> bool:
    """Return whether the coordinator has reported a quorum since the job was started or resumed.

    Only then can the job lose one.
    """
    return status.phase in {"Running", "Degraded"}


def end_reason(status: Status) -> str:
    """Return why the job ended; empty if it has not."""
    end = end_condition(status)
    return "" if end is None else end.reason


def set_condition(
    status: Status,
    kind: ConditionType,
    state: State,
    reason: str,
    message: str,
    *,
    generation: int,
    now: datetime,
) -> Status:
    """Return the status with a condition set.

    ``lastTransitionTime`` changes only when the state does.
    """
    old = condition(status, kind)
    changed_at = now
    if old is not None and old.status == state:
        changed_at = old.last_transition_time
    new = Condition(
        type=str(kind),
        status=state,
        reason=str(reason),
        message=one_line(message)[:MESSAGE_CHARS],
        last_transition_time=changed_at,
        observed_generation=generation,
    )
    others = [other for other in status.conditions if other.type != kind]
    conditions = sorted([*others, new], key=lambda item: _ORDER.get(item.type, len(_ORDER)))
    return status.model_copy(update={"conditions": tuple(conditions)})


def remove_conditions(status: Status, *kinds: ConditionType) -> Status:
    """Return the status without these conditions."""
    others = tuple(other for other in status.conditions if other.type not in kinds)
    return status.model_copy(update={"conditions": others})
