"""What a job with a queue may not ask for, because FedCore would not honor it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_operator.api.kueue import KUEUE_GROUP, PRIORITY_LABEL, QUEUE_LABEL
from fedcore_operator.api.profiles import profile_name, profile_of
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints
from fedcore_operator.resources.workload import MAX_POD_SETS, QuotaRequest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.kueue.workloads import KueueWorkload


def queue_problems(job: Job, settings: OperatorSettings) -> Iterator[str]:
    """Yield what is wrong with the use of Kueue in a job whose pods are allowed."""
    supported = f"a job takes only the label {QUEUE_LABEL}, and with it {PRIORITY_LABEL}"
    for key in job.other_kueue_keys:
        yield f"metadata: {key} is not supported; {supported}"
    if job.queue is None:
        return

    profile = profile_of(job, settings.profiles)
    templates = {
        "spec.coordinator.template": job.spec.coordinator.template or {},
        "spec.workers.template": job.spec.workers.template or {},
        f"profiles.{profile_name(job)}.coordinator.template": profile.coordinator.template,
        f"profiles.{profile_name(job)}.workers.template": profile.workers.template,
    }
    for path, template in templates.items():
        metadata = template.get("metadata", {})
        for key in [*metadata.get("labels", ()), *metadata.get("annotations", ())]:
            if f"{KUEUE_GROUP}/" in key:
                yield f"{path}: {key} is not supported on the pods of a job that has a queue"

    if not keeps_checkpoints(job):
        yield (
            "spec.coordinator.checkpoint.ephemeral: a job in a queue can be preempted, and would "
            "start again at round 1; remove this field"
        )
    if job.spec.clean_pod_policy == "None":
        yield "spec.cleanPodPolicy: with None, pods could hold quota after the end; use Running"
    worker_sets = len(QuotaRequest.of(job, settings).pod_sets) - 1
    if worker_sets >= MAX_POD_SETS:
        yield (
            f"spec.workers.data: Kueue allows {MAX_POD_SETS - 1} combinations of nodeSelector and "
            f"resources for the workers, but there are {worker_sets}"
        )


def unsupported_admission(workload: KueueWorkload) -> str:
    """Return why the job's pods cannot follow an admission; empty if they can."""
    if any("topologyAssignment" in assignment for assignment in workload.assignments):
        return "Kueue has assigned a topology; use a queue whose flavors have no topologyName"
    if workload.status.get("clusterName"):
        return "Kueue has assigned another cluster; use a queue without MultiKueue"
    return ""
