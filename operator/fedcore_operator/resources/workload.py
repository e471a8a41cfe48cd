"""The Workload with which a job asks Kueue for quota, and what an admission adds to its pods."""

from __future__ import annotations

import json
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.spec import format_indexes, parse_indexes
from fedcore.spec.status import Images
from fedcore_operator.api.kueue import KUEUE_API_VERSION, KUEUE_GROUP
from fedcore_operator.api.names import Role
from fedcore_operator.resources.metadata import Manifest, child_metadata
from fedcore_operator.resources.pods import coordinator_pod, worker_pod
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.resources.worker_data import group_by_entries

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore.spec.status import Queue
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings

MAX_POD_SETS = 8
"""Kueue's limit."""
_POD_FIELDS = (
    "affinity",
    "nodeSelector",
    "priorityClassName",
    "resourceClaims",
    "resources",
    "runtimeClassName",
    "tolerations",
)
_CONTAINER_FIELDS = ("name", "resources", "restartPolicy")
"""The fields from which Kueue works out the quota and the flavors of a pod."""


class ClusterObject(NamedTuple):
    """Identifies a flavor or a priority class."""

    kind: str
    name: str


class PodSet(NamedTuple):
    """Pods that need the same resources and nodes."""

    name: str
    size: int
    indexes: str
    """Of its workers; empty for the coordinator."""
    spec: Manifest


@dataclass(frozen=True, slots=True)
class QuotaRequest:
    """What a job asks of Kueue."""

    queue: Queue
    pod_sets: tuple[PodSet, ...]

    @classmethod
    def of(cls, job: Job, settings: OperatorSettings) -> QuotaRequest:
        """Return the request of a job that names a queue, and whose pods are allowed."""
        assert job.queue is not None
        images = Images(coordinator="", worker="")
        coordinator = coordinator_pod(job, settings, images, attempt=1, input_json="")
        pod_sets = [PodSet(str(Role.COORDINATOR), 1, "", _needs(coordinator))]

        # Workers with different data share a pod set if they have the same needs.
        indexes_by_needs: dict[str, list[int]] = {}
        for group in group_by_entries(job, job.spec.workers.own_slots):
            worker = worker_pod(job, settings, images, group[0], attempt=1)
            needs = json.dumps(_needs(worker), sort_keys=True)
            indexes_by_needs.setdefault(needs, []).extend(group)
        for needs, indexes in indexes_by_needs.items():
            name = f"workers-{indexes[0]}"
            pod_sets.append(PodSet(name, len(indexes), format_indexes(indexes), json.loads(needs)))
        return cls(job.queue, tuple(pod_sets))

    @property
    def digest(self) -> str:
        """Changes whenever the job needs a new admission."""
        text = json.dumps([self.queue.to_api(), self.pod_sets], sort_keys=True)
        return sha256(text.encode()).hexdigest()[:16]

    @property
    def priority_class(self) -> ClusterObject | None:
        """The class that the job's label names, or else the first that its pods have."""
        if self.queue.priority_class:
            return ClusterObject("WorkloadPriorityClass", self.queue.priority_class)
        for pod_set in self.pod_sets:
            if name := pod_set.spec.get("priorityClassName"):
                return ClusterObject("PriorityClass", str(name))
        return None

    def workload(self, job: Job, name: str, priority: int) -> Manifest:
        """Return the Workload. Kueue does not look up the ``priority`` of its class."""
        pod_sets = [
            {"name": pod_set.name, "count": pod_set.size, "template": {"spec": pod_set.spec}}
            for pod_set in self.pod_sets
        ]
        spec = {"queueName": self.queue.name, "podSets": pod_sets, "priority": priority}
        if self.priority_class is not None:
            group = KUEUE_GROUP if self.queue.priority_class else "scheduling.k8s.io"
            spec["priorityClassRef"] = {"group": group, **self.priority_class._asdict()}
        return {
            "apiVersion": KUEUE_API_VERSION,
            "kind": "Workload",
            "metadata": child_metadata(job, name, {f"{KUEUE_GROUP}/job-uid": job.uid}),
            "spec": spec,
        }


def _needs(pod: Manifest) -> Manifest:
    """Return the part of a pod's spec that matters to Kueue."""
    spec = _pick(pod["spec"], _POD_FIELDS)
    for group in ("containers", "initContainers"):
        containers = pod["spec"].get(group, ())
        spec[group] = [_pick(container, _CONTAINER_FIELDS) for container in containers]
    return spec


def _pick(fields: Manifest, names: tuple[str, ...]) -> Manifest:
    picked = {name: fields[name] for name in names if fields.get(name)}
    if "resources" in picked:
        picked["resources"] = _numbers_as_text(picked["resources"])
    return picked


def _numbers_as_text(value: Any) -> Any:
    """Convert quantities such as 0.5, which a pod accepts, but the schema of a CRD does not."""
    if isinstance(value, dict):
        return {name: _numbers_as_text(item) for name, item in value.items()}
    return str(value) if isinstance(value, int | float) else value


def add_admission(pod: Manifest, status: Status, index: int | None) -> Manifest:
    """Return a pod with what Kueue has assigned to it; ``index`` is None for the coordinator."""
    if status.workload is None:
        return pod
    for pod_set in status.workload.pod_sets:
        is_member = index in parse_indexes(pod_set.indexes) if pod_set.indexes else index is None
        if is_member:
            additions = json.loads(pod_set.additions)
            # A merge would replace the pod's toleration of another value of the same key.
            tolerations = pod["spec"]["tolerations"] + additions["spec"].pop("tolerations")
            pod = strategic_merge(pod, additions)
            pod["spec"]["tolerations"] = tolerations
    return pod
