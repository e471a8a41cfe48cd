"""``workers.data``: the volumes that each worker mounts, and the nodes on which it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.spec import DataEntry, parse_indexes
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.resources.volume_claims import claim_source

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.resources.metadata import Manifest


def add_data(job: Job, index: int, pod: Manifest, container: str) -> Manifest:
    """Return a worker's pod with the volumes, node selector and resources of its data entries,
    which win over the pod template.
    """
    for position, entry in _entries(job, index):
        spec: dict[str, Any] = {}
        worker: dict[str, Any] = {"name": container}
        source = _volume_source(entry, index)
        if source is not None:
            name = f"fedcore-data-{position}"
            spec["volumes"] = [{"name": name, **source}]
            worker["volumeMounts"] = [
                {"name": name, "mountPath": entry.mount_path, "readOnly": entry.read_only}
            ]
        if entry.node_selector:
            spec["nodeSelector"] = dict(entry.node_selector)
        if entry.resources is not None:
            worker["resources"] = entry.resources
        pod = strategic_merge(pod, {"spec": {**spec, "containers": [worker]}})
    return pod


def data_path(job: Job, index: int) -> str | None:
    """Return the mount path of a worker's first volume; None if it has none."""
    return next(
        (entry.mount_path for _, entry in _entries(job, index) if entry.mount_path is not None),
        None,
    )


def distinct_workers(job: Job) -> tuple[int, ...]:
    """Return the lowest index for each distinct set of data entries: workers with the same entries
    have the same kind of pod.
    """
    lowest: dict[tuple[int, ...], int] = {}
    ranges = [parse_indexes(entry.indexes) for entry in job.spec.workers.data]
    for index in sorted(
        set(range(job.spec.workers.replicas)).union(*ranges) - job.spec.workers.site_slots
    ):
        lowest.setdefault(
            tuple(position for position, indexes in enumerate(ranges) if index in indexes), index
        )
    return tuple(sorted(lowest.values()))


def _entries(job: Job, index: int) -> tuple[tuple[int, DataEntry], ...]:
    """Return the data entries for a worker, each with its position in the list."""
    return tuple(
        (position, entry)
        for position, entry in enumerate(job.spec.workers.data)
        if index in parse_indexes(entry.indexes)
    )


def _volume_source(entry: DataEntry, index: int) -> dict[str, Any] | None:
    if entry.claim_name is not None:
        return claim_source(entry.claim_name.replace("{index}", str(index)))
    return None if entry.volume is None else dict(entry.volume)
