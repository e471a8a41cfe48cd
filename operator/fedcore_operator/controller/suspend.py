"""Start, suspend and resume a job, and reopen one that has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.status import Continuation, CoordinatorStatus, QuorumStatus
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    is_true,
    remove_conditions,
    set_condition,
)
from fedcore_operator.controller.admission import is_accepted
from fedcore_operator.controller.progress import without_outlook
from fedcore_operator.resources.checkpoint_volume import mounted_claim

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation


def is_active(status: Status, job: Job) -> bool:
    """Return whether the job should have pods: it has started and is not suspended."""
    return status.start_time is not None and not job.spec.suspend


def is_from_earlier_start(pod: JobPod, status: Status) -> bool:
    """Return whether a pod is from before `reset_attempts`, or is an earlier coordinator."""
    first_attempt = status.coordinator.attempt if pod.index is None else status.attempt_base
    return pod.attempt < first_attempt


def why_inactive(job: Job) -> str:
    """Return the message for the conditions of a job that is not active."""
    return "the job is suspended" if job.spec.suspend else "the job has not started"


def start(status: Status, job: Job, now: datetime) -> Status:
    """Return the status with ``startTime``, storage and defaults if the job may start now."""
    if job.spec.suspend or status.start_time is not None or not is_accepted(status, job):
        return status
    return status.model_copy(
        update={
            "start_time": now,
            "checkpoint_claim": mounted_claim(job),
            "checkpoint_url": job.spec.coordinator.checkpoint.url,
            "profile_defaults": job.profile_defaults,
            "started_from": job.started_from,
        }
    )


def suspend_or_resume(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status after a change of ``suspend``; unchanged if it did not change.

    Suspending moves every process to a new attempt before any pod is deleted. The deleted pods then
    belong to earlier attempts, which do not count as disruptions, and an interrupted reconcile can
    be repeated.
    """
    if job.spec.suspend == is_true(status, ConditionType.SUSPENDED):
        return status

    state: State
    if job.spec.suspend:
        state = "True"
        reason = Reason.SUSPENDED
        message = "pods are deleted; state and counters are kept"
        if status.start_time is not None:
            status = reset_attempts(status, observed)
    else:
        state = "False"
        reason = Reason.RESUMED
        message = "the job continues with the round after its latest checkpoint"
        # Deadlines count from the start time, so they begin again.
        if status.start_time is not None:
            status = status.model_copy(update={"start_time": now})
    return set_condition(
        status, ConditionType.SUSPENDED, state, reason, message, generation=job.generation, now=now
    )


def reopen(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status of a job that continues after its end.

    Attempts keep increasing; deadlines and restart budgets start again.
    """
    status = remove_conditions(
        reset_attempts(status, observed), ConditionType.COMPLETE, ConditionType.FAILED
    )
    attempt = status.coordinator.attempt
    rounds = job.spec.rounds
    progress = status.progress
    if progress is not None:
        progress = progress.model_copy(
            update={"total_rounds": rounds, "display": f"{progress.round}/{rounds}", "sites": ""}
        )

    count = 1
    completed = 0
    if status.continuation is not None:
        count = status.continuation.count + 1
        completed = status.continuation.completed_rounds
    # A job that failed without a report from its coordinator has no result.
    if status.result is not None:
        completed = status.result.rounds
    summary = status.summary
    if summary is not None:
        summary = summary.model_copy(update={"resumption": None})
    return status.model_copy(
        update={
            "continuation": Continuation(
                count=count, rounds=rounds, completed_rounds=completed, first_attempt=attempt
            ),
            "start_time": now,
            "completion_time": None,
            "result": None,
            "summary": summary,
            "delivery": None,
            "progress": progress,
            "checkpoint_claim": mounted_claim(job),
            "coordinator": CoordinatorStatus(attempt=attempt),
            "worker_indexes": (),
        }
    )


def reset_attempts(status: Status, observed: Observation) -> Status:
    """Return the status with every process at a fresh attempt, without backoff or quorum."""
    status = remove_conditions(status, ConditionType.GATED)
    status = without_outlook(status)
    # A pod may exist that the status does not know of yet.
    worker_attempts = [status.attempt_base]
    worker_attempts += [entry.attempt for entry in status.worker_indexes]
    worker_attempts += [pod.attempt for pod in observed.pods.all if pod.index is not None]
    base = max(worker_attempts) + 1
    coordinator_attempts = [status.coordinator.attempt]
    coordinator_attempts += [pod.attempt for pod in observed.pods.attempts(None)]

    coordinator = status.coordinator.model_copy(
        update={
            "attempt": max(coordinator_attempts) + 1,
            "started": False,
            "ready": False,
            "not_before": None,
        }
    )
    # A worker that was given up gets one more attempt, because its cause may be removed meanwhile.
    entries = tuple(
        entry.model_copy(
            update={"attempt": base, "not_before": None, "gave_up": False, "fatal": False}
        )
        for entry in status.worker_indexes
    )
    return status.model_copy(
        update={
            "attempt_base": base,
            "coordinator": coordinator,
            "worker_indexes": entries,
            "workers": status.workers.model_copy(update={"started": ""}),
            "quorum_first_met_time": None,
            "quorum": QuorumStatus(required=status.quorum.required),
            "ending": None,
        }
    )
