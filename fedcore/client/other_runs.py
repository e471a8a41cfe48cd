"""Keep the client states of different runs apart, in a state directory that they share.

A worker that is started by hand may get the same ``--state-dir`` for one job after the other. The
state of the previous run is then moved aside, and comes back if that run is continued.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.state import StateStore

if TYPE_CHECKING:
    from pathlib import Path

_PARTS = ("script", "state")
"""The folders with a run's client state. The snapshots come last: until they have been moved, the
next process repeats a move that a crash has interrupted."""
_MAX_OTHER_RUNS = 3
_NAME_CHARS = 16


def switch_to_run(state_dir: Path, run_id: str) -> None:
    """Move the client state of another run aside, and bring back that of this run.

    Raises
    ------
    WorkerExitError
        A folder cannot be moved.
    """
    folder = state_dir / ".fedcore"
    try:
        other_run_id = StateStore(state_dir, run_id).find_other_run()
        if other_run_id is not None:
            _set_aside(folder, other_run_id)
        _bring_back(folder, run_id)
        _delete_oldest(folder)
    except OSError as error:
        message = f"--state-dir: cannot use {error.filename}: {error.strerror}"
        raise WorkerExitError.invalid(message) from error


def _folder_of(folder: Path, run_id: str) -> Path:
    # The coordinator chooses the ID, so it must not become a path.
    return folder / "other-runs" / hashlib.sha256(run_id.encode()).hexdigest()[:_NAME_CHARS]


def _set_aside(folder: Path, run_id: str) -> None:
    target = _folder_of(folder, run_id)
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    _move_parts(folder, target)
    log_event("state_set_aside", run_id=run_id, to=str(target))


def _bring_back(folder: Path, run_id: str) -> None:
    source = _folder_of(folder, run_id)
    if not source.exists():
        return
    # Snapshots that are here already are newer, or damaged. Either way, they must not be replaced.
    if not any((folder / "state").glob("*")):
        _move_parts(source, folder)
        shutil.rmtree(source)


def _move_parts(source: Path, target: Path) -> None:
    for name in _PARTS:
        if (source / name).exists():
            shutil.rmtree(target / name, ignore_errors=True)
            (source / name).rename(target / name)


def _delete_oldest(folder: Path) -> None:
    oldest_first = sorted(folder.glob("other-runs/*"), key=os.path.getmtime)
    for run_folder in oldest_first[:-_MAX_OTHER_RUNS]:
        shutil.rmtree(run_folder)
        log_event("state_deleted", folder=str(run_folder))
