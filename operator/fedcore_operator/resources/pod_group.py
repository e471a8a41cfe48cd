"""The PodGroup with which the Coscheduling plugin of kubernetes-sigs/scheduler-plugins places a
quorum of workers at once, or none.

The plugin only counts the members of a group, so these are the workers that train. The coordinator
or an evaluator could otherwise take the place of a worker that the quorum needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.quorum import required
from fedcore_operator.api.names import POD_GROUP_LABEL, RETRY_ANNOTATION, pod_group_name
from fedcore_operator.resources.metadata import Manifest, child_metadata
from fedcore_operator.resources.template_merge import strategic_merge

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings

RETRY_SECONDS = 20
"""How often the scheduler is asked to try again. Longer than the 10 s for which the plugin's chart
lets pods wait for their group."""


def gang_size(job: Job) -> int:
    """Return how many of the job's own workers a quorum needs if all of its sites take part."""
    workers = job.spec.workers
    at_sites = sum(index < workers.trainers for index in workers.site_slots)
    return max(0, required(job.spec.quorum, workers.trainers) - at_sites)


def choose_scheduler(job: Job, settings: OperatorSettings) -> str | None:
    """Return the gang scheduler for a job that starts now; None if it gets none."""
    # Kueue admits all pods at once.
    if job.queue is not None:
        return None
    # A template may choose a scheduler or a group of its own.
    template = job.spec.workers.template or {}
    if "schedulerName" in template.get("spec", {}):
        return None
    if POD_GROUP_LABEL in template.get("metadata", {}).get("labels", {}):
        return None
    # If the sites are a quorum, no pods have to start together.
    if not gang_size(job):
        return None
    return settings.gang_scheduler or None


def pod_group(job: Job, status: Status) -> Manifest:
    """Return the group of the workers. Its minimum follows the quorum when the job is scaled."""
    return {
        "apiVersion": "scheduling.x-k8s.io/v1alpha1",
        "kind": "PodGroup",
        "metadata": child_metadata(job, pod_group_name(job, status.attempt_base)),
        "spec": {"minMember": max(1, gang_size(job))},
    }


def with_retry(group: Manifest, now: datetime) -> Manifest:
    """Return the group with an annotation that changes every `RETRY_SECONDS`.

    The scheduler retries a pod that the plugin has rejected when a PodGroup changes, but not when
    resources become free. If the plugin has rejected all members of a group, they would otherwise
    wait for five minutes beside idle GPUs.
    """
    period = int(now.timestamp()) // RETRY_SECONDS
    return {
        **group,
        "metadata": {**group["metadata"], "annotations": {RETRY_ANNOTATION: str(period)}},
    }


def add_gang_scheduler(pod: Manifest, job: Job, status: Status, index: int) -> Manifest:
    """Return a worker's pod for the job's gang scheduler; unchanged if the job has none.

    Evaluators use that scheduler too, although they are not in the group: two schedulers could give
    the same GPU to two pods.
    """
    if status.gang_scheduler is None:
        return pod
    labels = {}
    if index < job.spec.workers.trainers:
        labels[POD_GROUP_LABEL] = pod_group_name(job, status.attempt_base)
    return strategic_merge(
        pod, {"metadata": {"labels": labels}, "spec": {"schedulerName": status.gang_scheduler}}
    )
