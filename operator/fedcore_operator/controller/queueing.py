"""Admission by quorum: a job with a gang scheduler is queued until that has found room for a quorum
of its workers.

While it is queued, only the pods of the workers that train exist, and none of them has a node. The
coordinator and the evaluators are created after the admission. So a queued job holds no resources,
and neither the operator's deadlines nor the coordinator's run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    is_queued,
    remove_conditions,
    set_condition,
)
from fedcore_operator.controller.restarts import current_workers
from fedcore_operator.resources.pod_group import choose_scheduler, gang_size

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation


def enqueue(status: Status, job: Job, settings: OperatorSettings, now: datetime) -> Status:
    """Return the status of a job that starts or resumes now: queued if it has a gang scheduler."""
    scheduler = choose_scheduler(job, settings)
    status = dequeue(status).model_copy(update={"gang_scheduler": scheduler})
    if scheduler is None:
        return status
    return set_queued(status, job, Reason.QUEUED, "", now)


def dequeue(status: Status) -> Status:
    """Return the status of a job that has no place in a queue, because it should have no pods."""
    return remove_conditions(status, ConditionType.QUEUED).model_copy(
        update={"gang_scheduler": None, "workload": None}
    )


def admit(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status of a queued job as admitted if one of its workers has a node.

    Its deadlines start then.

    The scheduler binds no pod before it has found room for a quorum. It then binds them one by one,
    and some of that may fail.

    An admission is final. Pods that replace lost ones join the same group, and the limits of a job
    without a quorum apply meanwhile.
    """
    if not is_queued(status):
        return status
    has_node = [
        pod.scheduled
        for entry, pod in current_workers(status, job, observed)
        if pod is not None and entry.index < job.spec.workers.trainers
    ]
    # A job that was scaled down until its sites are a quorum has nothing to wait for.
    if gang_size(job) and not any(has_node):
        return status
    message = f"{status.gang_scheduler} has found room for a quorum"
    status = set_queued(status, job, Reason.ADMITTED, message, now)
    return status.model_copy(update={"start_time": now})


def describe_queue(status: Status, job: Job, _observed: Observation, now: datetime) -> Status:
    """Return the status of a queued job with the room that it waits for; any other unchanged."""
    if not is_queued(status):
        return status
    workers = count(gang_size(job), "worker")
    message = f"{status.gang_scheduler} has yet to find room for {workers} at once"
    return set_queued(status, job, Reason.QUEUED, message, now)


def set_queued(status: Status, job: Job, reason: Reason, message: str, now: datetime) -> Status:
    """Return the status with the ``Queued`` condition."""
    state: State = "False" if reason is Reason.ADMITTED else "True"
    return set_condition(
        status, ConditionType.QUEUED, state, reason, message, generation=job.generation, now=now
    )
