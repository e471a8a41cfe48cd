"""The file for a pod's readiness probe, which exists while the coordinator responds."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


class ReadinessFile:
    """Creates and removes the file.

    Parameters
    ----------
    path : Path or None
        None: no file.
    grace_seconds : float
        How long the file stays after the coordinator's last response.
        The default outlasts a restart of the coordinator.
    """

    def __init__(self, path: Path | None, grace_seconds: float = 60.0) -> None:
        self._path = path
        self._grace_seconds = grace_seconds
        self._refreshed_at = 0.0
        self._exists = False

    def refresh(self) -> None:
        """Create the file and restart the grace period, because the coordinator has responded."""
        self._refreshed_at = time.monotonic()
        if self._path is not None and not self._exists:
            self._path.touch()
            self._exists = True

    def expire(self) -> None:
        """Remove the file if the grace period is over."""
        if self._exists and time.monotonic() - self._refreshed_at > self._grace_seconds:
            self.remove()

    def remove(self) -> None:
        """Remove the file, even if an earlier process created it."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)
        self._exists = False
