"""Exclusive file locks, which are released when the process exits, even after a crash."""

from __future__ import annotations

import fcntl
import os
import time
from threading import Event
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath

if TYPE_CHECKING:
    from pathlib import Path

_LOOK_SECONDS = 0.05
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


def lock_file(
    path: Path | GuardedPath, seconds: float = 0.0, stopping: Event | None = None
) -> int | None:
    """Lock a file, creating it if necessary, and return the descriptor that holds the lock.

    Return None if another process still holds it after ``seconds``, or when ``stopping`` is set.
    """
    deadline, stopping = time.monotonic() + seconds, stopping or Event()
    while True:
        descriptor = (
            path.open_descriptor(_FLAGS)
            if isinstance(path, GuardedPath)
            else os.open(path, _FLAGS, 0o600)
        )
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
        else:
            return descriptor
        if time.monotonic() >= deadline or stopping.wait(_LOOK_SECONDS):
            return None
