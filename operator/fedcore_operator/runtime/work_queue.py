"""The work queue: jobs to reconcile, each at its time and never twice at once."""

from __future__ import annotations

import asyncio
import heapq
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_operator.runtime.cache import JobKey


class WorkQueue:
    """A queue of keys with due times.

    A key added while it is being processed becomes available after `done`.

    Parameters
    ----------
    on_dequeue : callable
        Called for each key that `get` returns, with the seconds that have passed since it was due.
    """

    def __init__(self, clock: Callable[[], float], on_dequeue: Callable[[float], None]) -> None:
        self._clock = clock
        self._on_dequeue = on_dequeue
        self._due: dict[JobKey, float] = {}
        self._heap: list[tuple[float, JobKey]] = []
        """Entries of ``_due`` that are not being processed, and outdated ones: removing those at
        once would be slow for 10,000 events."""
        self._processing: set[JobKey] = set()
        self._changed = asyncio.Event()

    def add(self, key: JobKey, delay: float = 0.0) -> None:
        """Make a key due after a delay in seconds, unless it is due earlier already."""
        due = self._clock() + delay
        if due < self._due.get(key, float("inf")):
            self._due[key] = due
            self._push(key)

    async def get(self) -> JobKey:
        """Wait for the next due key and return it. The caller has to call `done` afterwards."""
        while True:
            self._changed.clear()
            # Drop outdated entries, until the first one is the next key.
            while self._heap and not self._is_valid(*self._heap[0]):
                heapq.heappop(self._heap)
            wait = None
            if self._heap:
                due, key = self._heap[0]
                now = self._clock()
                if due <= now:
                    self._on_dequeue(now - due)
                    heapq.heappop(self._heap)
                    del self._due[key]
                    self._processing.add(key)
                    return key
                wait = due - now
            # Sleep until that key is due, or until another one is added.
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), wait)

    def done(self, key: JobKey) -> None:
        """Mark a key as processed."""
        self._processing.discard(key)
        self._push(key)

    def depth(self) -> int:
        """Return how many keys are due."""
        now = self._clock()
        # Count in a copy, because a scrape calls this from another thread.
        return sum(due <= now for due in tuple(self._due.values()))

    def longest_wait(self) -> float:
        """Return the seconds since the oldest key was due.

        The result is negative if no key is due yet, and 0 if the queue is empty.
        """
        return max((self._clock() - due for due in self._due.values()), default=0.0)

    def _push(self, key: JobKey) -> None:
        if key in self._due and key not in self._processing:
            heapq.heappush(self._heap, (self._due[key], key))
            self._changed.set()

    def _is_valid(self, due: float, key: JobKey) -> bool:
        return key not in self._processing and self._due.get(key) == due
