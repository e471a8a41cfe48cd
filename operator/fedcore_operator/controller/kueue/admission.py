"""Follow a job's Workload in its status: wait, start with the assigned flavors, and wait again."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from fedcore.protocol.reasons import EndReason
from fedcore.spec.status import AdmittedPodSet, WorkloadStatus
from fedcore_operator.api.conditions import Reason, is_finished, is_queued
from fedcore_operator.api.names import workload_name
from fedcore_operator.controller.admission import pod_refusal
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.continuation import asks_to_continue
from fedcore_operator.controller.kueue.refusals import unsupported_admission
from fedcore_operator.controller.kueue.workloads import KueueWorkload, find_workloads, flavors_of
from fedcore_operator.controller.queueing import enqueue, set_queued
from fedcore_operator.controller.suspend import reset_attempts
from fedcore_operator.resources.workload import ClusterObject, QuotaRequest

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation
    from fedcore_operator.resources.metadata import Manifest


def find_request(job: Job, settings: OperatorSettings) -> QuotaRequest | None:
    """Return what a job asks of Kueue; None if it has no queue, or may have no new pods."""
    if job.queue is None or pod_refusal(job, settings) is not None:
        return None
    return QuotaRequest.of(job, settings)


def objects_to_read(
    job: Job, objects: Iterable[Manifest], settings: OperatorSettings
) -> set[ClusterObject]:
    """Return the flavors and the priority class that the decision about a job may need."""
    if is_finished(job.status) and not asks_to_continue(job):
        return set()
    workloads = find_workloads(objects).values()
    needed = {flavor for workload in workloads for flavor in workload.flavors}
    request = find_request(job, settings)
    if request is not None and request.priority_class is not None:
        needed.add(request.priority_class)
    return needed


def follow_workload(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    """Return the status of an active job as queued or admitted, according to its Workload."""
    # 1. The pod sets of a Workload cannot change, so a job with other needs gets a new one.
    request = find_request(job, settings)
    if status.workload is not None:
        has_changed = request is not None and request.digest != status.workload.digest
        if has_changed or job.queue is None:
            status = enqueue(_stop_pods(status, observed, now), job, settings, now)
    if status.workload is None and request is not None:
        new = WorkloadStatus(name=workload_name(job, status.attempt_base), digest=request.digest)
        status = set_queued(
            status.model_copy(update={"workload": new}), job, Reason.QUEUED, "", now
        )
    if status.workload is None:
        return status

    # 2. A job that runs goes on for as long as its Workload is admitted.
    workload = find_workloads(observed.objects).get(status.workload.name)
    if not is_queued(status):
        if workload is not None and workload.is_admitted:
            return status
        status = _stop_pods(status, observed, now)

    # 3. A job that waits starts once nothing is in the way.
    obstacle = _obstacle(request, workload, observed)
    if obstacle:
        assert job.queue is not None
        needs_help = observed.read_errors or (workload is not None and workload.is_inadmissible)
        reason = Reason.INADMISSIBLE if needs_help else Reason.WAITING_FOR_KUEUE
        return set_queued(status, job, reason, f"queue {job.queue.name}: {obstacle}", now)
    assert request is not None
    assert workload is not None
    return _admit(status, job, request, workload, observed, now)


def _stop_pods(status: Status, observed: Observation, now: datetime) -> Status:
    """Return the status with all pods as those of earlier attempts, which costs no restart."""
    return reset_attempts(status, observed).model_copy(update={"start_time": now})


def _obstacle(
    request: QuotaRequest | None, workload: KueueWorkload | None, observed: Observation
) -> str:
    """Return why a job that waits cannot start; empty if it can."""
    if request is None:
        return "the job is forbidden"
    if workload is None:
        return _read_error([request.priority_class], observed) or "its Workload is being created"
    if not workload.is_admitted:
        return workload.why_waiting
    return _read_error(workload.flavors, observed)


def _read_error(needed: Iterable[ClusterObject | None], observed: Observation) -> str:
    for reference in filter(None, needed):
        if reference in observed.read_errors:
            return f"its {reference.kind} cannot be read: {observed.read_errors[reference]}"
    return ""


def _admit(
    status: Status,
    job: Job,
    request: QuotaRequest,
    workload: KueueWorkload,
    observed: Observation,
    now: datetime,
) -> Status:
    """Return the status with the assignments, which then hold for all pods until an eviction."""
    assert status.workload is not None
    refusal = unsupported_admission(workload)
    if refusal:
        return fail(status, job, EndReason.UNSUPPORTED_ADMISSION, refusal, now)

    assignments = {assignment["name"]: assignment for assignment in workload.assignments}
    pod_sets = []
    for pod_set in request.pod_sets:
        additions = _additions(assignments[pod_set.name], workload, observed)
        pod_sets.append(AdmittedPodSet(indexes=pod_set.indexes, additions=json.dumps(additions)))
    admitted = status.workload.model_copy(update={"pod_sets": tuple(pod_sets)})
    status = status.model_copy(update={"workload": admitted, "start_time": now})
    message = f"the ClusterQueue {workload.status['admission']['clusterQueue']} has admitted it"
    return set_queued(status, job, Reason.ADMITTED, message, now)


def _additions(assignment: Manifest, workload: KueueWorkload, observed: Observation) -> Manifest:
    """Return the part of a pod that its flavors and the admission checks ask for."""
    updates = []
    for reference in flavors_of(assignment):
        flavor = observed.cluster_objects[reference].get("spec", {})
        updates.append({**flavor, "nodeSelector": flavor.get("nodeLabels", {})})
    for check in workload.status.get("admissionChecks", ()):
        of_check = check.get("podSetUpdates", ())
        updates += [update for update in of_check if update["name"] == assignment["name"]]

    metadata: Manifest = {"labels": {}, "annotations": {}}
    spec: Manifest = {"nodeSelector": {}, "tolerations": []}
    for update in updates:
        metadata["labels"] |= update.get("labels", {})
        metadata["annotations"] |= update.get("annotations", {})
        spec["nodeSelector"] |= update.get("nodeSelector", {})
        spec["tolerations"] += update.get("tolerations", [])
    return {"metadata": metadata, "spec": spec}
