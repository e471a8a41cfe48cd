"""Ask for a job's quota, and return it once its pods have gone.

Kueue only marks a Workload as evicted. It is for the owner to stop the pods and give up the quota.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore.spec.times import format_time
from fedcore_operator.api.conditions import is_finished, is_queued
from fedcore_operator.controller.exit_causes import is_lost
from fedcore_operator.controller.kueue.admission import find_request
from fedcore_operator.controller.kueue.workloads import KueueWorkload, find_workloads
from fedcore_operator.controller.suspend import is_from_earlier_start

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation
    from fedcore_operator.resources.metadata import Manifest


@dataclass(slots=True)
class WorkloadChanges:
    """What has to happen to the Workloads of a job."""

    surplus: list[Manifest] = field(default_factory=list)
    missing: Manifest | None = None
    with_new_status: Manifest | None = None


def plan_workloads(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> WorkloadChanges:
    """Return the changes after which a job holds quota exactly while it may have pods."""
    name = "" if status.workload is None or is_finished(status) else status.workload.name
    others = find_workloads(observed.objects)
    current = others.pop(name, None)
    changes = WorkloadChanges()
    may_release = not _has_stopping_pods(status, observed, now)
    if may_release:
        changes.surplus = [workload.raw for workload in others.values()]

    if current is None:
        changes.missing = _new_workload(job, name, observed, settings) if name else None
    elif not is_queued(status):
        changes.with_new_status = _with_readiness(current, status, now)
    elif current.is_true("Evicted") and current.assignments and may_release:
        changes.with_new_status = _without_quota(current, now)
    return changes


def _has_stopping_pods(status: Status, observed: Observation, now: datetime) -> bool:
    """Return whether pods from before an eviction, a suspension or the end still need quota."""
    delivery = status.delivery
    for pod in observed.pods.all:
        only_delivers = delivery and pod.index is None and pod.attempt >= delivery.first_attempt
        if pod.terminated or is_lost(pod, now) or only_delivers:
            continue
        if is_finished(status) or is_from_earlier_start(pod, status):
            return True
    return False


def _new_workload(
    job: Job, name: str, observed: Observation, settings: OperatorSettings
) -> Manifest | None:
    request = find_request(job, settings)
    if request is None or request.priority_class in observed.read_errors:
        return None
    priority = 0
    if request.priority_class is not None:
        priority = observed.cluster_objects[request.priority_class]["value"]
    return request.workload(job, name, priority)


def _with_readiness(workload: KueueWorkload, status: Status, now: datetime) -> Manifest | None:
    """Return the Workload with ``PodsReady``, for Kueue's waitForPodsReady; None if it is right."""
    if status.quorum_first_met_time is None:
        return None
    has_quorum = status.quorum.lost_since is None
    if has_quorum == workload.is_true("PodsReady"):
        return None
    if has_quorum:
        return _with_conditions(workload, {"PodsReady": ("True", "Started")}, "quorum met", now)
    states = {"PodsReady": ("False", "WaitForRecovery")}
    return _with_conditions(workload, states, "quorum lost", now)


def _without_quota(workload: KueueWorkload, now: datetime) -> Manifest:
    """Return an evicted Workload as one that waits again. It keeps its place in the queue."""
    eviction = workload.condition("Evicted")
    # After any other eviction, Kueue decides when: after a backoff, or when a queue is reopened.
    is_requeued = eviction["reason"] == "Preempted"
    states = {
        "QuotaReserved": ("False", "Pending"),
        "Admitted": ("False", "NoReservation"),
        "Requeued": (str(is_requeued), eviction["reason"]),
        "PodsReady": ("False", "WaitForStart"),
    }
    released = _with_conditions(workload, states, eviction["message"], now)
    del released["status"]["admission"]
    return released


def _with_conditions(
    workload: KueueWorkload, states: dict[str, tuple[str, str]], message: str, now: datetime
) -> Manifest:
    """Return a copy of a Workload with the status and the reason of some conditions, by type."""
    conditions = [item for item in workload.status["conditions"] if item["type"] not in states]
    common = {"message": message, "lastTransitionTime": format_time(now)}
    for kind, (state, reason) in states.items():
        conditions.append({"type": kind, "status": state, "reason": reason, **common})
    return {**workload.raw, "status": {**workload.status, "conditions": conditions}}
