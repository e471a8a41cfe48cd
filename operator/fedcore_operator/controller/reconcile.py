"""Reconcile a job: compute its new status, the actions that follow, and when to look again.

This file has the order of the steps; each step is a function of its own file. The caller writes the
status first, then carries out the actions, then posts the events. A reconcile that is interrupted
before the write is simply repeated; after it, the status already says what to do.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Literal

from fedcore.spec import KIND
from fedcore.spec.retained_claim import describe_reader
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    has_trained,
    is_finished,
    is_queued,
    is_true,
    set_condition,
    waits_for_kueue,
)
from fedcore_operator.api.job import Job, RejectedJob
from fedcore_operator.controller.actions import Delete, plan_actions, plan_retention
from fedcore_operator.controller.admission import judge_spec, set_accepted, takes_effect
from fedcore_operator.controller.cleanup import expiry, next_cleanup
from fedcore_operator.controller.completion import apply_result
from fedcore_operator.controller.continuation import asks_to_continue
from fedcore_operator.controller.deadlines import deadlines, fail_overdue_job, request_end
from fedcore_operator.controller.delivery import next_delivery, set_delivery
from fedcore_operator.controller.diagnosis import diagnose
from fedcore_operator.controller.events import (
    continued_event,
    delivery_events,
    job_events,
    verdict_and_end_events,
)
from fedcore_operator.controller.exit_causes import LOST_AFTER
from fedcore_operator.controller.heartbeat import next_heartbeat, set_heartbeat, without_heartbeat
from fedcore_operator.controller.kueue.admission import follow_workload
from fedcore_operator.controller.lost_claim import fail_without_claim, note_volume
from fedcore_operator.controller.pending_pods import set_coordinator_ready
from fedcore_operator.controller.progress import set_last_summary, set_progress
from fedcore_operator.controller.queueing import admit, dequeue, describe_queue, enqueue
from fedcore_operator.controller.quorum import count_workers, set_quorum
from fedcore_operator.controller.restarts import (
    CREATE_RETRY,
    restart_coordinator,
    restart_workers,
)
from fedcore_operator.controller.scale_down import remove_workers
from fedcore_operator.controller.scheduling_gates import set_gated
from fedcore_operator.controller.start_model import note_copy
from fedcore_operator.controller.stranded_workers import (
    move_stranded_workers,
    replace_deleted_claims,
)
from fedcore_operator.controller.suspend import (
    is_active,
    reopen,
    start,
    suspend_or_resume,
    why_inactive,
)
from fedcore_operator.controller.version_skew import with_images
from fedcore_operator.resources.pods import coordinator_pod, resolve_images, worker_pod
from fedcore_operator.resources.worker_state import describe_log_reader, mounted_state_claim
from fedcore_operator.resources.workload import add_admission

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import StoredJob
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
    requested: Job | RejectedJob, observed: Observation, settings: OperatorSettings, now: datetime
) -> Decision:
    """Decide what to do about a job, given as its user has last edited it."""
    # Times in the API have whole seconds, and a status should read back as it was written.
    now = now.replace(microsecond=0)
    stored = requested.status
    if requested.deleting:
        return Decision(stored)

    # 1. Choose the spec to act on. If an edit is refused, that is the last accepted one.
    verdict = judge_spec(requested, observed, settings)
    judged = set_accepted(requested, verdict, observed, now)
    effective = _job_in_effect(requested, observed, is_accepted=takes_effect(verdict))
    retention: tuple[Action, ...] = ()
    if isinstance(effective, Job):
        judged = note_volume(judged, effective, observed)
        retention = plan_retention(judged, effective, observed, settings)

    # 2. Decide, according to how far the job has come.
    if isinstance(effective, RejectedJob):
        # No spec is usable, so only update the status.
        idle = without_heartbeat(judged).model_copy(update={"phase": judged.phase or "Pending"})
        decision = Decision(idle, events=verdict_and_end_events(stored, idle))
    elif not is_finished(stored):
        decision = _before_end(judged, requested, effective, observed, settings, now)
    elif asks_to_continue(requested) and takes_effect(verdict):
        decision = _continue(judged, effective, observed, settings, now)
    else:
        after_end = _after_end(judged, requested, effective, observed, settings, now)
        events = verdict_and_end_events(stored, judged) + after_end.events
        decision = replace(after_end, events=events)

    # 3. Explain the result. A job that asks for more keeps its result until its new pods are
    #    accepted. Meanwhile its diagnosis is about that request.
    diagnosed = requested if asks_to_continue(requested) else effective
    status = diagnose(decision.status, diagnosed, observed, settings, now)
    # The volume comes first, since the other actions may delete the job.
    return replace(decision, status=status, actions=(*retention, *decision.actions))


def _job_in_effect(
    requested: Job | RejectedJob, observed: Observation, *, is_accepted: bool
) -> Job | RejectedJob:
    """Return the job with the spec to act on, and with the status that was read."""
    if is_accepted or observed.last_accepted is None:
        return requested
    return replace(observed.last_accepted, status=requested.status)


def _before_end(
    status: Status,
    requested: StoredJob,
    job: Job,
    observed: Observation,
    settings: OperatorSettings,
    now: datetime,
) -> Decision:
    """Decide about a job that had not ended when it was read."""
    stored = job.status
    status = _next_status(status, job, observed, settings, now)
    status = note_copy(status, job)
    status = status.model_copy(
        update={"observed_resume_count": job.spec.resume_count, "phase": phase(status)}
    )
    status = set_heartbeat(status, job, now)
    events = job_events(job, stored, status)
    if not is_finished(status):
        actions = plan_actions(status, job, observed, settings, now)
        return Decision(status, actions, events, requeue_at(status, job, observed, settings, now))

    # The job has just ended. If its rounds were raised too late for the coordinator, the next
    # reconcile continues it.
    if asks_to_continue(replace(requested, status=status)):
        return Decision(status, (), events, now)
    decision = _after_end(status, requested, job, observed, settings, now)
    return replace(decision, events=(*events, *decision.events))


def _after_end(
    status: Status,
    requested: StoredJob,
    job: Job,
    observed: Observation,
    settings: OperatorSettings,
    now: datetime,
) -> Decision:
    """Decide about a job that has ended: deliver its model to sites that return, and clean up."""
    stored = job.status
    status = set_delivery(status, job, observed, settings, now)
    events = tuple(delivery_events(stored, status))
    requeue_times = [next_cleanup(status, job, observed, now), next_delivery(status, now)]

    accepted = condition(status, ConditionType.ACCEPTED)
    cannot_continue = accepted is not None and accepted.reason == Reason.CANNOT_CONTINUE
    expires_at = expiry(status, job)
    if asks_to_continue(requested) and not cannot_continue:
        # Look again later, even if its TTL has expired: what keeps it from continuing may go away.
        requeue_times.append(now + _INACTIVE_INTERVAL)
    elif expires_at is not None and now >= expires_at:
        return Decision(status, (Delete(KIND, job.name, job.uid),), events)

    actions = plan_actions(status, job, observed, settings, now)
    earliest_requeue = min(filter(None, requeue_times), default=None)
    return Decision(status, actions, events, earliest_requeue)


def _continue(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Decision:
    """Decide about a job that has ended, and whose request for more was accepted."""
    status = _prepare_pods(reopen(status, job, observed, now), job, settings, now)
    reopened = replace(job, status=status)
    decision = _before_end(status, reopened, reopened, observed, settings, now)
    return replace(decision, events=(continued_event(job), *decision.events))


def _prepare_pods(status: Status, job: Job, settings: OperatorSettings, now: datetime) -> Status:
    """Return the status with images and scheduler, for a job that starts, resumes or continues."""
    status = with_images(status, resolve_images(job, settings))
    status = enqueue(status, job, settings, now)
    # In a queue, the nodes of the coordinator, and thus those of its volume, are not known yet.
    return status if job.queue else _with_reader(status, job, settings)


def _with_reader(status: Status, job: Job, settings: OperatorSettings) -> Status:
    """Return the status with the settings of the pods that can read the job's volumes."""
    assert status.images is not None
    coordinator = coordinator_pod(job, settings, status.images, attempt=1, input_json="")
    reader = describe_reader(add_admission(coordinator, status, None))
    log_reader = None
    slots = job.spec.workers.own_slots
    if slots and mounted_state_claim(job, status, slots[0]):
        worker = worker_pod(job, settings, status.images, slots[0], attempt=1)
        log_reader = describe_log_reader(coordinator, add_admission(worker, status, slots[0]))
    return status.model_copy(update={"reader": reader, "log_reader": log_reader})


def _next_status(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    """Return the status of a job that had not ended, after all steps that apply to it."""
    # What the job was doing when it was read. `status` changes with each step.
    stored = job.status
    was_inactive = stored.start_time is None or is_true(stored, ConditionType.SUSPENDED)
    was_waiting_for_kueue = waits_for_kueue(stored)

    # A result counts even if the job is being suspended.
    status = apply_result(status, job, observed, now)
    status = fail_without_claim(status, job, observed, now)
    if is_finished(status):
        return status

    # Decide whether the job should have pods.
    status = suspend_or_resume(status, job, observed, now)
    status = start(status, job, now)
    if not is_active(status, job):
        return _without_pods(dequeue(status), job, observed, why_inactive(job), now)
    if was_inactive:
        status = _prepare_pods(status, job, settings, now)

    # Follow its admission by Kueue.
    status = follow_workload(status, job, observed, settings, now)
    if is_finished(status):
        return status
    if waits_for_kueue(status):
        return _without_pods(status, job, observed, "the job waits in its queue", now)
    # Kueue has just admitted the job, so its nodes are known. Describe a pod that can read the
    # coordinator's volume there.
    if was_waiting_for_kueue:
        status = _with_reader(status, job, settings)

    # Mark a queued job as admitted once a worker has a node. Do so before the restarts, since a
    # worker that has ended had a node too.
    status = admit(status, job, observed, now)
    status = restart_coordinator(status, job, observed, now)
    if is_finished(status):
        return count_workers(status, job, observed, now)

    # Each step reads what the earlier ones have written, and the last one may fail the job.
    for step in (
        restart_workers,
        move_stranded_workers,
        replace_deleted_claims,
        remove_workers,
        count_workers,
        set_progress,
        set_quorum,
        set_gated,
        request_end,
        fail_overdue_job,
    ):
        status = step(status, job, observed, now)
    if is_finished(status):
        return status
    status = set_coordinator_ready(status, job, observed, now)
    return describe_queue(status, job, observed, now)


def _without_pods(
    status: Status, job: Job, observed: Observation, why: str, now: datetime
) -> Status:
    """Return the status of a job that has no pods, as it is suspended, queued or not accepted."""
    status = set_last_summary(status, observed)
    status = count_workers(status, job, observed, now)
    status = set_coordinator_ready(status, job, observed, now)
    return set_condition(
        status,
        ConditionType.QUORUM_MET,
        "False",
        Reason.NOT_STARTED,
        why,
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
    if is_queued(status) or is_true(status, ConditionType.GATED):
        return "Queued"
    if is_true(status, ConditionType.QUORUM_MET):
        return "Running"
    if has_trained(status):
        return "Degraded"
    has_pods = status.coordinator.started or status.workers.started
    return "Starting" if status.start_time is not None and has_pods else "Pending"


def requeue_at(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> datetime | None:
    """Return when to reconcile a job that has not ended again; None if it is at rest."""
    # A suspended job whose edit is refused is not at rest: the cause may be a quota, for example.
    has_stopped = job.spec.suspend and all(pod.terminated for pod in observed.pods.all)
    if has_stopped and not is_true(status, ConditionType.STALLED):
        return None
    if not is_active(status, job) or waits_for_kueue(status):
        return next_heartbeat(status) or now + _INACTIVE_INTERVAL

    interval = timedelta(seconds=settings.progress_poll_seconds)
    if observed.create_failures and not observed.pods.all:
        # Without pods there is nothing to poll until the API server accepts what it refused. The
        # extra second allows for its response.
        interval = CREATE_RETRY + timedelta(seconds=1)
    times = [now + interval, job.sites_until, next_heartbeat(status), *deadlines(status, job)]

    # A pod that is being deleted may turn out to be lost.
    times += [
        pod.deletion_deadline + LOST_AFTER for pod in observed.pods.all if pod.deletion_deadline
    ]
    # A backoff ends, or something that the API server has refused can be tried again.
    times.append(status.coordinator.not_before)
    times += [entry.not_before for entry in status.worker_indexes]
    times += [failure.at + CREATE_RETRY for failure in observed.create_failures]
    return min(time for time in times if time is not None and time > now)
