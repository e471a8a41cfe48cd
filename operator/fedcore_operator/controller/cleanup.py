"""Cleanup after a job has ended: its pods as ``cleanPodPolicy`` says, the job itself after
``ttlSecondsAfterFinished``.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore_operator.controller.actions import DeleteJob, DeletePod
from fedcore_operator.controller.delivery import is_delivering

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.actions import Action
    from fedcore_operator.controller.observation import Observation

_POD_GRACE = timedelta(seconds=15)
"""Grace period after a job ends, in which pods may exit on their own and workers can flush their
logs."""


def plan_cleanup(
    status: Status, job: Job, observed: Observation, now: datetime
) -> tuple[Action, ...]:
    """Return the actions for a job that has ended."""
    ended = status.completion_time or now
    ttl = job.spec.ttl_seconds_after_finished
    if ttl is not None and now >= ended + timedelta(seconds=ttl):
        return (DeleteJob(job.uid),)
    policy = job.spec.clean_pod_policy
    if policy == "None" or now < ended + _POD_GRACE:
        return ()
    pods = (
        pod
        for pod in observed.pods.all
        if pod.deletion_deadline is None and (policy == "All" or not pod.terminated)
    )
    return tuple(DeletePod(pod.name, pod.uid) for pod in pods if not is_delivering(status, pod))


def next_cleanup(status: Status, job: Job, observed: Observation, now: datetime) -> datetime | None:
    """Return when the next cleanup is due; None if nothing is left to do."""
    ended = status.completion_time or now
    times = (
        [ended + _POD_GRACE]
        if any(pod.deletion_deadline is None for pod in observed.pods.all)
        else []
    )
    if job.spec.ttl_seconds_after_finished is not None:
        times.append(ended + timedelta(seconds=job.spec.ttl_seconds_after_finished))
    return min((time for time in times if time > now), default=None)
