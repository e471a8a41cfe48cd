"""Measure what a child uses, because bubblewrap limits no resources.

``RLIMIT_AS`` would not serve: CUDA and memory maps reserve far more than they use.
"""

from __future__ import annotations

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore_studies.sandbox.settings import SandboxSettings

MAX_THREADS = 4096
"""In all processes of a child together."""
_MIN_FILE_BYTES = 4096
"""What an empty file counts as, because a disk can also run out of files."""


class ResourceLimits:
    """The limits of one child, which may write to ``folders``."""

    def __init__(self, settings: SandboxSettings, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._disk_gigabytes = settings.disk_gigabytes
        self.memory_bytes = int(0.75 * psutil.virtual_memory().total)
        if settings.memory_gigabytes is not None:
            self.memory_bytes = int(settings.memory_gigabytes * 1e9)

    def check_memory(self, processes: Sequence[psutil.Process]) -> str:
        """Return how the processes exceed the limits on threads and memory, or an empty string."""
        threads = 0
        resident_bytes = {}
        for process in processes:
            with suppress(psutil.Error):  # it has ended
                threads += process.num_threads()
                resident_bytes[process] = process.memory_info().rss
        if threads > MAX_THREADS:
            return f"it has more than {MAX_THREADS} processes and threads"
        if sum(resident_bytes.values()) <= self.memory_bytes:
            return ""

        # Forked processes share most of their pages. Only Linux can count each page once, slowly.
        for process in resident_bytes:
            with suppress(psutil.Error, AttributeError):
                resident_bytes[process] = process.memory_full_info().pss
        if sum(resident_bytes.values()) <= self.memory_bytes:
            return ""
        return f"it uses more than {self.memory_bytes / 1e9:.3g} GB (sandbox.memoryGigabytes)"

    def check_disk(self, processes: Sequence[psutil.Process]) -> str:
        """Return how the child's files exceed the limit, or an empty string."""
        try:
            files = [*self._list_files(), *_list_deleted_files(processes)]
            free_bytes = shutil.disk_usage(self._folders[0]).free
        except (OSError, RecursionError):
            return f"its files cannot be measured; delete them in {self._folders[0]}"
        sizes = {(file.st_dev, file.st_ino): 512 * file.st_blocks for file in files}
        used_bytes = sum(max(size, _MIN_FILE_BYTES) for size in sizes.values())
        limit = (free_bytes + used_bytes) / 2
        if self._disk_gigabytes is not None:
            limit = self._disk_gigabytes * 1e9
        if used_bytes <= limit:
            return ""
        return f"its files take more than {limit / 1e9:.3g} GB (sandbox.diskGigabytes)"

    def _list_files(self) -> Iterator[os.stat_result]:
        for folder in self._folders:
            # `fwalk` follows no link, even if the child swaps one in meanwhile.
            for _, subfolders, files, descriptor in os.fwalk(folder):
                for name in subfolders + files:
                    with suppress(FileNotFoundError):
                        status = os.lstat(name, dir_fd=descriptor)
                        # The walk would skip such a folder, whatever it holds.
                        if stat.S_ISDIR(status.st_mode) and not status.st_mode & stat.S_IRUSR:
                            raise PermissionError(name)
                        yield status


def _list_deleted_files(processes: Sequence[psutil.Process]) -> Iterator[os.stat_result]:
    """Yield the files that have no name any more, but take space because they are open."""
    for process in processes:
        with suppress(OSError):  # it has ended, or has just closed the file
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                status = link.stat()
                if stat.S_ISREG(status.st_mode) and not status.st_nlink:
                    yield status
