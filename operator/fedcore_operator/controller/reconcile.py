"""Reconcile a job: compute its new status, the actions that follow from it, and when to reconcile
again.

This file has the order of the steps; each step is a function of its own file. The caller writes the
status first, then carries out the actions, then posts the events. A reconcile that is interrupted
before the write is simply repeated; after it, the status already says what to do.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Literal

from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    has_trained,
    is_finished,
    is_queued,
    is_true,
    set_condition,
)
from fedcore_operator.api.job import RejectedJob
from fedcore_operator.controller.actions import DeleteJob, plan_actions
from fedcore_operator.controller.admission import ignore_change, is_accepted, reject, set_accepted
from fedcore_operator.controller.cleanup import next_cleanup, plan_cleanup
from fedcore_operator.controller.completion import apply_result
from fedcore_operator.controller.continuation import asks_to_continue
from fedcore_operator.controller.deadlines import deadlines, fail_overdue_job, request_end
from fedcore_operator.controller.delivery import next_delivery, plan_delivery, set_delivery
from fedcore_operator.controller.diagnosis import diagnose
from fedcore_operator.controller.events import (
    continued_event,
    delivery_events,
    job_events,
    rejected_job_events,
)
from fedcore_operator.controller.exit_causes import LOST_AFTER
from fedcore_operator.controller.heartbeat import next_heartbeat, set_heartbeat, without_heartbeat
from fedcore_operator.controller.pending_pods import set_coordinator_ready
from fedcore_operator.controller.progress import set_progress
from fedcore_operator.controller.queueing import admit, dequeue, describe_queue, enqueue
from fedcore_operator.controller.quorum import count_workers, set_quorum
from fedcore_operator.controller.restarts import (
    CREATE_RETRY,
    earliest_start,
    restart_coordinator,
    restart_workers,
    worker_attempts,
)
from fedcore_operator.controller.scale_down import remove_workers
from fedcore_operator.controller.suspend import is_active, reopen, start, suspend_or_resume
from fedcore_operator.resources.pods import resolve_images

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.actions import Action
    from fedcore_operator.controller.events import KubeEvent
    from fedcore_operator.controller.observation import Observation

_INACTIVE_INTERVAL = timedelta(seconds=30)
"""Time between reconciles of a job that is not active yet, or whose pods are being deleted: the API
server may not send an event."""


@dataclass(frozen=True, slots=True)
class Decision:
    """Result of a reconcile."""

    status: Status
    """To be written if it differs from the job's. If the write fails, the actions must not be
    carried out."""
    actions: tuple[Action, ...] = ()
    """To be carried out in this order; consecutive ones of the same type may run together."""
    events: tuple[KubeEvent, ...] = ()
    """To be posted last."""
    requeue_at: datetime | None = None
    """When to reconcile again at the latest; None if only a change of the job or its pods can
    matter."""


def reconcile(
    job: Job | RejectedJob, observed: Observation, settings: OperatorSettings, now: datetime
) -> Decision:
    """Decide what to do about a job."""
    # Times in the API have whole seconds, and a status should read back as it was written.
    now = now.replace(microsecond=0)
    if job.deleting:
        return Decision(job.status)
    decision = _decide(job, observed, settings, now)
    return replace(decision, status=diagnose(decision.status, job, observed, settings, now))


def _decide(
    job: Job | RejectedJob, observed: Observation, settings: OperatorSettings, now: datetime
) -> Decision:
    before = job.status
    if isinstance(job, RejectedJob):
        return _reconcile_rejected(job, observed, now)
    if asks_to_continue(job):
        return _continue(job, observed, settings, now)
    if is_finished(before):
        status = ignore_change(before, job, now)
        return _after_end(status, job, observed, settings, rejected_job_events(before, status), now)
    status = _next_status(before, job, observed, settings, now)
    status = status.model_copy(
        update={
            "observed_generation": job.generation,
            "observed_resume_count": job.spec.resume_count,
            "phase": phase(status),
        }
    )
    status = set_heartbeat(status, job, now)
    events = job_events(job, before, status)
    if not is_finished(status):
        return Decision(
            status,
            plan_actions(status, job, observed, settings, now),
            events,
            requeue_at(status, job, observed, settings, now),
        )
    # The rounds were raised too late for the coordinator.
    if asks_to_continue(replace(job, status=status)):
        return Decision(status, (), events, now)
    return _after_end(status, job, observed, settings, events, now)


def _after_end(
    status: Status,
    job: Job,
    observed: Observation,
    settings: OperatorSettings,
    events: tuple[KubeEvent, ...],
    now: datetime,
    *,
    expires: bool = True,
) -> Decision:
    """Decide about a job that has ended: deliver its model to sites that return, and clean up.

    ``expires``: whether its TTL applies.
    """
    status = set_delivery(status, job, observed, settings, now)
    actions = tuple(
        action
        for action in plan_cleanup(status, job, observed, now)
        if expires or not isinstance(action, DeleteJob)
    )
    if DeleteJob(job.uid) not in actions:
        actions += tuple(
            action
            for action in plan_delivery(status, job, observed, settings, now)
            if action not in actions
        )
    times = filter(None, (next_cleanup(status, job, observed, now), next_delivery(status, now)))
    return Decision(
        status, actions, (*events, *delivery_events(job.status, status)), min(times, default=None)
    )


def _continue(
    job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Decision:
    """Decide about a job that has ended and asks for more.

    It keeps its result until its new pods are accepted.
    """
    status = set_accepted(job.status, job, observed, settings, now).model_copy(
        update={"observed_generation": job.generation}
    )
    if is_accepted(status, job):
        status = enqueue(
            reopen(status, job, observed, resolve_images(job, settings), now), job, settings, now
        )
        decision = _decide(replace(job, status=status), observed, settings, now)
        return replace(decision, events=(continued_event(job), *decision.events))
    events = rejected_job_events(job.status, status)
    accepted = condition(status, ConditionType.ACCEPTED)
    if accepted is not None and accepted.reason == Reason.CANNOT_CONTINUE:
        return _after_end(status, job, observed, settings, events, now)
    # The cause may go away, so the TTL must not delete the job.
    return replace(
        _after_end(status, job, observed, settings, events, now, expires=False),
        requeue_at=now + _INACTIVE_INTERVAL,
    )


def _reconcile_rejected(job: RejectedJob, observed: Observation, now: datetime) -> Decision:
    """Decide about a job with an invalid spec: its pods keep running, none is created, and the
    coordinator's result counts.
    """
    status = (
        ignore_change(job.status, job, now)
        if is_finished(job.status)
        else apply_result(reject(job, now), job, observed, now)
    )
    if is_finished(status) and not is_finished(job.status):
        status = status.model_copy(update={"phase": phase(status)})
    return Decision(without_heartbeat(status), events=rejected_job_events(job.status, status))


def _next_status(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    status = apply_result(status, job, observed, now)
    if is_finished(status):
        return status
    status = set_accepted(status, job, observed, settings, now)
    status = suspend_or_resume(status, job, observed, now)
    status = start(status, job, settings, now)
    if not is_active(status, job):
        return _inactive_status(status, job, observed, now)
    if job.status.start_time is None or is_true(job.status, ConditionType.SUSPENDED):
        status = enqueue(status, job, settings, now)
    # Before restarts, since a worker that has ended had a node too.
    status = admit(status, job, observed, now)
    status = restart_coordinator(status, job, observed, now)
    if is_finished(status):
        return count_workers(status, job, observed, now)
    for step in (
        restart_workers,
        remove_workers,
        count_workers,
        set_progress,
        set_quorum,
        request_end,
        fail_overdue_job,
    ):
        status = step(status, job, observed, now)
    return (
        status
        if is_finished(status)
        else describe_queue(set_coordinator_ready(status, job, observed, now), job, observed, now)
    )


def _inactive_status(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status of a job that should have no pods, because it is suspended or not accepted
    yet.
    """
    status = count_workers(dequeue(status), job, observed, now)
    status = set_coordinator_ready(status, job, observed, now)
    message = "the job is suspended" if job.spec.suspend else "the job has not started"
    return set_condition(
        status,
        ConditionType.QUORUM_MET,
        "False",
        Reason.NOT_STARTED,
        message,
        generation=job.generation,
        now=now,
    )


def phase(
    status: Status,
) -> Literal[
    "Pending", "Suspended", "Queued", "Starting", "Running", "Degraded", "Succeeded", "Failed"
]:
    """Return the phase for this status, which still has the previous one.

    It is for display only; no action depends on it.
    """
    if is_true(status, ConditionType.FAILED):
        return "Failed"
    if is_true(status, ConditionType.COMPLETE):
        return "Succeeded"
    if is_true(status, ConditionType.SUSPENDED):
        return "Suspended"
    if is_queued(status):
        return "Queued"
    if is_true(status, ConditionType.QUORUM_MET):
        return "Running"
    if has_trained(status):
        return "Degraded"
    return (
        "Starting"
        if status.start_time is not None and (status.coordinator.started or status.workers.started)
        else "Pending"
    )


def requeue_at(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> datetime | None:
    """Return when to reconcile a job that has not ended again; None for a suspended job whose pods
    have terminated.
    """
    if job.spec.suspend and all(pod.terminated for pod in observed.pods.all):
        return None
    if not is_active(status, job):
        return next_heartbeat(status) or now + _INACTIVE_INTERVAL
    # Without pods there is nothing to poll until the API server accepts what it refused. The extra
    # second allows for its response.
    is_refused = bool(observed.create_failures) and not observed.pods.all
    interval = (
        CREATE_RETRY + timedelta(seconds=1)
        if is_refused
        else timedelta(seconds=settings.progress_poll_seconds)
    )
    times = [
        now + interval,
        *deadlines(status, job),
        *filter(None, (job.sites_until, next_heartbeat(status))),
    ]
    times += [
        pod.deletion_deadline + LOST_AFTER
        for pod in observed.pods.all
        if pod.deletion_deadline is not None
    ]
    times.append(
        earliest_start(
            None, status.coordinator.attempt, status.coordinator.not_before, observed, now
        )
    )
    attempts = worker_attempts(status)
    backoffs = {entry.index: entry.not_before for entry in status.worker_indexes}
    times += [
        earliest_start(
            index, attempts.get(index, status.attempt_base), backoffs.get(index), observed, now
        )
        for index in {
            *backoffs,
            *(failure.index for failure in observed.create_failures if failure.index is not None),
        }
    ]
    return min(time for time in times if time > now)
