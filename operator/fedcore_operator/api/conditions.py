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
    """Only in a job that has a gang scheduler."""
    COORDINATOR_READY = "CoordinatorReady"
    QUORUM_MET = "QuorumMet"
    COMPLETE = "Complete"
    FAILED = "Failed"


class Reason(StrEnum):
    """Reasons of conditions, except those of ``Complete`` and ``Failed``: these are in
    `fedcore.protocol.reasons.EndReason`.
    """

    VALID = "Valid"
    VALID_NOT_DRY_RUN = "ValidNotDryRun"
    INVALID_JOB = "InvalidJob"
    INVALID_POD_TEMPLATE = "InvalidPodTemplate"
    JOB_FORBIDDEN = "JobForbidden"
    POD_FORBIDDEN = "PodForbidden"
    NAME_CONFLICT = "NameConflict"
    NO_STORAGE_CLASS = "NoStorageClass"
    NO_GANG_SCHEDULER = "NoGangScheduler"
    CANNOT_CONTINUE = "CannotContinue"
    SUSPENDED = "Suspended"
    RESUMED = "Resumed"
    QUEUED = "Queued"
    ADMITTED = "Admitted"
    READY = "Ready"
    STARTING = "Starting"
    RESTARTING = "Restarting"
    UNSCHEDULABLE = "Unschedulable"
    IMAGE_PULL_FAILED = "ImagePullFailed"
    POD_CREATE_FAILED = "PodCreateFailed"
    BUCKET_UNAVAILABLE = "BucketUnavailable"
    FINISHED = "Finished"
    ENOUGH = "Enough"
    BELOW_QUORUM = "BelowQuorum"
    NOT_STARTED = "NotStarted"
    COORDINATOR_UNREACHABLE = "CoordinatorUnreachable"


_ORDER = {str(kind): position for position, kind in enumerate(ConditionType)}


def condition(status: Status, kind: ConditionType) -> Condition | None:
    """Return a condition, or None if it was never set."""
    return next((condition for condition in status.conditions if condition.type == kind), None)


def is_true(status: Status, kind: ConditionType) -> bool:
    """Return whether a condition is True."""
    found = condition(status, kind)
    return found is not None and found.status == "True"


def is_finished(status: Status) -> bool:
    """Return whether the job has ended.

    It runs again only if its user asks for that in the spec.
    """
    return is_true(status, ConditionType.COMPLETE) or is_true(status, ConditionType.FAILED)


def is_forbidden(status: Status) -> bool:
    """Return whether the operator's settings forbid the job, so that it gets no new pods."""
    accepted = condition(status, ConditionType.ACCEPTED)
    return accepted is not None and accepted.reason == Reason.JOB_FORBIDDEN


def is_queued(status: Status) -> bool:
    """Return whether the job waits for its gang scheduler to find room for a quorum."""
    return is_true(status, ConditionType.QUEUED)


def has_trained(status: Status) -> bool:
    """Return whether the coordinator has reported a quorum since the job was started or resumed.

    Only then can the job lose one.
    """
    return status.phase in {"Running", "Degraded"}


def end_reason(status: Status) -> str:
    """Return why the job ended; empty if it has not."""
    ends = (condition(status, kind) for kind in (ConditionType.COMPLETE, ConditionType.FAILED))
    return next((end.reason for end in ends if end is not None and end.status == "True"), "")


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
    new = Condition(
        type=str(kind),
        status=state,
        reason=str(reason),
        message=one_line(message)[:MESSAGE_CHARS],
        last_transition_time=old.last_transition_time
        if old is not None and old.status == state
        else now,
        observed_generation=generation,
    )
    others = [other for other in status.conditions if other.type != kind]
    conditions = sorted([*others, new], key=lambda item: _ORDER.get(item.type, len(_ORDER)))
    return status.model_copy(update={"conditions": tuple(conditions)})


def remove_conditions(status: Status, *kinds: ConditionType) -> Status:
    """Return the status without these conditions."""
    return status.model_copy(
        update={"conditions": tuple(one for one in status.conditions if one.type not in kinds)}
    )
