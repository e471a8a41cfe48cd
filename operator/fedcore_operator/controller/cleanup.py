"""Cleanup after the end: pods by ``cleanPodPolicy``, and the job by ``ttlSecondsAfterFinished``."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore_operator.controller.exit_causes import LOST_AFTER

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation

_POD_GRACE = timedelta(seconds=15)
"""Grace period after a job ends, in which pods may exit on their own and workers can flush their
logs."""


def is_due_for_cleanup(status: Status, job: Job, pod: JobPod, now: datetime) -> bool:
    """Return whether a pod of a job that has ended should be deleted now."""
    delivery = status.delivery
    if delivery is not None and pod.index is None and pod.attempt >= delivery.first_attempt:
        # The pod was created to deliver the model. Only the last such pod is kept: while it
        # serves, and for its log after it has terminated.
        is_last = pod.attempt == status.coordinator.attempt
        if is_last and delivery.serving:
            return False
        if not is_last or not pod.terminated:
            return True

    policy = job.spec.clean_pod_policy
    if policy == "None" or now < (status.completion_time or now) + _POD_GRACE:
        return False
    return policy == "All" or not pod.terminated


def expiry(status: Status, job: Job) -> datetime | None:
    """Return when a job that has ended is deleted; None if it is kept."""
    seconds = job.spec.ttl_seconds_after_finished
    if seconds is None or status.completion_time is None:
        return None
    return status.completion_time + timedelta(seconds=seconds)


def next_cleanup(status: Status, job: Job, observed: Observation, now: datetime) -> datetime | None:
    """Return when the next cleanup is due; None if nothing is left to do."""
    times = [expiry(status, job)]
    if any(pod.deletion_deadline is None for pod in observed.pods.all):
        times.append((status.completion_time or now) + _POD_GRACE)
    # A pod on a lost node must not hold the job's quota for ever.
    if status.workload is not None:
        deadlines = filter(None, (pod.deletion_deadline for pod in observed.pods.all))
        times += [deadline + LOST_AFTER for deadline in deadlines]
    return min((time for time in times if time is not None and time > now), default=None)
