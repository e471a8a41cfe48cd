"""The server's limits: rates, sizes, times and concurrent transfers. The defaults are sized for a thousand workers."""

from __future__ import annotations

import asyncio
import contextlib
import resource
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.coordinator.errors import HttpError
from fedcore.protocol.messages import INLINE_LIMIT_BYTES, SLOWEST_BYTES_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


RESERVED_DESCRIPTORS = 256
"""File descriptors reserved for files, the spool and the metrics port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MinimumRate:
    """Minimum average rate of a transfer, after a grace period at its start.

    It applies to the whole body and to each chunk, so that a transfer that was fast may not stall for long.
    """

    bytes_per_second: float = SLOWEST_BYTES_PER_SECOND
    grace_seconds: float = 10.0

    def deadline(self, started: float, moved: int) -> float:
        """Return the deadline for the next byte of a transfer that began at ``started`` and has moved ``moved`` bytes so far."""
        return started + self.grace_seconds + moved / self.bytes_per_second


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of one server."""

    pace: MinimumRate = MinimumRate()
    head_seconds: float = 10.0
    """Timeout for the request headers. On a new connection, it starts when the connection opens."""
    head_bytes: int = 32 * 1024
    idle_seconds: float = 300.0
    """Idle timeout between requests for authenticated clients. Other clients get ``head_seconds``."""
    early_bytes: int = 64 * 1024
    """A call's credential must appear within this many bytes."""
    anonymous_bytes: int = 32 * 2**20
    """Memory for all calls whose credential has not been seen yet."""
    rpc_bytes: int = 2**20
    """Maximum size of a call, except ``fedcore.submit`` with a valid session."""
    inline_bytes: int = INLINE_LIMIT_BYTES
    """Maximum size of a model in a call or response, before base64 encoding."""
    inline_slots: int = 2
    """Maximum number of concurrent calls that carry weights as base64, and likewise of responses. Each takes several times the model's size
    in memory.
    """
    upload_slots: int = 8
    """Concurrent uploads, each in a thread. More threads than cores gain nothing on a fast network; a waiting upload takes no memory."""
    download_slots: int = 8
    queue_seconds: float = 60.0
    """Maximum wait for a slot, after which the client is asked to retry."""
    linger_seconds: float = 2.0
    """How long to discard the rest of a refused body, so that the client can read the response."""
    linger_bytes: int = 64 * 2**20
    backlog: int = 1024
    max_connections: int | None = None
    """None: the process's limit of open files, minus a reserve."""

    @property
    def connections(self) -> int:
        """Concurrent connections."""
        if self.max_connections is not None:
            return self.max_connections
        soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        ceiling = 65_536 if soft == resource.RLIM_INFINITY else min(soft, 65_536)
        return max(ceiling - RESERVED_DESCRIPTORS, ceiling // 2)

    @property
    def max_idle_unauthenticated(self) -> int:
        """Maximum number of idle unauthenticated connections, half of the total. Beyond that, the oldest is closed."""
        return self.connections // 2

    @property
    def inline_call_bytes(self) -> int:
        """Maximum size of a ``fedcore.submit`` call. Base64 adds a third, and line breaks and the struct add a little more."""
        return self.rpc_bytes + int(1.4 * self.inline_bytes)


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
        """Waiting requests by worker, in round-robin order. While a slot is free, only workers that already hold one have to wait."""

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
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self._waiting.setdefault(worker, deque())
        if len(queue) >= _WAITING_PER_WORKER:
            raise _busy("too many requests from this worker are waiting")
        queue.append(turn)
        try:
            async with asyncio.timeout(self._queue_seconds):
                await turn
        except BaseException as error:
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
        self._free += 1
        self._holding.remove(worker)
        if worker in self._waiting:
            self._waiting[worker] = self._waiting.pop(worker)  # to the end of the queue
        while self._free:
            following = next((waiting for waiting in self._waiting if waiting not in self._holding), None)
            if following is None:
                return
            turn = self._waiting[following].popleft()
            if not self._waiting[following]:
                del self._waiting[following]
            if not turn.done():
                self._take(following)
                turn.set_result(None)

    def _forget(self, worker: str, turn: asyncio.Future[None]) -> None:
        queue = self._waiting.get(worker)
        if queue is not None and turn in queue:
            queue.remove(turn)
            if not queue:
                del self._waiting[worker]


def _busy(message: str) -> HttpError:
    return HttpError(503, message, reason="busy", headers={"Retry-After": "1"})
