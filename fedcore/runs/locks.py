"""The locks of a run directory, and the process that holds them.

A directory has one writer at a time. Locks are released when their process exits, even after a
crash.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.lock import lock_file

if TYPE_CHECKING:
    from pathlib import Path


COORDINATOR_LOCK = ".lock"
RUNNER_LOCK = "runner.lock"


class RunDirectoryLockedError(Exception):
    """Another process is using this run directory."""


def lock_run_dir(run_dir: Path, name: str = COORDINATOR_LOCK) -> int:
    """Lock a run directory for this process. Return the descriptor that holds the lock.

    Raises
    ------
    RunDirectoryLockedError
        Another process has locked it.
    """
    descriptor = lock_file(run_dir / name)
    if descriptor is None:
        raise RunDirectoryLockedError(f"{run_dir} is locked: another run is using it")
    return descriptor


def name_process(run_dir: Path, lock: str = COORDINATOR_LOCK) -> None:
    """Write the PID of this process, which runs the job, into a lock file that it holds.

    `find_process` reads it.
    """
    (run_dir / lock).write_text(str(os.getpid()), "ascii")


def find_process(run_dir: Path) -> int | None:
    """Return the ID of the process that runs a job in this directory, or None if the run has ended.

    That process is ``fedcore run`` or a standalone coordinator. The lock is not probed, because
    that could disturb a starting run.
    """
    import psutil  # coordinators and workers do not need it

    for name in (RUNNER_LOCK, COORDINATOR_LOCK):
        lock = run_dir / name
        with suppress(OSError, ValueError, psutil.Error):
            pid = int(lock.read_text("ascii"))
            # The ID may have been reused, so it counts only if that process has the lock open.
            for file in psutil.Process(pid).open_files():
                with suppress(OSError):
                    if lock.samefile(file.path):
                        return pid
    return None
