"""Create a run directory, or open an existing one, for a job on this machine."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import write_atomically
from fedcore.protocol.format_number import StoredFormatError
from fedcore.protocol.run_files import (
    EVENTS,
    JOB,
    LOGS,
)
from fedcore.runs.continuation import RunMismatchError, check_same_run, reopen_run
from fedcore.runs.event_reader import read_events, read_run_id
from fedcore.runs.formats.migration import check_format
from fedcore.runs.locks import (
    COORDINATOR_LOCK,
    RUNNER_LOCK,
    RunDirectoryLockedError,
    lock_run_dir,
    name_process,
)
from fedcore.runs.state import RunState
from fedcore.runs.stored_job import store_job

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from fedcore.spec import FederatedJob


_PRIVATE = ".local"
_PREDECESSOR_SECONDS = 3.0


class RunDirectoryError(Exception):
    """The run directory cannot be used."""


@dataclass(frozen=True, slots=True)
class RunDirectory:
    """A locked run directory."""

    path: Path
    lock: int
    attempts: Mapping[str, int]
    """Highest attempt of each process before the run was resumed."""

    @property
    def private(self) -> Path:
        """Directory for credentials and termination messages, readable only by this user."""
        return self.path / _PRIVATE

    @property
    def logs(self) -> Path:
        """Directory for the logs of the processes."""
        return self.path / LOGS

    def close(self) -> None:
        """Remove private files and release the lock."""
        shutil.rmtree(self.private, ignore_errors=True)
        os.close(self.lock)


def open_run_directory(
    job: FederatedJob,
    requested: Path | None,
    base: Path,
    restore: Callable[[Path], None] = lambda _path: None,
) -> RunDirectory:
    """Lock the run directory ``requested``, or a new one in ``base``, and prepare it for the job.

    ``restore`` is called with the locked directory, and may replace its content before that is
    checked against the job.

    Raises
    ------
    RunDirectoryError
        The directory is in use, contains other files or another run, or cannot be written.
    """
    path = requested or new_run_dir(base, job.metadata.name, datetime.now(UTC))
    path = path.absolute()
    try:
        with ExitStack() as on_failure:
            check_format(path)  # before a lock file is created
            lock = _create_and_lock(path)
            on_failure.callback(os.close, lock)
            _wait_for_orphaned_coordinator(path)
            restore(path)
            check_same_run(job, path)
            reopen_run(path)
            _create_folders(path)
            attempts = _read_attempts(path)
            store_job(path, job, read_run_id(path))
            name_process(path, RUNNER_LOCK)  # writes this process's ID into the lock file
            # All steps have succeeded, so cancel the cleanup and keep the lock.
            on_failure.pop_all()
    except (RunDirectoryLockedError, RunMismatchError, StoredFormatError) as error:
        raise RunDirectoryError(str(error)) from None
    except OSError as error:
        raise RunDirectoryError(
            f"{path} cannot be a run directory: {error.strerror or error}"
        ) from error
    return RunDirectory(path, lock, attempts)


def new_run_dir(base: Path, job_name: str, now: datetime) -> Path:
    """Create ``<base>/<UTC yyyymmdd-hhmmss>-<job>``, with a number appended if that exists."""
    stem = f"{now.astimezone(UTC):%Y%m%d-%H%M%S}-{job_name}"
    base.mkdir(parents=True, exist_ok=True)
    path = base / stem
    number = 1
    while True:
        try:
            path.mkdir(mode=0o700)
        except FileExistsError:
            number += 1
            path = base / f"{stem}-{number}"
        else:
            return path


def _create_and_lock(path: Path) -> int:
    """Create the directory if necessary, and return the descriptor of the runner's lock."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    names = {entry.name for entry in path.iterdir()}
    if names and names.isdisjoint({JOB, EVENTS, RUNNER_LOCK}):
        raise RunDirectoryError(
            f"{path} is not empty and is not a run directory; choose another directory"
        )
    return lock_run_dir(path, RUNNER_LOCK)


def _wait_for_orphaned_coordinator(path: Path) -> None:
    """Wait for the coordinator of a killed runner to exit.

    If it keeps running, it belongs to another run.
    """
    if not (path / EVENTS).exists():
        return
    descriptor = lock_file(path / COORDINATOR_LOCK, _PREDECESSOR_SECONDS)
    if descriptor is None:
        raise RunDirectoryError(f"{path} is locked: a coordinator is using it")
    os.close(descriptor)


def _create_folders(path: Path) -> None:
    (path / LOGS).mkdir(exist_ok=True)
    # A runner that was killed has left its credentials behind.
    shutil.rmtree(path / _PRIVATE, ignore_errors=True)
    (path / _PRIVATE).mkdir(mode=0o700)


def _read_attempts(path: Path) -> dict[str, int]:
    """Return the highest attempt of each process so far; nothing for a new run."""
    state = RunState.of(read_events(path / EVENTS))
    if state.last is None:
        return {}
    return {"coordinator": state.last.resume + 1, **state.attempts}


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Replace a JSON file atomically."""
    write_atomically(path, json.dumps(value, indent=1, ensure_ascii=False, allow_nan=False) + "\n")
