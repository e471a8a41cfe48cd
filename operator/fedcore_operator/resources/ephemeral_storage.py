"""What a pod may write to its node's disk, and how it learns of that.

Without limits, a pod could fill the disk of its node. Each ``emptyDir`` volume is limited to the
profile's ``scratchSize``. A job enlarges these volumes with the ``ephemeral-storage`` of its
container, so that the scheduler also finds a node with that much room.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from fedcore._util.files.disk_space import STORAGE_LIMIT_VARIABLE, VOLUME_LIMITS_VARIABLE
from fedcore.spec.quantities import parse_quantity
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.profiles import Profile
    from fedcore_operator.resources.metadata import Manifest

_RESOURCE = "ephemeral-storage"
_MAX_BYTES = 2**63 - 1
"""Kubernetes caps a quantity at this value."""


def limit_volumes(spec: Manifest, profile: Profile) -> None:
    """Give a pod's ``emptyDir`` volumes a size limit, and tell its first container the limits."""
    container = spec["containers"][0]
    disk_size = max([profile.scratch_size, *_storage_amounts(container)], key=_to_bytes)
    disk_limits = {}
    for volume in spec["volumes"]:
        source = volume.get("emptyDir")
        if not isinstance(source, dict):
            continue
        # A volume in memory is a file system of its own, which knows its size.
        if source.get("medium"):
            source.setdefault("sizeLimit", profile.scratch_size)
            continue
        source.setdefault("sizeLimit", disk_size)
        # For the kubelet, a limit of 0 is no limit.
        disk_limits[volume.get("name")] = _to_bytes(source["sizeLimit"]) or _MAX_BYTES

    limits_by_path = {
        mount.get("mountPath"): disk_limits[mount.get("name")]
        for mount in container["volumeMounts"]
        if mount.get("name") in disk_limits
    }
    # The kubelet fills in the container's own limit, since a LimitRange may yet set it.
    storage_limit = {"resourceFieldRef": {"resource": f"limits.{_RESOURCE}"}}
    container["env"] += [
        {"name": VOLUME_LIMITS_VARIABLE, "value": json.dumps(limits_by_path)},
        {"name": STORAGE_LIMIT_VARIABLE, "valueFrom": storage_limit},
    ]


def request_run_directory(container: Manifest, job: Job, profile: Profile) -> None:
    """Let a coordinator with a bucket request as much of its node's disk as a claim would have.

    It keeps a copy of the run there. Without a request, it could get a node that has no room, and
    would be the first pod to be evicted when the disk fills up.
    """
    if job.spec.coordinator.checkpoint.url is None or has_checkpoint_volume(job):
        return
    # Kueue never admits a job that requests a resource for which its queue has no quota.
    if job.queue is not None:
        return
    if not _storage_amounts(container):
        resources = container["resources"]
        resources["requests"] = resources["requests"] | {_RESOURCE: profile.checkpoint_volume.size}


def _storage_amounts(container: Manifest) -> list[Any]:
    """Return a container's request and limit of ephemeral storage, as far as it has them."""
    bounds = [container["resources"].get(name) or {} for name in ("requests", "limits")]
    return [amounts[_RESOURCE] for amounts in bounds if _RESOURCE in amounts]


def _to_bytes(quantity: object) -> int:
    """Return the bytes of a quantity; 0 for an invalid one, which the API server will refuse."""
    value = parse_quantity(quantity) or 0
    return int(min(max(value, 0), _MAX_BYTES))
