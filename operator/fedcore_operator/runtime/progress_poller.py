"""Polls coordinators for their progress, in the background.

A reconcile does not wait for a poll; the response triggers the next reconcile.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from enum import StrEnum
from typing import TYPE_CHECKING

import aiohttp

from fedcore._util.process.addresses import host_port
from fedcore.protocol.progress_response import Progress
from fedcore_operator.api.names import METRICS_PORT
from fedcore_operator.controller.observation import ProgressPoll

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_operator.runtime.cache import JobKey
    from fedcore_operator.runtime.work_queue import WorkQueue

_MAX_CONCURRENT = 32
_TIMEOUT = aiohttp.ClientTimeout(total=3)
_MAX_BYTES = 64 * 1024


class ProgressPoller:
    """Polls each coordinator at most once per interval, but at once after an event of its pod.

    Parameters
    ----------
    interval : float
        Seconds between two polls of a coordinator.
    on_poll : callable
        Called after each poll with ``ok`` or a `PollFailure`.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        queue: WorkQueue,
        interval: float,
        clock: Callable[[], float],
        on_poll: Callable[[str], None],
    ) -> None:
        self._session = session
        self._queue = queue
        self._interval = interval
        self._clock = clock
        self._on_poll = on_poll
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)
        self._polled: dict[JobKey, tuple[float, str]] = {}
        """Time and address of the last poll of each job."""
        self._answers: dict[JobKey, ProgressPoll] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def last(self, key: JobKey) -> ProgressPoll | None:
        """Return the last successful poll."""
        return self._answers.get(key)

    def poll(self, key: JobKey, address: str) -> None:
        """Start a poll of the coordinator at an IP address, if one is due."""
        now = self._clock()
        last_time, last_address = self._polled.get(key, (now - self._interval, ""))
        # Half a second of tolerance: a reconcile that comes for the poll slightly early must not
        # put it off until the next one.
        if address == last_address and now < last_time + self._interval - 0.5:
            return
        self._polled[key] = now, address
        task = asyncio.create_task(self._poll(key, address))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def expedite(self, key: JobKey) -> None:
        """Make the next poll due at once, because the coordinator's pod has changed."""
        if key in self._polled:
            self._polled[key] = float("-inf"), ""

    def forget(self, key: JobKey) -> None:
        """Remove a job that no longer exists."""
        self._polled.pop(key, None)
        self._answers.pop(key, None)

    async def close(self) -> None:
        """Cancel the polls in progress, so that the session can be closed."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _poll(self, key: JobKey, address: str) -> None:
        async with self._slots:
            answer = await fetch_progress(self._session, address)
        if isinstance(answer, PollFailure):
            self._on_poll(str(answer))
            return
        self._on_poll("ok")
        if key in self._polled:  # the job may have been deleted meanwhile
            self._answers[key] = ProgressPoll(answer, datetime.now(UTC).replace(microsecond=0))
            self._queue.add(key)


class PollFailure(StrEnum):
    """Why a poll failed."""

    TIMEOUT = "timeout"
    REFUSED = "refused"
    """No connection, or a response other than 200."""
    INVALID = "invalid"
    """The response is too large or is not a progress report."""


async def fetch_progress(
    session: aiohttp.ClientSession, address: str, port: int = METRICS_PORT
) -> Progress | PollFailure:
    """Return the progress of the coordinator at an IP address.

    Its image may be the user's, so time and size are limited.
    """
    try:
        url = f"http://{host_port(address, port)}/progress"
        async with session.get(url, timeout=_TIMEOUT, allow_redirects=False) as response:
            if response.status != 200:
                return PollFailure.REFUSED
            body = bytearray()
            async for chunk in response.content.iter_chunked(16 * 1024):
                body += chunk
                if len(body) > _MAX_BYTES:
                    return PollFailure.INVALID
        return Progress.model_validate_json(bytes(body))
    except TimeoutError:
        return PollFailure.TIMEOUT
    except ValueError:  # pydantic's ValidationError is one
        return PollFailure.INVALID
    except (aiohttp.ClientError, OSError):
        return PollFailure.REFUSED
