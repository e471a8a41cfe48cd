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

from fedcore._util.text import count as pluralize
from fedcore._util.text import first_names
from fedcore.spec import Status
from fedcore_operator.api import names
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_reason,
    has_trained,
    is_finished,
    is_queued,
    is_true,
)
from fedcore_operator.api.job import Job
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from fedcore.spec.status import WorkerIndex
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
        *_suspension(before, after),
        *_start(before, after),
        *_queue(before, after),
        *_coordinator_restart(job, before, after),
        *_worker_restarts(job, before, after),
        *_quorum(before, after),
        *_round(before, after),
        *_end(before, after),
    )


def rejected_job_events(before: Status, after: Status) -> tuple[KubeEvent, ...]:
    """Return the events for a change of the status of a job with an invalid spec, or of one that
    has ended.
    """
    return (*_acceptance(before, after), *_end(before, after))


def recent_events(job: Job | RejectedJob, now: datetime) -> Iterator[KubeEvent]:
    """Yield the events for a job's refusal, start, latest restarts and end again, in case they have
    not been posted.
    """
    status = job.status

    def is_recent(time: datetime | None) -> bool:
        return time is not None and now - time < _RECENT

    if is_finished(status):
        yield from _end_of(status) if is_recent(status.completion_time) else ()
        return
    yield from _acceptance(Status(), status)
    yield from _start(Status(), status) if is_recent(status.start_time) else ()
    if isinstance(job, Job):
        last = status.coordinator.last_exit
        if (
            last is not None
            and is_recent(last.time)
            and status.coordinator.restarts + status.coordinator.disruptions
        ):
            yield _coordinator_restarted(job, status, f"an attempt ended ({last.reason})")
        quiet = tuple(
            one
            for one in status.worker_indexes
            if one.last_exit is None or not is_recent(one.last_exit.time)
        )
        yield from _worker_restarts(job, Status(worker_indexes=quiet), status)


def _key(status: Status, *parts: object) -> str:
    """Return a `KubeEvent.key` that differs after a job has been continued."""
    return "/".join(
        map(str, ["" if status.continuation is None else status.continuation.count, *parts])
    )


def continued_event(job: Job) -> KubeEvent:
    """Return the event for a job that continues, given as it was at its end."""
    workers = job.spec.workers
    message = (
        f"the job had ended ({end_reason(job.status)}), and continues from its latest checkpoint "
        f"up to round {job.spec.rounds}"
    )
    if (
        workers.own_slots
        and workers.state_claim_template is None
        and workers.state_claim_name is None
    ):
        message += (
            "; its workers have no state volumes, so they start without the client state of "
            "earlier rounds"
        )
    return KubeEvent("Normal", "Continued", message)


def delivery_events(before: Status, after: Status) -> Iterator[KubeEvent]:
    """Yield the event for an attempt to deliver the final model that has ended."""
    old, new = before.delivery, after.delivery
    if old is None or new is None:
        return
    if delivered := [name for name in old.sites if name not in new.sites]:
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
    pod = (
        ""
        if failure.attempt is None
        else f"{names.pod_name(job, failure.index, failure.attempt)}: "
    )
    return KubeEvent("Warning", "PodCreateFailed", f"{pod}{failure.message}")


def _acceptance(before: Status, after: Status) -> Iterator[KubeEvent]:
    old, new = condition(before, ConditionType.ACCEPTED), condition(after, ConditionType.ACCEPTED)
    if new is None or new.status == "True":
        return
    if old is None or (old.status, old.reason, old.message) != (
        new.status,
        new.reason,
        new.message,
    ):
        yield KubeEvent(
            "Warning",
            "NotAccepted",
            f"{new.reason}: {new.message}",
            _key(after, new.last_transition_time, new.reason, new.message),
        )


def _suspension(before: Status, after: Status) -> Iterator[KubeEvent]:
    was_suspended, suspended = (
        is_true(before, ConditionType.SUSPENDED),
        condition(after, ConditionType.SUSPENDED),
    )
    if suspended is not None and suspended.status == "True" and not was_suspended:
        yield KubeEvent("Normal", "Suspended", suspended.message)
    elif suspended is not None and suspended.status == "False" and was_suspended:
        yield KubeEvent("Normal", "Resumed", suspended.message)


def _start(before: Status, after: Status) -> Iterator[KubeEvent]:
    if (
        after.coordinator.started
        and not before.coordinator.started
        and after.coordinator.attempt == 1
    ):
        yield KubeEvent(
            "Normal",
            "Started",
            f"the coordinator's address is {after.coordinator.address}",
            _key(after),
        )


def _queue(before: Status, after: Status) -> Iterator[KubeEvent]:
    queued = condition(after, ConditionType.QUEUED)
    if queued is None or is_queued(before) == is_queued(after):
        return
    yield (
        KubeEvent("Normal", "Queued", queued.message)
        if is_queued(after)
        else KubeEvent("Normal", "Admitted", queued.message)
    )


def _coordinator_restart(job: Job, before: Status, after: Status) -> Iterator[KubeEvent]:
    old, new = before.coordinator, after.coordinator
    has_ended = new.restarts + new.disruptions > old.restarts + old.disruptions
    if not has_ended or new.last_exit is None:
        return
    is_restart = new.restarts > old.restarts
    count = (
        f"restart {new.restarts} of {job.spec.coordinator.max_restarts}"
        if is_restart
        else "a disruption, which does not count as a restart"
    )
    message = (
        f"attempt {old.attempt} ended in round "
        f"{0 if before.progress is None else before.progress.round} or later "
        f"({new.last_exit.reason}), {count}"
    )
    yield _coordinator_restarted(job, after, message)


def _coordinator_restarted(job: Job, status: Status, message: str) -> KubeEvent:
    key = _key(status, status.coordinator.restarts + status.coordinator.disruptions)
    if keeps_checkpoints(job):
        return KubeEvent(
            "Warning",
            "CoordinatorRestarted",
            f"{message}; the job continues from its latest checkpoint",
            key,
        )
    return KubeEvent(
        "Warning",
        "RestartedFromRoundOne",
        f"{message}; the job has no checkpoint volume and starts again at round 1",
        key,
    )


def _worker_restarts(job: Job, before: Status, after: Status) -> Iterator[KubeEvent]:
    known = {entry.index: entry for entry in before.worker_indexes}
    max_restarts = job.spec.workers.max_restarts_per_worker

    def increase(
        kind: Literal["Normal", "Warning"],
        reason: str,
        count: Callable[[WorkerIndex], int],
        remark: str,
    ) -> Iterator[KubeEvent]:
        counted = [entry for entry in after.worker_indexes if count(entry)]
        if entries := [
            entry
            for entry in counted
            if entry.index not in known or count(entry) > count(known[entry.index])
        ]:
            yield KubeEvent(
                kind,
                reason,
                f"{_list_workers(entries)}; {remark}",
                _key(after, [(one.index, count(one)) for one in counted]),
            )

    yield from increase(
        "Warning",
        "WorkerRestarted",
        lambda entry: entry.restarts,
        f"each worker has {pluralize(max_restarts, 'restart')}",
    )
    yield from increase(
        "Normal",
        "WorkerDisrupted",
        lambda entry: entry.disruptions,
        "disruptions do not count as restarts",
    )
    yield from increase(
        "Warning",
        "WorkerGaveUp",
        lambda entry: entry.gave_up,
        f"no restarts left out of {max_restarts}",
    )


def _list_workers(entries: list[WorkerIndex]) -> str:
    return first_names(
        [
            f"worker-{entry.index} ({'?' if entry.last_exit is None else entry.last_exit.reason})"
            for entry in entries
        ],
        5,
    )


def _quorum(before: Status, after: Status) -> Iterator[KubeEvent]:
    old, new = (
        condition(before, ConditionType.QUORUM_MET),
        condition(after, ConditionType.QUORUM_MET),
    )
    if is_finished(after) or old is None or new is None or not has_trained(before):
        return
    if new.reason == Reason.BELOW_QUORUM and old.reason != Reason.BELOW_QUORUM:
        yield KubeEvent("Warning", "BelowQuorum", new.message)
    elif new.reason == Reason.ENOUGH and old.reason == Reason.BELOW_QUORUM:
        yield KubeEvent("Normal", "QuorumRegained", new.message)


def _round(before: Status, after: Status) -> Iterator[KubeEvent]:
    """Yield an event for the latest closed round, at most one a minute."""
    old, new = before.progress, after.progress
    if new is None or new.observed_time is None or not new.recent_rounds:
        return
    closed = new.recent_rounds[-1]
    last_closed = 0 if old is None or not old.recent_rounds else old.recent_rounds[-1].round
    old_time = None if old is None else old.observed_time
    is_same_minute = old_time is not None and old_time.replace(
        second=0
    ) == new.observed_time.replace(second=0)
    if closed.round > last_closed and not is_same_minute:
        metric = f", {new.metric_display}" if new.metric_display else ""
        updates = f"{pluralize(closed.accepted, 'update')}, {closed.required} required"
        yield KubeEvent(
            "Normal",
            "RoundCompleted",
            f"round {closed.round}/{new.total_rounds} took {closed.seconds} s: {updates}{metric}",
        )


def _end(before: Status, after: Status) -> Iterator[KubeEvent]:
    if not is_finished(before):
        yield from _end_of(after)


def _end_of(status: Status) -> Iterator[KubeEvent]:
    complete, failed = (
        condition(status, ConditionType.COMPLETE),
        condition(status, ConditionType.FAILED),
    )
    if complete is not None:
        yield KubeEvent("Normal", complete.reason, complete.message, _key(status))
    elif failed is not None:
        yield KubeEvent("Warning", failed.reason, failed.message, _key(status))
