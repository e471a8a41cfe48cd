"""Limits how many objects all jobs together create per second.

The API server has other clients, and etcd writes every object.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class RateLimiter:
    """Lets callers pass at even intervals, first come, first served.

    Unused time is not saved up for a burst.
    """

    def __init__(self, per_second: float, clock: Callable[[], float]) -> None:
        self._interval = 1.0 / per_second
        self._clock = clock
        self._next = float("-inf")
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        """Wait until the caller may pass."""
        # One caller at a time takes its slot: if all did at once, those delayed by a busy event
        # loop would follow in a burst.
        async with self._lock:
            now = self._clock()
            slot = max(now, self._next)
            self._next = slot + self._interval
            await asyncio.sleep(slot - now)
