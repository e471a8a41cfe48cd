"""A disk like a cloud volume: ext4 on a loop device whose reads and writes share one rate."""

from __future__ import annotations

import contextlib
import mmap
import os
import shutil
import stat
import tempfile
from typing import TYPE_CHECKING, NamedTuple

from bench.emulation.namespaces import Needs
from bench.emulation.system import call_libc, run, running_device
from bench.emulation.throttled_file import DiskMeter, ThrottledFile
from bench.harness.job import temporary_folder

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

DISKS_NEED = Needs("/dev/fuse", ("losetup", "mkfs.ext4"))
_SPARE_BYTES = 300e6
"""For the file system's own tables, and for logs."""
_MNT_DETACH = 2


class SlowDisk(NamedTuple):
    """A mounted file system, and the bytes that have passed its device."""

    path: Path
    meter: DiskMeter

    def used_bytes(self) -> int:
        return shutil.disk_usage(self.path).used


@contextlib.contextmanager
def slow_disk(size_bytes: float, mb_per_second: float) -> Iterator[SlowDisk]:
    """Provide a disk inside a ``with`` block, after `enter_namespaces`. A rate of 0 only counts."""
    shared_memory = mmap.mmap(-1, mmap.PAGESIZE)
    meter = DiskMeter.from_buffer(shared_memory)
    size_mib = int((size_bytes + _SPARE_BYTES) / 2**20)
    with (
        temporary_folder() as folder,
        _throttled_file(folder / "device", size_mib * 2**20, meter),
        _file_system(folder / "device", folder / "mounted"),
    ):
        # Formatting and unmounting run at full speed.
        meter.bytes_per_second = int(mb_per_second * 1e6)
        try:
            yield SlowDisk(folder / "mounted", meter)
        finally:
            meter.bytes_per_second = 0


@contextlib.contextmanager
def _throttled_file(path: Path, size_bytes: int, meter: DiskMeter) -> Iterator[None]:
    """Mount a `ThrottledFile`. It takes only as much real space as is written to it."""
    path.touch()
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(tempfile.TemporaryFile())
        store.truncate(size_bytes)

        # Only the server keeps the descriptor. If it dies, requests then fail instead of hanging.
        with open(DISKS_NEED.device, "r+b", buffering=0) as fuse:  # noqa: PTH123 - a device
            options = f"fd={fuse.fileno()},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
            call_libc("mount", b"fedcore-bench", os.fsencode(path), b"fuse", 0, options.encode())
            stack.callback(call_libc, "umount2", os.fsencode(path), _MNT_DETACH)
            server = ThrottledFile(fuse.fileno(), store.fileno(), meter)
            stack.enter_context(running_device(server.serve))
        yield


@contextlib.contextmanager
def _file_system(image: Path, mount_point: Path) -> Iterator[None]:
    """Format a file, and mount it through a loop device."""
    mount_point.mkdir()
    loop_device = run("losetup", "--find", "--show", "--direct-io=on", image)
    try:
        # The inode tables are written now, and not in the background during the measurement.
        extended = "nodiscard,lazy_itable_init=0,lazy_journal_init=1"
        run("mkfs.ext4", "-q", "-m0", "-T", "largefile", "-E", extended, loop_device)
        run("mount", "-o", "noatime", loop_device, mount_point)
    finally:
        # The kernel frees a mounted device once it is unmounted, even if the benchmark is killed.
        run("losetup", "--detach", loop_device)
    try:
        yield
    finally:
        # Lazily, because a killed process may still have a file open.
        call_libc("umount2", os.fsencode(mount_point), _MNT_DETACH)
