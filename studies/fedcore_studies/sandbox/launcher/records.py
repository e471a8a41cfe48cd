"""A file on the site's own disk for each allocation, through which its agent follows them.

The process that has asked for an allocation holds the lock of its file. So the agent can cancel
whatever a killed worker, a canceled trial or an earlier agent has left.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.process.log import log_event
from fedcore_studies.sandbox.launcher import slurm

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore_studies.sandbox.settings import JobLauncher

ALLOCATIONS = "allocations"
"""The folder of the records in the site's state directory, and that of the allocations' own folders
in the shared one."""
_MAX_STATE_BYTES = 200
_RETRY_SECONDS = 30.0


class AllocationRecord:
    """The record of a new allocation. Its file is named ``JOB_ID.NAME``.

    Raises OSError.
    """

    def __init__(self, launcher: JobLauncher) -> None:
        self.name = f"fedcore-{secrets.token_hex(6)}"
        self.folder = GuardedPath(launcher.shared_dir) / ALLOCATIONS / self.name
        """Has the files that pass between the worker and the node."""
        records = GuardedPath(launcher.site_dir) / ALLOCATIONS
        self._file = records / f"{launcher.job_id}.{self.name}"

        # The agent must never find the file without its lock.
        records.mkdir()
        draft = records / f".{self.name}"
        lock = lock_file(draft)
        assert lock is not None
        self._lock = lock
        draft.rename(self._file)

    def set_queued(self, reason: str) -> None:
        """Say why the allocation is waiting, or with an empty string, that it is not."""
        text = reason.encode()[:_MAX_STATE_BYTES]
        with suppress(OSError):  # the disk is full
            os.pwrite(self._lock, text, 0)
            os.ftruncate(self._lock, len(text))

    def close(self) -> None:
        """Cancel the allocation and delete its files, or else leave that to the agent."""
        if slurm.cancel(self.name):
            self.folder.discard()
            self._file.discard()
        os.close(self._lock)


class AllocationWatch:
    """What the agent of the site with this state directory knows about its allocations."""

    def __init__(self, site_dir: Path) -> None:
        self._records = GuardedPath(site_dir) / ALLOCATIONS
        self._sweeper: threading.Thread | None = None
        self._sweep_after = 0.0

    def list_queued(self) -> dict[str, str]:
        """Return why each job with a waiting allocation waits, by the job's ID."""
        queued = {}
        for file in self._list_records():
            with suppress(OSError):  # it has just been deleted
                reason = file.read_bytes(_MAX_STATE_BYTES).decode(errors="replace")
                if reason:
                    job_id, _, _ = file.name.rpartition(".")
                    queued[job_id] = reason
        return queued

    def list_jobs(self) -> set[str]:
        """Return the IDs of the jobs with an allocation that has not been canceled."""
        return {file.name.rpartition(".")[0] for file in self._list_records()}

    def sweep_soon(self, launcher: JobLauncher | None) -> None:
        """Call `sweep` on another thread, because Slurm may be slow to answer."""
        is_sweeping = self._sweeper is not None and self._sweeper.is_alive()
        if not is_sweeping and time.monotonic() >= self._sweep_after and self._list_records():
            self._sweeper = threading.Thread(target=self.sweep, args=[launcher], daemon=True)
            self._sweeper.start()

    def sweep(self, launcher: JobLauncher | None) -> None:
        """Cancel the allocations whose process has ended, and delete their files."""
        for file in self._list_records():
            if not _is_abandoned(file):
                continue
            _, _, name = file.name.rpartition(".")
            if not slurm.cancel(name):
                log_event("allocation_not_canceled", at="warning", name=name)
                self._sweep_after = time.monotonic() + _RETRY_SECONDS
                continue
            if launcher is not None:
                with suppress(OSError):  # the record's name is not one of ours
                    (GuardedPath(launcher.shared_dir) / ALLOCATIONS / name).discard()
            file.discard()

    def _list_records(self) -> list[GuardedPath]:
        try:
            names = self._records.list_files()
        except OSError:  # the site has never had a launcher
            return []
        return [self._records / name for name in names if not name.startswith(".")]


def _is_abandoned(file: GuardedPath) -> bool:
    try:
        lock = lock_file(file)
    except OSError:
        return False
    if lock is not None:
        os.close(lock)
    return lock is not None
