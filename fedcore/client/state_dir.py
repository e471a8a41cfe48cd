"""The folder in which a task keeps its state (`fedcore.tasks.Context.state_dir`).

Each worker has its own folder below ``--state-dir``, and locks it. The lock is needed because a restarted worker may come up before its
predecessor has exited, even on the same volume of a cluster.
"""

from __future__ import annotations

import secrets
from functools import cache
from typing import TYPE_CHECKING

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.files.lock import lock_file
from fedcore.files.sync import write_atomically
from fedcore.process.log import log_event
from fedcore.tasks.task import temporary_state_dir

if TYPE_CHECKING:
    from pathlib import Path
    from threading import Event

    from fedcore.client.options import WorkerOptions


_LOCK_SECONDS = 60.0
"""How long to wait for the predecessor's lock. That process was replaced when this one registered, and exits once its task returns."""


def open_state_dir(options: WorkerOptions, stopping: Event) -> Path:
    """Create this worker's folder, and lock it until the process exits. Without ``--state-dir``, use a temporary folder.

    Raises
    ------
    WorkerExitError
        The folder cannot be used, another process does not release it, or the worker was asked to stop meanwhile.
    """
    if options.state_dir is None or options.temporary_state:
        log_event("state_not_kept", message="without --state-dir, what the task keeps in state_dir is lost when this process ends")
    if options.state_dir is None:
        return temporary_state_dir()
    path = options.state_dir.absolute() / options.display_name
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.chmod(0o700)
        if lock_file(path.with_name(f".{path.name}.lock"), _LOCK_SECONDS, stopping) is None:
            if stopping.is_set():
                raise WorkerExitError(ExitStatus(ExitReason.LEFT, "asked to stop"))
            message = f"--state-dir: another process is using {path}; stop it, or choose another directory"
            raise WorkerExitError(ExitStatus(ExitReason.CRASHED, message))
    except OSError as error:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, f"--state-dir: cannot use {path}: {error.strerror}")) from error
    return path


def read_secret(options: WorkerOptions, *, private: bool = False) -> str:
    """Return the secret that is mixed into this worker's seeds, and create it on first use.

    Only sites and private workers have one, so that the organizer cannot predict their random numbers. For others it is empty.

    Raises
    ------
    WorkerExitError
        The state directory cannot be used.
    """
    if not (private or options.site or options.policy or options.privacy_ledger):
        return ""
    if options.state_dir is None:
        return _secret_of_process()
    path = options.state_dir.absolute() / options.display_name / ".fedcore" / "seed"
    try:
        if not path.exists():
            path.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomically(path, secrets.token_hex(32), mode=0o600)
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, f"--state-dir: cannot use {path}: {error.strerror}")) from error


@cache
def _secret_of_process() -> str:
    """Return one secret for the whole process, so that a task that is created again splits its data in the same way."""
    return secrets.token_hex(32)
