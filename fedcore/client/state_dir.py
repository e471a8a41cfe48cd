"""The folder in which a task keeps its state (`fedcore.tasks.Context.state_dir`).

Each worker has its own folder below ``--state-dir``, and locks it. The lock is needed because a
restarted worker may come up before its predecessor has exited, even on the same volume of a
cluster.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from fedcore._util.files.lock import lock_file
from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus
from fedcore.client.formats.migration import check_state_format
from fedcore.protocol.auth.tokens import new_key, read_or_create_seed
from fedcore.tasks.context import temporary_state_dir
from fedcore.tasks.seeds import SeedSecret

if TYPE_CHECKING:
    from pathlib import Path
    from threading import Event

    from fedcore.client.options import WorkerOptions


_LOCK_SECONDS = 60.0
"""How long to wait for the predecessor's lock. That process was replaced when this one registered,
and exits once its task returns."""


def open_state_dir(options: WorkerOptions, stopping: Event) -> Path:
    """Create this worker's folder, and lock it until the process exits.

    Without ``--state-dir``, use a temporary folder.

    Raises
    ------
    WorkerExitError
        The folder cannot be used, another process does not release it, or the worker was asked to
        stop meanwhile.
    """
    # With `temporary_state`, the watchdog has set `state_dir` to a temporary folder.
    if options.state_dir is None or options.temporary_state:
        log_event(
            "state_not_kept",
            message=(
                "without --state-dir, what the task keeps in state_dir is lost when this process "
                "ends"
            ),
        )
    if options.state_dir is None:
        return temporary_state_dir()
    path = options.state_dir.absolute() / options.display_name
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.chmod(0o700)
        # This waits for the lock, and gives None after the timeout or if the worker is stopping.
        # The descriptor is never closed, so the lock lasts as long as the process.
        lock = lock_file(path.with_name(f".{path.name}.lock"), _LOCK_SECONDS, stopping)
    except OSError as error:
        message = f"--state-dir: cannot use {path}: {error.strerror}"
        raise WorkerExitError.invalid(message) from error
    if lock is None and stopping.is_set():
        raise WorkerExitError(ASKED_TO_STOP)
    if lock is None:
        message = (
            f"--state-dir: another process is using {path}; stop it, or choose another directory"
        )
        raise WorkerExitError(ExitStatus(ExitReason.CRASHED, message))
    return path


def seed_file(options: WorkerOptions) -> Path | None:
    """Return the file with the secret of this worker's seeds; None without ``--state-dir``."""
    # All clients of a simulation share this secret; their seeds differ by their indexes.
    return None if options.state_dir is None else options.state_dir.absolute() / ".seed"


def seed_secret(options: WorkerOptions, *, private: bool = False) -> SeedSecret:
    """Return the source of this worker's secret seeds.

    Sites and private workers always use it, so the organizer cannot predict them.

    Raises
    ------
    WorkerExitError
        The state directory cannot be used.
    """

    @cache
    def read() -> str:
        path = seed_file(options)
        if path is None:
            return _secret_of_process()
        check_state_format(path.parent)  # the secret may be needed before the job is known
        try:
            return read_or_create_seed(path)
        except ValueError as error:
            raise WorkerExitError.invalid(f"--state-dir: cannot use {error}") from error

    always = bool(private or options.site or options.policy or options.privacy_ledger)
    if always:
        read()  # now, so that an error is not blamed on the task
    return SeedSecret(read, always)


@cache
def _secret_of_process() -> str:
    """Return the same secret throughout the process, so that a new task splits its data alike."""
    return new_key()
