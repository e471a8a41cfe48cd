"""Tell a task that is at work without reporting progress from one that is blocked."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

INTERVAL_SECONDS = 10.0
_MIN_CPU_SHARE = 0.05
"""Of one core. A worker's heartbeats and polling take far less."""


class _Usage(NamedTuple):
    cpu_seconds: float
    """Of the worker and its descendants."""
    written_bytes: int
    """Of its descendants, such as a script. The worker itself also writes while its task hangs."""


class BusyCheck:
    """Measures whether a worker's processes compute or print."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._latest: _Usage | None = None
        self._silence_at_latest = 0.0

    def has_been_busy(self, silence: float) -> bool:
        """Return whether an interval has just ended in which the processes were at work.

        Call it regularly, with the seconds since the task's last progress.
        """
        # Nothing is measured as long as the task reports progress.
        if silence < self._silence_at_latest:
            self._latest = None
            self._silence_at_latest = 0.0
        elapsed = silence - self._silence_at_latest
        if elapsed < INTERVAL_SECONDS:
            return False

        previous = self._latest
        self._latest = _measure(self._pid)
        self._silence_at_latest = silence
        if previous is None:
            return False
        cpu_share = (self._latest.cpu_seconds - previous.cpu_seconds) / elapsed
        return cpu_share > _MIN_CPU_SHARE or self._latest.written_bytes > previous.written_bytes


def _measure(pid: int) -> _Usage:
    import psutil  # most workers never need it

    processes = []
    with suppress(psutil.Error):
        worker = psutil.Process(pid)
        processes = [worker, *worker.children(recursive=True)]
    cpu_seconds = 0.0
    written_bytes = 0
    for process in processes:
        with suppress(psutil.Error):  # it may have ended
            times = process.cpu_times()
            cpu_seconds += times.user + times.system + times.children_user + times.children_system
            if process.pid != pid and hasattr(process, "io_counters"):  # macOS has none
                written_bytes += process.io_counters().write_chars
    return _Usage(cpu_seconds, written_bytes)
