"""The children that a job should have, given its status.

=========== ==================== ================ =============================================
job         Service and policies budget and group pods that run
=========== ==================== ================ =============================================
not started no                   no               none
in Kueue    yes                  no               none
in a gang   yes                  only the group   the workers that train, without nodes
active      yes                  yes              the coordinator and all workers
suspended   yes                  no               none
ended       yes                  no               a coordinator, while it delivers the model
=========== ==================== ================ =============================================

The Service and the network policies stay, because pods may run on for a while. Claims and Secrets
are not listed: a claim is created with the first pod that mounts it and holds data, so the operator
never deletes one, and a Secret belongs to its pod and is deleted with it. A checkpoint claim that
has been used is not created again (`fedcore_operator.controller.lost_claim`).
`fedcore_operator.controller.kueue.quota` has the rules for Workloads, and
`fedcore_operator.controller.start_model` those for the pod that reads an earlier job's volume.

`fedcore_operator.controller.actions` compares these children with those that exist.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore_operator.api.conditions import is_finished, is_queued, waits_for_kueue
from fedcore_operator.controller.delivery import delivery_input
from fedcore_operator.controller.restarts import current_workers, given_up_workers
from fedcore_operator.controller.scheduling_gates import without_limits_on_waiting
from fedcore_operator.controller.stranded_workers import first_attempts
from fedcore_operator.controller.suspend import is_active
from fedcore_operator.resources.disruption_budget import worker_budget
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pod_group import pod_group, with_retry
from fedcore_operator.resources.service import service

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation
    from fedcore_operator.resources.metadata import Manifest


@dataclass(frozen=True, slots=True)
class DesiredPod:
    """The current attempt of a process. Its manifest is only built if the pod is missing."""

    index: int | None
    """Index of the worker; None for the coordinator."""
    attempt: int
    not_before: datetime | None = None
    """End of its backoff."""


@dataclass(frozen=True, slots=True)
class Children:
    """What should exist of a job."""

    objects: list[Manifest] = field(default_factory=list)
    """Everything but pods."""
    pods: list[DesiredPod] = field(default_factory=list)
    """Pods to create if they are missing."""
    job_input: str = ""
    """What the coordinator should be told; empty if none should run."""


def desired_children(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Children:
    """Return the children that a job should have with this status."""
    if status.start_time is None:
        return Children()
    objects = [service(job, status.coordinator.attempt), *network_policies(job, settings)]

    if is_finished(status):
        delivery = status.delivery
        if delivery is None or delivery.start_time is None:
            return Children(objects)
        input_json = delivery_input(job, delivery.serving, delivery.start_time)
        return Children(objects, [DesiredPod(None, status.coordinator.attempt)], input_json)
    if not is_active(status, job) or waits_for_kueue(status):
        return Children(objects)

    if status.gang_scheduler is not None:
        group = pod_group(job, status)
        workers = [pod for pod in observed.pods.all if pod.index is not None]
        if any(not pod.scheduled and not pod.terminated for pod in workers):
            group = with_retry(group, now)
        objects.append(group)
    # A budget without running pods is unmet, and monitoring raises an alert for that.
    if settings.disruption_budget and not is_queued(status):
        objects.append(worker_budget(job))

    given_up = [entry.index for entry in given_up_workers(status, job)]
    attempts = first_attempts(status, job, observed, now)
    input_json = job_input(
        without_limits_on_waiting(job, status), given_up, status.ending, attempts
    )
    return Children(objects, _training_pods(status, job, observed), input_json)


def _training_pods(status: Status, job: Job, observed: Observation) -> list[DesiredPod]:
    """Return the pods of an active job, the coordinator's first."""
    # Nothing is started in a job that has been asked to end.
    if status.ending is not None:
        return []

    pods = []
    coordinator = status.coordinator
    if not is_queued(status) and not coordinator.started:
        pods.append(DesiredPod(None, coordinator.attempt, coordinator.not_before))

    for entry, _ in current_workers(status, job, observed):
        # Evaluators are no part of the gang, so they would get nodes while the job is queued.
        if is_queued(status) and entry.index >= job.spec.workers.trainers:
            continue
        if not entry.gave_up:
            pods.append(DesiredPod(entry.index, entry.attempt, entry.not_before))
    return pods
