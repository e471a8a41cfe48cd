"""Why pods are pending: no node has room, the image cannot be pulled, the API server refuses the
pod, or a restart waits for its backoff.

The ``CoordinatorReady`` condition reports this for the coordinator, and the message of
``QuorumMet`` for the workers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.times import format_time
from fedcore_operator.api import names
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    is_forbidden,
    is_queued,
    set_condition,
)
from fedcore_operator.api.profiles import profile_name
from fedcore_operator.controller.exit_causes import has_ended
from fedcore_operator.controller.progress import bucket_problem, run_has_ended
from fedcore_operator.controller.restarts import describe_exit, worker_attempts
from fedcore_operator.controller.suspend import is_active

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation

IMAGE_PULL_ERRORS = {
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
    "RegistryUnavailable",
    "ImageInspectError",
}
"""Reasons that the kubelet gives for an image that it cannot pull."""
_NOT_SCHEDULED = {"Unschedulable", "SchedulingGated"}
STARTING = {"", "ContainerCreating", "PodInitializing"}
_MESSAGE_CHARS = 300


def set_coordinator_ready(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the ``CoordinatorReady`` condition, and the coordinator's pod and
    address.
    """
    entry = status.coordinator
    pod = observed.pods.get(None, entry.attempt)
    reason, message = _coordinator_state(status, job, observed, pod, now)
    ready = reason is Reason.READY
    pod_fields = (
        {
            "pod_name": names.pod_name(job, None, entry.attempt),
            "address": names.coordinator_address(job),
            "public_key": job.coordinator_key,
        }
        if is_active(status, job) and not is_queued(status)
        else {}
    )
    status = status.model_copy(
        update={"coordinator": entry.model_copy(update={"ready": ready, **pod_fields})}
    )
    state: State = "True" if ready else "False"
    return set_condition(
        status,
        ConditionType.COORDINATOR_READY,
        state,
        reason,
        message,
        generation=job.generation,
        now=now,
    )


def _coordinator_state(
    status: Status, job: Job, observed: Observation, pod: JobPod | None, now: datetime
) -> tuple[Reason, str]:
    entry = status.coordinator
    name = names.pod_name(job, None, entry.attempt)
    starting = Reason.STARTING if entry.last_exit is None else Reason.RESTARTING
    if not is_active(status, job):
        return (
            Reason.STARTING,
            "the job is suspended" if job.spec.suspend else "the job has not started",
        )
    if is_queued(status):
        return Reason.QUEUED, f"{name} is created when the job is admitted"
    if pod is None:
        if is_forbidden(status):
            return (
                Reason.JOB_FORBIDDEN,
                f"{name} is not created while the operator's settings forbid the job",
            )
        failure = next(
            (
                failure
                for failure in observed.create_failures
                if failure.holds_up(None, entry.attempt)
            ),
            None,
        )
        if failure is not None:
            return Reason.POD_CREATE_FAILED, f"{name}: {failure.message}"
        if entry.not_before is not None and entry.not_before > now:
            last = (
                ""
                if entry.last_exit is None
                else f"; {describe_exit('the last one', entry.last_exit)}"
            )
            return starting, f"{name} starts at {format_time(entry.not_before)}{last}"
        return starting, f"{name} is being created"
    if pod.ready and not has_ended(pod, now):
        if run_has_ended(status, observed, now):
            return (
                Reason.READY,
                (
                    f"{name} has finished the run and is waiting up to "
                    f"{job.spec.metrics.linger_seconds} s for its last scrape"
                ),
            )
        return Reason.READY, f"{name} is ready at {names.coordinator_address(job)}"
    if problem := bucket_problem(status, observed, now):
        return (
            Reason.BUCKET_UNAVAILABLE,
            f"{name}: {problem[:_MESSAGE_CHARS]}; {_bucket_remedy(job)}",
        )
    if pod.pending is None:
        return starting, f"{name} is starting"
    if pod.pending.reason in _NOT_SCHEDULED:
        return Reason.UNSCHEDULABLE, f"{name}: {pod.pending.message or pod.pending.reason}"
    if pod.pending.reason in IMAGE_PULL_ERRORS:
        return Reason.IMAGE_PULL_FAILED, f"{name}: {pod.pending.message or pod.pending.reason}"
    return starting, f"{name}: {pod.pending.reason}: {pod.pending.message}".removesuffix(": ")


def _bucket_remedy(job: Job) -> str:
    return (
        f"the NetworkPolicy {job.name}-coordinator blocks the store unless a rule allows it: add "
        f"one to the chart's profiles.{profile_name(job)}.coordinator.egress, or create a "
        "NetworkPolicy of your own for this pod"
    )


def first_refusal(status: Status, job: Job, observed: Observation) -> str | None:
    """Return the API server's answer about the first worker whose pod it refuses, if any."""
    answers = list(_refusals(status, job, observed).values())
    return answers[0][:_MESSAGE_CHARS] if answers else None


def _refusals(status: Status, job: Job, observed: Observation) -> dict[int, str]:
    """Return the API server's answers by the index of each worker that has no pod due to one."""
    if not observed.create_failures:
        return {}
    attempts = worker_attempts(status)
    by_index = {
        failure.index: failure.message
        for failure in observed.create_failures
        if failure.index is not None
    }
    for_all = next(
        (failure.message for failure in observed.create_failures if failure.attempt is None), None
    )
    refusals = {}
    for index in job.spec.workers.own_slots:
        pod = observed.pods.get(index, attempts.get(index, status.attempt_base))
        answer = by_index.get(index, for_all)
        if pod is None and answer:
            refusals[index] = answer
    return refusals


def pending_workers(status: Status, job: Job, observed: Observation) -> str:
    """Return how many workers are pending for a reason that may not go away, and the first one's
    reason; empty if none are.
    """
    attempts = worker_attempts(status)
    ends = {
        entry.index: entry.last_exit
        for entry in status.worker_indexes
        if entry.last_exit is not None and not entry.gave_up
    }
    refusals = _refusals(status, job, observed)
    reasons: list[str] = []
    for index in job.spec.workers.own_slots:
        pod = observed.pods.get(index, attempts.get(index, status.attempt_base))
        if pod is not None and pod.pending is not None and pod.pending.reason not in STARTING:
            reasons.append(
                f"worker-{index}: {pod.pending.reason}: {pod.pending.message}".removesuffix(": ")
            )
        elif pod is None and index in ends and index not in refusals:
            reasons.append(
                f"worker-{index}: {ends[index].reason}: {ends[index].message}".removesuffix(": ")
            )
    refused = [
        f"worker-{index}: the API server refused it: {answer}" for index, answer in refusals.items()
    ]
    reasons = refused + reasons
    if not reasons:
        return ""
    return (
        f"{len(reasons)} {'worker is' if len(reasons) == 1 else 'workers are'} pending "
        f"({reasons[0][:_MESSAGE_CHARS]})"
    )
