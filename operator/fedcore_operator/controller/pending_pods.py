"""Why pods are pending: no node has room, the image cannot be pulled, the API server refuses the
pod, or a restart waits for its backoff.

The problems in the status report this, and for the coordinator also the ``CoordinatorReady``
condition.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.spec.status import MESSAGE_CHARS, JobProblem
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
from fedcore_operator.controller.exit_causes import has_ended, is_lost
from fedcore_operator.controller.progress import bucket_problem, run_has_ended
from fedcore_operator.controller.restarts import current_workers
from fedcore_operator.controller.start_model import describe_reader_problem
from fedcore_operator.controller.stranded_workers import describe_stranding, is_stranded
from fedcore_operator.controller.suspend import is_active, why_inactive
from fedcore_operator.resources.worker_state import mounted_state_claim

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import CoordinatorStatus, WorkerIndex
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation

IMAGE_PULL_ERRORS = {
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
    "RegistryUnavailable",
    "ImageInspectError",
}
"""Reasons that the kubelet gives for an image that it cannot pull."""
STARTING = {"", "ContainerCreating", "PodInitializing"}


def process_problem(index: int | None, reason: str, message: str = "", **fields: Any) -> JobProblem:
    """Return a problem of one worker, or of the coordinator if ``index`` is None."""
    # Reasons and messages may come from a pod or a webhook.
    reason = str(reason)[:128]
    message = message[:MESSAGE_CHARS]
    if index is None:
        return JobProblem(reason=reason, role="coordinator", message=message, **fields)
    return JobProblem(reason=reason, role="worker", indexes=str(index), message=message, **fields)


def coordinator_problem(
    status: Status, job: Job, observed: Observation, now: datetime
) -> JobProblem | None:
    """Return what keeps the coordinator from running; None if it runs, or is about to."""
    entry = status.coordinator
    pod = observed.pods.get(None, entry.attempt)
    # Two coordinators must never write to one volume, so a lost pod holds up its successor too.
    for lost in observed.pods.attempts(None):
        if is_lost(lost, now) and pod in (None, lost):
            return process_problem(None, Reason.NODE_UNRESPONSIVE, f"{lost.name} may still run")

    problem = _why_pending(None, entry, observed, now)
    # The operator's settings are to blame for a missing pod only if nothing else explains it.
    if pod is None and problem is None and is_forbidden(status):
        name = names.pod_name(job, None, entry.attempt)
        return process_problem(None, Reason.JOB_FORBIDDEN, f"{name} is not created")
    if pod is not None and pod.ready:
        return None

    cause = describe_reader_problem(status, job, observed)
    if cause:
        return process_problem(None, Reason.NO_START_MODEL, cause)

    # A coordinator that runs is not ready until it has reached its bucket.
    cause = bucket_problem(status, observed, now)
    if cause:
        message = (
            f"{cause[:300]}; the NetworkPolicy {job.name}-coordinator blocks the store unless a "
            f"rule allows it: add one to the chart's profiles.{profile_name(job)}.coordinator"
            ".egress, or create a NetworkPolicy of your own for this pod"
        )
        return process_problem(None, Reason.BUCKET_UNAVAILABLE, message)
    return problem


def pending_workers(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Iterator[JobProblem]:
    """Yield a problem for each worker that something keeps from running."""
    for entry, pod in current_workers(status, job, observed):
        problem = _why_pending(entry.index, entry, observed, now)
        if problem and is_stranded(pod) and mounted_state_claim(job, status, entry.index):
            message = f"{describe_stranding(status, job, entry, observed, now)}; {problem.message}"
            problem = process_problem(entry.index, Reason.VOLUME_UNREACHABLE, message)
        if problem is not None:
            yield problem


def _why_pending(
    index: int | None, entry: CoordinatorStatus | WorkerIndex, observed: Observation, now: datetime
) -> JobProblem | None:
    """Return why the current pod of a process does not exist, or does not start."""
    pod = observed.pods.get(index, entry.attempt)
    if pod is None:
        for failure in observed.create_failures:
            if failure.holds_up(index, entry.attempt):
                return process_problem(index, Reason.POD_CREATE_FAILED, failure.message)
        if entry.not_before is not None and entry.not_before > now:
            return process_problem(index, Reason.RESTARTING, time=entry.not_before)
        return None
    pending = pod.pending
    if pending is None or pending.reason in STARTING or pod.terminated:
        return None
    # The kubelet alternates between several reasons for the same image.
    if pending.reason in IMAGE_PULL_ERRORS:
        return process_problem(index, Reason.IMAGE_PULL_FAILED, pending.message)
    return process_problem(index, pending.reason, pending.message)


def set_coordinator_ready(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with ``CoordinatorReady``, and with the coordinator's pod and address."""
    reason, message = _coordinator_state(status, job, observed, now)
    is_ready = reason == Reason.READY
    update: dict[str, Any] = {"ready": is_ready}
    if is_active(status, job) and not is_queued(status):
        update |= {
            "pod_name": names.pod_name(job, None, status.coordinator.attempt),
            "address": names.coordinator_address(job),
            "public_key": job.coordinator_key,
        }
    return set_condition(
        status.model_copy(update={"coordinator": status.coordinator.model_copy(update=update)}),
        ConditionType.COORDINATOR_READY,
        "True" if is_ready else "False",
        reason,
        message,
        generation=job.generation,
        now=now,
    )


def _coordinator_state(
    status: Status, job: Job, observed: Observation, now: datetime
) -> tuple[str, str]:
    """Return the reason and the message of ``CoordinatorReady``."""
    entry = status.coordinator
    name = names.pod_name(job, None, entry.attempt)
    if not is_active(status, job):
        return Reason.STARTING, why_inactive(job)
    if is_queued(status):
        return Reason.QUEUED, f"{name} is created when the job is admitted"

    problem = coordinator_problem(status, job, observed, now)
    if problem is not None:
        if problem.time is not None:
            return problem.reason, f"{name} starts at {format_time(problem.time)}"
        return problem.reason, f"{name}: {problem.message or problem.reason}"

    pod = observed.pods.get(None, entry.attempt)
    if pod is None or not pod.ready or has_ended(pod, now):
        reason = Reason.STARTING if entry.last_exit is None else Reason.RESTARTING
        return reason, f"{name} is starting"
    if run_has_ended(status, observed, now):
        return Reason.READY, (
            f"{name} has finished the run and is waiting up to "
            f"{job.spec.metrics.linger_seconds} s for its last scrape"
        )
    return Reason.READY, f"{name} is ready at {names.coordinator_address(job)}"
