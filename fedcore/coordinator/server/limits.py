"""The coordinator's limits on calls and concurrent transfers.

The defaults are sized for a thousand workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.http_server.errors import HttpError
from fedcore.http_server.limits import HttpLimits
from fedcore.protocol.messages import (
    INLINE_LIMIT_BYTES,
    MAX_STATISTICS_BYTES,
    SLOWEST_BYTES_PER_SECOND,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits(HttpLimits):
    """Limits of the port for workers."""

    early_bytes: int = 64 * 1024
    """A call's credential must appear within this many bytes."""
    rpc_bytes: int = 2**20
    """Maximum size of a call, except ``fedcore.submit`` with a valid session."""
    inline_bytes: int = INLINE_LIMIT_BYTES
    """Maximum size of a model in a call or response, before base64 encoding."""
    statistics_bytes: int = MAX_STATISTICS_BYTES
    """Maximum size of the statistics in a call."""
    inline_slots: int = 2
    """Maximum number of concurrent calls that carry weights as base64, and likewise of responses.
    Each takes several times the model's size in memory.
    """
    upload_slots: int = 8
    """Concurrent uploads, unless slow links leave room for more. More gain nothing on a fast
    network, and a waiting upload takes almost no memory."""
    download_slots: int = 8
    extra_slots: int = 56
    """How many more uploads, and downloads, may run on slow links. Each takes about 1 MB."""
    queue_seconds: float = 60.0
    """Maximum wait for a slot, after which the client is asked to retry."""

    @property
    def inline_call_bytes(self) -> int:
        """Maximum size of a ``fedcore.submit`` call, which may have weights or large statistics.

        Base64 adds a third, and line breaks and the struct add a little more.
        """
        return self.rpc_bytes + max(int(1.4 * self.inline_bytes), self.statistics_bytes)


_WAITING_PER_WORKER = 8
_SAFE_BYTES_PER_SECOND = 2 * SLOWEST_BYTES_PER_SECOND
"""Transfers are added only while each would stay above this, even if all shared one link."""
_FAST_BYTES_PER_SECOND = 100e6
"""At this rate, the limit is the coordinator rather than the links."""
_BUFFERED_BYTES = 384 * 1024
"""So much of each transfer may have gone into a socket's buffer rather than over the link."""
_MIN_MEASURING_SECONDS = 0.5
_MAX_MEASURING_SECONDS = 10.0
"""After this, the rate is measured afresh, because links change."""


class FairSemaphore:
    """Limits concurrent transfers to one per worker, and serves workers round-robin.

    It measures the rate of all transfers together, and lends extra slots as far as that rate is
    enough for all. An extra slot ends with its transfer.

    Parameters
    ----------
    count : int
        Number of slots.
    queue_seconds : float
        Maximum wait for a slot.
    extra : int, default 0
        Maximum number of extra slots.
    clock : callable () -> float, default time.monotonic
    """

    def __init__(
        self,
        count: int,
        queue_seconds: float,
        extra: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._count = count
        self._max_count = count + extra
        self._clock = clock
        self._measured_since = 0.0
        self._measured_bytes = 0
        """What has certainly gone over the links since then. It is negative at first."""
        self._queue_seconds = queue_seconds
        self._holding: set[str] = set()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        """Waiting requests by worker, in round-robin order. While a slot is free, only workers that
        already hold one have to wait."""

    @property
    def _free(self) -> int:
        return max(self._count - len(self._holding), 0)

    @property
    def full(self) -> bool:
        """Whether all slots are taken."""
        return not self._free

    def note_progress(self, size_bytes: int) -> None:
        """Count bytes that a transfer has moved, and lend extra slots if the rate allows it."""
        self._measured_bytes += size_bytes
        seconds = self._clock() - self._measured_since
        if seconds < _MIN_MEASURING_SECONDS:
            return
        rate = self._measured_bytes / seconds
        if rate < _FAST_BYTES_PER_SECOND:
            self._grant(up_to=min(int(rate / _SAFE_BYTES_PER_SECOND), self._max_count))
        if seconds > _MAX_MEASURING_SECONDS:
            self._restart_measuring()

    def _restart_measuring(self) -> None:
        self._measured_since = self._clock()
        self._measured_bytes = -_BUFFERED_BYTES * len(self._holding)

    @contextlib.asynccontextmanager
    async def taken(self, worker: str) -> AsyncIterator[None]:
        """Wait for a slot and hold it.

        Raises
        ------
        HttpError
            503: none became free in time.
        """
        if not self._free or worker in self._holding:
            await self._wait(worker)
        else:
            self._take(worker)
        try:
            yield
        finally:
            self._give_back(worker)

    async def _wait(self, worker: str) -> None:
        """Queue a worker's request until `_give_back` grants it a slot, or raise `HttpError`."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self._waiting.setdefault(worker, deque())
        if len(queue) >= _WAITING_PER_WORKER:
            raise _busy("too many requests from this worker are waiting")
        queue.append(turn)
        try:
            async with asyncio.timeout(self._queue_seconds):
                await turn
        except BaseException as error:
            # The wait has timed out or was cancelled. If the slot was granted in the same moment,
            # release it; otherwise leave the queue.
            if turn.done() and not turn.cancelled():
                self._give_back(worker)
            else:
                self._forget(worker, turn)
            if isinstance(error, TimeoutError):
                raise _busy("too many transfers, try again") from None
            raise

    def _take(self, worker: str) -> None:
        if not self._holding:
            self._restart_measuring()
        self._holding.add(worker)
        self._measured_bytes -= _BUFFERED_BYTES

    def _give_back(self, worker: str) -> None:
        """Free a worker's slot, and grant the free slots to those who are next in turn."""
        self._holding.remove(worker)
        if worker in self._waiting:
            self._waiting[worker] = self._waiting.pop(worker)  # to the end of the queue
        self._grant(up_to=self._count)

    def _grant(self, up_to: int) -> None:
        """Give slots to those who are next in turn, until so many transfers run."""
        while len(self._holding) < up_to:
            next_worker = self._next_in_turn()
            if next_worker is None:
                return
            queue = self._waiting[next_worker]
            turn = queue.popleft()
            if not queue:
                del self._waiting[next_worker]
            if not turn.done():  # else its request was cancelled
                self._take(next_worker)
                turn.set_result(None)

    def _next_in_turn(self) -> str | None:
        for worker in self._waiting:
            if worker not in self._holding:
                return worker
        return None

    def _forget(self, worker: str, turn: asyncio.Future[None]) -> None:
        queue = self._waiting.get(worker)
        if queue is not None and turn in queue:
            queue.remove(turn)
            if not queue:
                del self._waiting[worker]


def _busy(message: str) -> HttpError:
    return HttpError(503, message, reason="busy", headers={"Retry-After": "1"})
