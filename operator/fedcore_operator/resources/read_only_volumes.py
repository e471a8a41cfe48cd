"""Keep the kubelet from changing the files of volumes that a pod only reads.

For a pod with ``fsGroup``, the kubelet gives all files of a volume to that group, and makes them
group-writable. A read-only mount does not prevent this; only a read-only source does.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore_operator.resources.metadata import Manifest

_PERSISTENT_SOURCES = ("persistentVolumeClaim", "csi", "nfs", "iscsi", "fc")


def protect_read_only_volumes(pod: Manifest) -> Manifest:
    """Return a pod in which the storage that is only read is read-only at its source."""
    pod = deepcopy(pod)
    spec = pod["spec"]
    containers = _entries(spec, "containers") + _entries(spec, "initContainers")
    mounts = [mount for container in containers for mount in _entries(container, "volumeMounts")]
    read_names = [mount.get("name") for mount in mounts if mount.get("readOnly")]
    written_names = [mount.get("name") for mount in mounts if not mount.get("readOnly")]
    sources = [
        (volume.get("name"), volume[kind])
        for volume in _entries(spec, "volumes")
        for kind in _PERSISTENT_SOURCES
        if isinstance(volume.get(kind), dict)
    ]
    # Compare sources instead of names: two volumes may have one claim, which is attached only once.
    written_sources = [source for name, source in sources if name in written_names]
    for name, source in sources:
        if name in read_names and source not in written_sources:
            source.setdefault("readOnly", True)
    return pod


def _entries(parent: Manifest, key: str) -> list[Manifest]:
    """Return the objects of a list. Anything else in a template is for the API server to refuse."""
    entries = parent.get(key)
    if not isinstance(entries, list):
        return []
    return [entry for entry in entries if isinstance(entry, dict)]
