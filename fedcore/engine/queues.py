"""The sites whose training waits in the queue of a cluster.

Their time limits begin only when they leave the queue, and they are waited for as long as a job
waits for its quorum.
"""

from __future__ import annotations

import math


class Queues:
    """Follows the queued workers by index. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._queued: set[int] = set()
        self._ends: dict[int, float] = {}

    def note(self, index: int, now: float, longest_seconds: float, *, is_queued: bool) -> bool:
        """Note what a worker's site says. Return whether that has changed.

        ``longest_seconds`` is how long it is waited for; 0 for no limit.
        """
        if is_queued == (index in self._queued):
            return False
        if is_queued:
            self._queued.add(index)
            self._ends[index] = now + (longest_seconds or math.inf)
        else:
            self._queued.remove(index)
            self._ends[index] = now
        return True

    def is_queued(self, index: int) -> bool:
        """Return whether a worker is in a queue, however long that has lasted."""
        return index in self._queued

    def is_awaited(self, index: int, now: float) -> bool:
        """Return whether a worker is in a queue, and is still waited for."""
        return self.is_queued(index) and now < self._ends[index]

    def limit_of(self, index: int, began_at: float, seconds: float) -> float:
        """Return until when a worker is waited for, if it has so many seconds from ``began_at``."""
        if self.is_queued(index):
            return self._ends[index]
        left_at = self._ends.get(index, -math.inf)
        return max(began_at, left_at) + seconds
