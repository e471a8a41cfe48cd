"""How much a process may still write to a folder.

In a pod, an ``emptyDir`` volume reports the free space of the node's whole disk, although the
kubelet evicts the pod at a much lower limit. So the operator passes the limits in two variables.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

VOLUME_LIMITS_VARIABLE = "FEDCORE_VOLUME_LIMITS"
"""JSON object with the limit in bytes of each volume on the node's disk, by its mount path."""
STORAGE_LIMIT_VARIABLE = "FEDCORE_STORAGE_LIMIT"
"""Limit in bytes for these volumes together. 0 if there is none."""
_BLOCK_BYTES = 512


def free_bytes(folder: Path) -> int:
    """Return the free space of a folder's disk, or what a pod's limits leave if that is less."""
    disk_bytes = shutil.disk_usage(folder).free
    volume = _find_volume(folder)
    if volume is None:
        return disk_bytes

    limits = _volume_limits()
    used_bytes = {path: _used_bytes(path) for path in limits}
    bounds = [disk_bytes, limits[volume] - used_bytes[volume]]
    storage_limit = int(os.environ.get(STORAGE_LIMIT_VARIABLE, "0"))
    if storage_limit:
        bounds.append(storage_limit - sum(used_bytes.values()))
    return max(min(bounds), 0)


def is_ephemeral_storage(folder: Path) -> bool:
    """Return whether a folder is on a volume that a pod has on its node's disk."""
    return _find_volume(folder) is not None


def _volume_limits() -> dict[Path, int]:
    limits = json.loads(os.environ.get(VOLUME_LIMITS_VARIABLE, "{}"))
    return {Path(path): limit for path, limit in limits.items()}


def _find_volume(folder: Path) -> Path | None:
    """Return the mount path of the limited volume that holds a folder, if any."""
    limits = _volume_limits()
    real_folder = folder.resolve()
    for path in (real_folder, *real_folder.parents):
        if path in limits:
            return path
        # Another volume, such as a claim, may be mounted inside a limited one.
        if os.path.ismount(path):
            return None
    return None


def _used_bytes(volume: Path) -> int:
    """Return the space that a volume's files take, as the kubelet counts it."""
    blocks_by_inode = {}  # hard links share their blocks
    for folder, subfolders, files in os.walk(volume):
        subfolders[:] = [name for name in subfolders if not os.path.ismount(Path(folder, name))]
        for name in (*subfolders, *files):
            with suppress(OSError):  # it has just been deleted
                status = Path(folder, name).lstat()
                blocks_by_inode[status.st_ino] = status.st_blocks
    return _BLOCK_BYTES * sum(blocks_by_inode.values())
