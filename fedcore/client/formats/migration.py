"""Bring a state directory to the newest format. The first of its workers does that for all.

Each file is replaced atomically, and one that is converted already is left out. So after a kill,
the next worker goes on where the last one has stopped.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from fedcore._util.files.lock import lock_file
from fedcore._util.installation import ExtensionError
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.formats import STATE_FORMAT, format_1
from fedcore.protocol.format_number import StoredFormatError, read_format, write_format

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_LOCK_SECONDS = 300.0
"""How long to wait for the worker that migrates, which may have to copy large states."""
_STATED_FORMATS = range(3, STATE_FORMAT + 1)
_ADVICE = "Use that version, or another --state-dir. The model is with the run, not here"


def check_state_format(root: Path) -> bool:
    """Return whether ``--state-dir`` has the newest format, or raise `WorkerExitError`."""
    with _as_worker_exit():
        return read_format(root, _STATED_FORMATS, _ADVICE) == STATE_FORMAT


def migrate_state(root: Path | None, run_id: str) -> None:
    """Give ``--state-dir`` the newest format, also a new one. The caller holds no worker's lock.

    A client state that does not say which run it is from is taken to be from ``run_id``.

    Raises
    ------
    WorkerExitError
        The format is unknown, a file that has to be converted is damaged, or the directory cannot
        be used.
    """
    if root is None or check_state_format(root):
        return
    with _as_worker_exit(), ExitStack() as locks:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        locks.enter_context(_locked(root / ".format.lock"))
        if check_state_format(root):  # another worker has come first
            return

        # Check all files before the first is replaced, so that a refusal changes nothing.
        clients = [folder.parent for folder in sorted(root.glob("*/.fedcore"))]
        conversions = {client: format_1.plan_conversions(client, run_id) for client in clients}
        for client, steps in conversions.items():
            # A worker of another job may still be using its folder, with an earlier FedCore.
            worker_lock = root / f".{client.name}.lock"
            if steps and worker_lock.exists():
                locks.enter_context(_locked(worker_lock))
        for steps in conversions.values():
            for step in steps:
                step()
        write_format(root, STATE_FORMAT)


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    descriptor = lock_file(path, _LOCK_SECONDS)
    if descriptor is None:
        message = f"--state-dir: another process holds {path}; stop it, or choose another directory"
        raise WorkerExitError(ExitStatus(ExitReason.CRASHED, message))
    try:
        yield
    finally:
        os.close(descriptor)


@contextmanager
def _as_worker_exit() -> Iterator[None]:
    try:
        yield
    except (StoredFormatError, ExtensionError) as error:
        raise WorkerExitError.invalid(f"--state-dir: {error}") from error
    except OSError as error:
        message = f"--state-dir: cannot use {error.filename}: {error.strerror}"
        raise WorkerExitError.invalid(message) from error
