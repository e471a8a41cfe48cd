"""The coordinator's limits on calls and concurrent transfers.

The defaults are sized for a thousand workers.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.http_server.errors import HttpError
from fedcore.http_server.limits import HttpLimits
from fedcore.protocol.messages import INLINE_LIMIT_BYTES, MAX_STATISTICS_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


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
    """Concurrent uploads. More gain nothing on a fast network, and a waiting upload takes almost no
    memory."""
    download_slots: int = 8
    queue_seconds: float = 60.0
    """Maximum wait for a slot, after which the client is asked to retry."""

    @property
    def inline_call_bytes(self) -> int:
        """Maximum size of a ``fedcore.submit`` call, which may have weights or large statistics.

        Base64 adds a third, and line breaks and the struct add a little more.
        """
        return self.rpc_bytes + max(int(1.4 * self.inline_bytes), self.statistics_bytes)


_WAITING_PER_WORKER = 8


class FairSemaphore:
    """Limits concurrent transfers to one per worker, and serves workers round-robin.

    Parameters
    ----------
    count : int
        Number of slots.
    queue_seconds : float
        Maximum wait for a slot.
    """

    def __init__(self, count: int, queue_seconds: float) -> None:
        self._free = count
        self._queue_seconds = queue_seconds
        self._holding: set[str] = set()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        """Waiting requests by worker, in round-robin order. While a slot is free, only workers that
        already hold one have to wait."""

    @property
    def full(self) -> bool:
        """Whether all slots are taken."""
        return not self._free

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
        self._free -= 1
        self._holding.add(worker)

    def _give_back(self, worker: str) -> None:
        """Free a worker's slot, and grant the free slots to those who are next in turn."""
        self._free += 1
        self._holding.remove(worker)
        if worker in self._waiting:
            self._waiting[worker] = self._waiting.pop(worker)  # to the end of the queue
        while self._free:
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
