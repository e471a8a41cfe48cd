"""Kubernetes events of a job: the differences between its old and its new status.

They are posted after the new status was written. The next reconcile starts from that status, so no event is posted twice.
If the operator stops in between, the events are lost, except for the one that users act on: see `recent_end_events`.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import first_names
from fedcore_operator.api import names
from fedcore_operator.api.conditions import ConditionType, Reason, condition, end_reason, has_trained, is_finished, is_queued, is_true
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import WorkerIndex
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.controller.observation import CreateFailure

_RECENT = timedelta(minutes=10)
"""Well below the hour after which the API server deletes an event by default."""


@dataclass(frozen=True, slots=True)
class KubeEvent:
    """A Kubernetes event of a job."""

    type: Literal["Normal", "Warning"]
    reason: str
    message: str
    unique: bool = False
    """Whether this is the only event with its reason and ``continuations``. Its name is then fixed, so posting it again has no effect."""
    continuations: int = 0


def job_events(job: Job, before: Status, after: Status) -> tuple[KubeEvent, ...]:
    """Return the events for a change of the status."""
    return (
        *_acceptance(before, after),
        *_start_and_suspension(before, after),
        *_queue(before, after),
        *_coordinator_restart(job, before, after),
        *_worker_restarts(job, before, after),
        *_quorum(before, after),
        *_round(before, after),
        *_end(before, after),
    )


def rejected_job_events(before: Status, after: Status) -> tuple[KubeEvent, ...]:
    """Return the events for a change of the status of a job with an invalid spec, or of one that has ended."""
    return (*_acceptance(before, after), *_end(before, after))


def recent_end_events(status: Status, now: datetime) -> tuple[KubeEvent, ...]:
    """Return the event for the end of a job again if the end is recent, in case it has not been posted."""
    is_recent = status.completion_time is not None and now - status.completion_time < _RECENT
    return tuple(_end_of(status)) if is_recent else ()


def continued_event(job: Job) -> KubeEvent:
    """Return the event for a job that continues, given as it was at its end."""
    workers = job.spec.workers
    message = f"the job had ended ({end_reason(job.status)}), and continues from its latest checkpoint up to round {job.spec.rounds}"
    if workers.own_slots and workers.state_claim_template is None and workers.state_claim_name is None:
        message += "; its workers have no state volumes, so they start without the client state of earlier rounds"
    return KubeEvent("Normal", "Continued", message)


def delivery_events(before: Status, after: Status) -> Iterator[KubeEvent]:
    """Yield the event for an attempt to deliver the final model that has ended."""
    old, new = before.delivery, after.delivery
    if old is None or new is None:
        return
    if delivered := [name for name in old.sites if name not in new.sites]:
        yield KubeEvent("Normal", "ModelDelivered", f"the final model was delivered to {first_names(delivered, 5)}")
    elif new.failures > old.failures:
        yield KubeEvent("Warning", "ModelNotDelivered", f"{first_names(old.serving, 5)}: {new.last_failure}")


def create_failure_event(job: StoredJob, failure: CreateFailure) -> KubeEvent:
    """Return the event for an object that the API server refused."""
    pod = "" if failure.attempt is None else f"{names.pod_name(job, failure.index, failure.attempt)}: "
    return KubeEvent("Warning", "PodCreateFailed", f"{pod}{failure.message}")


def _acceptance(before: Status, after: Status) -> Iterator[KubeEvent]:
    old, new = condition(before, ConditionType.ACCEPTED), condition(after, ConditionType.ACCEPTED)
    if new is None or new.status == "True":
        return
    if old is None or (old.status, old.reason, old.message) != (new.status, new.reason, new.message):
        yield KubeEvent("Warning", "NotAccepted", f"{new.reason}: {new.message}")


def _start_and_suspension(before: Status, after: Status) -> Iterator[KubeEvent]:
    was_suspended, suspended = is_true(before, ConditionType.SUSPENDED), condition(after, ConditionType.SUSPENDED)
    if suspended is not None and suspended.status == "True" and not was_suspended:
        yield KubeEvent("Normal", "Suspended", suspended.message)
    elif suspended is not None and suspended.status == "False" and was_suspended:
        yield KubeEvent("Normal", "Resumed", suspended.message)
    if after.coordinator.started and not before.coordinator.started and after.coordinator.attempt == 1:
        yield KubeEvent("Normal", "Started", f"the coordinator's address is {after.coordinator.address}")


def _queue(before: Status, after: Status) -> Iterator[KubeEvent]:
    queued = condition(after, ConditionType.QUEUED)
    if queued is None or is_queued(before) == is_queued(after):
        return
    yield KubeEvent("Normal", "Queued", queued.message) if is_queued(after) else KubeEvent("Normal", "Admitted", queued.message)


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
        f"attempt {old.attempt} ended in round {0 if before.progress is None else before.progress.round} ({new.last_exit.reason}), {count}"
    )
    if keeps_checkpoints(job):
        yield KubeEvent("Warning", "CoordinatorRestarted", f"{message}; the job continues from its latest checkpoint")
    else:
        yield KubeEvent("Warning", "RestartedFromRoundOne", f"{message}; the job has no checkpoint volume and starts again at round 1")


def _worker_restarts(job: Job, before: Status, after: Status) -> Iterator[KubeEvent]:
    known = {entry.index: entry for entry in before.worker_indexes}
    max_restarts = job.spec.workers.max_restarts_per_worker

    def increased(count: Callable[[WorkerIndex], int]) -> list[WorkerIndex]:
        return [entry for entry in after.worker_indexes if count(entry) > (count(known[entry.index]) if entry.index in known else 0)]

    restarted = increased(lambda entry: entry.restarts)
    if restarted:
        yield KubeEvent("Warning", "WorkerRestarted", f"{_list_workers(restarted)}; each worker has {max_restarts} restarts")
    disrupted = increased(lambda entry: entry.disruptions)
    if disrupted:
        yield KubeEvent("Normal", "WorkerDisrupted", f"{_list_workers(disrupted)}; disruptions do not count as restarts")
    given_up = increased(lambda entry: entry.gave_up)
    if given_up:
        yield KubeEvent("Warning", "WorkerGaveUp", f"{_list_workers(given_up)}; no restarts left of {max_restarts}")


def _list_workers(entries: list[WorkerIndex]) -> str:
    return first_names([f"worker-{entry.index} ({'?' if entry.last_exit is None else entry.last_exit.reason})" for entry in entries], 5)


def _quorum(before: Status, after: Status) -> Iterator[KubeEvent]:
    old, new = condition(before, ConditionType.QUORUM_MET), condition(after, ConditionType.QUORUM_MET)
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
    is_same_minute = old_time is not None and old_time.replace(second=0) == new.observed_time.replace(second=0)
    if closed.round > last_closed and not is_same_minute:
        metric = f", {new.metric_display}" if new.metric_display else ""
        updates = f"{closed.accepted} updates, {closed.required} required"
        yield KubeEvent("Normal", "RoundCompleted", f"round {closed.round}/{new.total_rounds} took {closed.seconds} s: {updates}{metric}")


def _end(before: Status, after: Status) -> Iterator[KubeEvent]:
    if not is_finished(before):
        yield from _end_of(after)


def _end_of(status: Status) -> Iterator[KubeEvent]:
    complete, failed = condition(status, ConditionType.COMPLETE), condition(status, ConditionType.FAILED)
    continuations = 0 if status.continuation is None else status.continuation.count
    if complete is not None:
        yield KubeEvent("Normal", complete.reason, complete.message, unique=True, continuations=continuations)
    elif failed is not None:
        yield KubeEvent("Warning", failed.reason, failed.message, unique=True, continuations=continuations)
