"""Limit the memory of a command with a control group, which needs root.

The limit covers the page cache too, so files that do not fit are really read from the disk.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from bench.harness.figures import tell

if TYPE_CHECKING:
    from collections.abc import Iterator

_CGROUPS = Path("/sys/fs/cgroup")
_REMOVAL_SECONDS = 10
_RETRY_SECONDS = 0.1


@contextlib.contextmanager
def limiting_memory(megabytes: int) -> Iterator[list[str]]:
    """Create a control group, and yield the words that run a command in it; none for 0 MB."""
    if not megabytes:
        yield []
        return
    try:
        parent, limit_file = _memory_controller()
        group = Path(tempfile.mkdtemp(prefix="fedcore-bench-", dir=parent))
    except OSError as error:
        raise SystemExit(
            f"cannot create a control group: {error}; run as root, or with --limit-mb 0"
        ) from error
    try:
        (group / limit_file).write_text(str(megabytes * 10**6), "ascii")
        yield ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh"]
    finally:
        _remove(group)


def _memory_controller() -> tuple[Path, str]:
    """Return the folder for a new group, and the name of the file that sets its limit."""
    is_version_2 = (_CGROUPS / "cgroup.controllers").exists()
    if is_version_2:
        return _CGROUPS, "memory.max"

    # Version 1 lets the new group stay within the limits of this process's own.
    memberships = Path("/proc/self/cgroup").read_text("utf-8")
    own_path = memberships.partition(":memory:/")[2].partition("\n")[0]
    parent = _CGROUPS / "memory" / own_path
    if not parent.is_dir():  # a container sees its own group as the root
        parent = _CGROUPS / "memory"
    return parent, "memory.limit_in_bytes"


def _remove(group: Path) -> None:
    """Remove a group, which is busy until its last process has ended."""
    deadline = time.monotonic() + _REMOVAL_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            group.rmdir()
            return
        time.sleep(_RETRY_SECONDS)
    tell(f"{group} still has processes; remove it with rmdir once they have ended")
