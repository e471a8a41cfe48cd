"""Kubernetes events of a job: the differences between its old and its new status.

They are posted after the new status was written. The next reconcile starts from that status, so no
event is posted twice.
If the operator stops in between, its successor derives those that users act on from the status
alone: see `recent_events`.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import count, first_names
from fedcore.spec.status import ProgressStatus, Status
from fedcore_operator.api import names
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_condition,
    end_reason,
    has_trained,
    is_finished,
    is_true,
    reason_of,
)
from fedcore_operator.api.job import Job
from fedcore_operator.controller.restarts import describe_exit
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec.status import EndedAttempt
    from fedcore_operator.api.job import RejectedJob, StoredJob
    from fedcore_operator.controller.observation import CreateFailure

_RECENT = timedelta(minutes=10)
"""Well below the hour after which the API server deletes an event by default."""


@dataclass(frozen=True, slots=True)
class KubeEvent:
    """A Kubernetes event of a job."""

    type: Literal["Normal", "Warning"]
    reason: str
    message: str
    key: str | None = None
    """Identifies the event among those with its reason. If it is set, the event's name is fixed, so
    posting it again has no effect."""


def job_events(job: Job, before: Status, after: Status) -> tuple[KubeEvent, ...]:
    """Return the events for a change of the status."""
    return (
        *_acceptance(before, after),
        *_switch(before, after, ConditionType.SUSPENDED),
        *_start(before, after),
        *_switch(before, after, ConditionType.QUEUED),
        *_restarts(job, before, after),
        *_quorum(before, after),
        *_round(before, after),
        *_end(before, after),
    )


def verdict_and_end_events(before: Status, after: Status) -> tuple[KubeEvent, ...]:
    """Return the only events that a job can have if its spec is invalid or it has ended."""
    return (*_acceptance(before, after), *_end(before, after))


def recent_events(job: Job | RejectedJob, now: datetime) -> Iterator[KubeEvent]:
    """Yield the events for a job's refusal, start, latest restarts and end again.

    The operator that wrote the status may have stopped before it posted them.
    """
    status = job.status
    empty = Status()

    def is_recent(time: datetime | None) -> bool:
        return time is not None and now - time < _RECENT

    if is_finished(status):
        if is_recent(status.completion_time):
            yield from _end(empty, status)
        return
    yield from _acceptance(empty, status)
    if is_recent(status.start_time):
        yield from _start(empty, status)
    for ended in status.ended_attempts:
        if isinstance(job, Job) and is_recent(ended.exit.time):
            yield _restart_event(job, ended)


def _key(status: Status, *parts: object) -> str:
    """Return a `KubeEvent.key` that differs after a job has been continued."""
    continuations = "" if status.continuation is None else status.continuation.count
    return "/".join(map(str, [continuations, *parts]))


def continued_event(job: Job) -> KubeEvent:
    """Return the event for a job that continues, given as it was at its end."""
    message = (
        f"the job had ended ({end_reason(job.status)}), and continues from its latest checkpoint "
        f"up to round {job.spec.rounds}"
    )
    return KubeEvent("Normal", "Continued", message)


def delivery_events(before: Status, after: Status) -> Iterator[KubeEvent]:
    """Yield the event for an attempt to deliver the final model that has ended."""
    old = before.delivery
    new = after.delivery
    if old is None or new is None:
        return
    delivered = [name for name in old.sites if name not in new.sites]
    if delivered:
        yield KubeEvent(
            "Normal",
            "ModelDelivered",
            f"the final model was delivered to {first_names(delivered, 5)}",
        )
    elif new.failures > old.failures:
        yield KubeEvent(
            "Warning", "ModelNotDelivered", f"{first_names(old.serving, 5)}: {new.last_failure}"
        )


def create_failure_event(job: StoredJob, failure: CreateFailure) -> KubeEvent:
    """Return the event for an object that the API server refused."""
    message = failure.message
    if failure.attempt is not None:
        message = f"{names.pod_name(job, failure.index, failure.attempt)}: {message}"
    return KubeEvent("Warning", "PodCreateFailed", message)


def volume_not_retained_event(volume: str, refusal: str) -> KubeEvent:
    """Return the event for a volume whose reclaim policy the operator was not allowed to set."""
    message = (
        f"the volume {volume} may be deleted with its claim or its namespace; ask an administrator "
        f"to give it the reclaim policy Retain: {refusal}"
    )
    return KubeEvent("Warning", "VolumeNotRetained", message, volume)


def _acceptance(before: Status, after: Status) -> Iterator[KubeEvent]:
    old = condition(before, ConditionType.ACCEPTED)
    new = condition(after, ConditionType.ACCEPTED)
    if new is None or new.status == "True":
        return
    if old is not None and old.reason == new.reason and old.message == new.message:
        return
    key = _key(after, new.last_transition_time, new.reason, new.message)
    yield KubeEvent("Warning", "NotAccepted", f"{new.reason}: {new.message}", key)


def _switch(before: Status, after: Status, kind: ConditionType) -> Iterator[KubeEvent]:
    """Yield an event with the reason of a condition that has become True, or is no longer."""
    new = condition(after, kind)
    if new is not None and is_true(before, kind) != is_true(after, kind):
        yield KubeEvent("Normal", new.reason, new.message)


def _start(before: Status, after: Status) -> Iterator[KubeEvent]:
    coordinator = after.coordinator
    if coordinator.attempt == 1 and coordinator.started and not before.coordinator.started:
        message = f"the coordinator's address is {coordinator.address}"
        yield KubeEvent("Normal", "Started", message, _key(after))


def _restarts(job: Job, before: Status, after: Status) -> Iterator[KubeEvent]:
    for ended in after.ended_attempts:
        if ended not in before.ended_attempts:
            yield _restart_event(job, ended)


def _restart_event(job: Job, ended: EndedAttempt) -> KubeEvent:
    """Return the event for an attempt that has ended."""
    pod = names.pod_name(job, ended.index, ended.attempt)
    consequence = {
        "Restarted": f"restart {ended.count} of {ended.limit}",
        "Disrupted": "a disruption, which does not count as a restart",
        "GaveUp": f"it is not restarted again; {ended.count} of {ended.limit} restarts used",
    }[ended.outcome]
    message = f"{describe_exit(pod, ended.exit)}; {consequence}"
    if ended.index is not None:
        reason = f"Worker{ended.outcome}"
    elif keeps_checkpoints(job):
        reason = "CoordinatorRestarted"
        message += "; the job continues from its latest checkpoint"
    else:
        reason = "RestartedFromRoundOne"
        message += "; the job has no checkpoint volume and starts again at round 1"
    # Losing a worker now and then is normal, for example on spot nodes.
    if reason == "WorkerDisrupted":
        return KubeEvent("Normal", reason, message, key=pod)
    return KubeEvent("Warning", reason, message, key=pod)


def _quorum(before: Status, after: Status) -> Iterator[KubeEvent]:
    old_reason = reason_of(before, ConditionType.QUORUM_MET)
    new = condition(after, ConditionType.QUORUM_MET)
    if new is None or new.reason == old_reason or is_finished(after) or not has_trained(before):
        return
    if new.reason == Reason.BELOW_QUORUM:
        yield KubeEvent("Warning", new.reason, new.message)
    elif new.reason == Reason.ENOUGH and old_reason == Reason.BELOW_QUORUM:
        yield KubeEvent("Normal", "QuorumRegained", new.message)


def _round(before: Status, after: Status) -> Iterator[KubeEvent]:
    """Yield an event for the latest closed round, at most one a minute."""
    old = before.progress or ProgressStatus()
    new = after.progress
    if new is None or new.observed_time is None or not new.recent_rounds:
        return
    closed = new.recent_rounds[-1]
    if old.recent_rounds and old.recent_rounds[-1].round >= closed.round:
        return
    this_minute = new.observed_time.replace(second=0)
    if old.observed_time is not None and old.observed_time.replace(second=0) == this_minute:
        return
    message = (
        f"round {closed.round}/{new.total_rounds} took {closed.seconds} s: "
        f"{count(closed.accepted, 'update')}, {closed.required} required"
    )
    if new.metric_display:
        message += f", {new.metric_display}"
    yield KubeEvent("Normal", "RoundCompleted", message)


def _end(before: Status, after: Status) -> Iterator[KubeEvent]:
    end = end_condition(after)
    if end is None or is_finished(before):
        return
    if end.type == ConditionType.COMPLETE:
        yield KubeEvent("Normal", end.reason, end.message, _key(after))
    else:
        yield KubeEvent("Warning", end.reason, end.message, _key(after))
