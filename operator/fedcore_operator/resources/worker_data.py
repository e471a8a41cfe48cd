"""``workers.data``: the volumes that each worker mounts, and the nodes on which it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.spec import DataEntry, parse_indexes
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.resources.volume_claims import claim_source

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore_operator.api.job import Job
    from fedcore_operator.resources.metadata import Manifest


def add_data(job: Job, index: int, pod: Manifest, container: str) -> Manifest:
    """Return a worker's pod with the volumes, node selector and resources of its data entries."""
    volumes_by_claim: dict[str, str] = {}
    for position, entry in _entries(job, index).items():
        spec: dict[str, Any] = {}
        worker: dict[str, Any] = {"name": container}
        source = _volume_source(entry, index)
        if source is not None:
            # The kubelet cannot mount one claim as two volumes of a pod.
            name = f"fedcore-data-{position}"
            if entry.claim_name is not None:
                name = volumes_by_claim.setdefault(
                    source["persistentVolumeClaim"]["claimName"], name
                )
            spec["volumes"] = [{"name": name, **source}]
            mount = {"name": name, "mountPath": entry.mount_path, "readOnly": entry.read_only}
            if entry.sub_path is not None:
                mount["subPath"] = entry.sub_path.replace("{index}", str(index))
            worker["volumeMounts"] = [mount]
        if entry.node_selector:
            spec["nodeSelector"] = dict(entry.node_selector)
        if entry.resources is not None:
            worker["resources"] = entry.resources
        pod = strategic_merge(pod, {"spec": {**spec, "containers": [worker]}})
    return pod


def data_path(job: Job, index: int) -> str | None:
    """Return the mount path of a worker's first volume; None if it has none."""
    for entry in _entries(job, index).values():
        if entry.mount_path is not None:
            return entry.mount_path
    return None


def data_claims(job: Job, index: int) -> set[str]:
    """Return the names of the claims that the job gives a worker besides that for its state."""
    template = job.spec.workers.template or {}
    volumes = [_volume_source(entry, index) for entry in _entries(job, index).values()]
    volumes += template.get("spec", {}).get("volumes") or ()
    names = set()
    for volume in volumes:
        match volume:
            case {"persistentVolumeClaim": {"claimName": str(name)}}:
                names.add(name)
    return names


def distinct_workers(job: Job) -> tuple[int, ...]:
    """Return the lowest index for each distinct set of data entries.

    Workers with the same entries have the same kind of pod.
    """
    workers = job.spec.workers
    ranges = [parse_indexes(entry.indexes) for entry in workers.data]
    # Entries may name workers that the job gets only when it is scaled up.
    indexes = set(range(workers.replicas)).union(*ranges) - workers.site_slots
    # A job that has only sites gets pods of its template when it is scaled up, and that edit has no
    # dry run.
    if (workers.template or workers.container_settings) and not indexes:
        return (workers.replicas,)
    return tuple(group[0] for group in group_by_entries(job, indexes))


def group_by_entries(job: Job, indexes: Iterable[int]) -> list[list[int]]:
    """Return these workers in ascending order, grouped by the data entries that apply to them."""
    ranges = [parse_indexes(entry.indexes) for entry in job.spec.workers.data]
    groups: dict[tuple[bool, ...], list[int]] = {}
    for index in sorted(indexes):
        has_entry = tuple(index in covered for covered in ranges)
        groups.setdefault(has_entry, []).append(index)
    return list(groups.values())


def _entries(job: Job, index: int) -> dict[int, DataEntry]:
    """Return the data entries for a worker, by their position in the list."""
    return {
        position: entry
        for position, entry in enumerate(job.spec.workers.data)
        if index in parse_indexes(entry.indexes)
    }


def _volume_source(entry: DataEntry, index: int) -> dict[str, Any] | None:
    if entry.claim_name is not None:
        return claim_source(entry.claim_name.replace("{index}", str(index)))
    return None if entry.volume is None else dict(entry.volume)
