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

_POLL_SECONDS = 0.05
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


def lock_file(
    path: Path | GuardedPath, seconds: float = 0.0, stopping: Event | None = None
) -> int | None:
    """Lock a file, creating it if necessary, and return the descriptor that holds the lock.

    Return None if another process still holds it after ``seconds``, or when ``stopping`` is set.
    """
    deadline = time.monotonic() + seconds
    stopping = stopping or Event()
    while True:
        if isinstance(path, GuardedPath):
            descriptor = path.open_descriptor(_FLAGS)
        else:
            descriptor = os.open(path, _FLAGS, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
        else:
            return descriptor
        if time.monotonic() >= deadline or stopping.wait(_POLL_SECONDS):
            return None
