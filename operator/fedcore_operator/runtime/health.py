"""Health of the operator.

``/readyz`` says whether it is ready, and ``/healthz`` whether Kubernetes has to restart it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from fedcore_operator.runtime.leader_election import LEASE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.leader_election import LeaderElector
    from fedcore_operator.runtime.work_queue import WorkQueue

_STUCK_SECONDS = 120.0


class Health:
    """Tracks whether watches, leader election and reconciles work.

    A new leader is ready when it has reconciled once every job that existed when it took the Lease.
    A failed reconcile counts too: it is repeated, and must not keep the operator from being ready
    for the other jobs.
    """

    def __init__(
        self, cache: JobCache, queue: WorkQueue, elector: LeaderElector, clock: Callable[[], float]
    ) -> None:
        self._cache = cache
        self._queue = queue
        self._elector = elector
        self._clock = clock
        self._last_reconcile = clock()
        self._remaining: set[JobKey] | None = None
        """Jobs that were not reconciled yet; None until they have been listed."""
        self._reconciled_early: set[JobKey] = set()
        """Jobs reconciled before they were listed, since watch events may be faster than the
        list."""
        self.first_pass_over = asyncio.Event()

    def leading(self) -> None:
        """Record that this process has started reconciling jobs."""
        self._last_reconcile = self._clock()

    def expect(self, keys: Iterable[JobKey]) -> None:
        """Record which jobs existed when this process became the leader."""
        self._remaining = set(keys) - self._reconciled_early
        self._reconciled_early.clear()
        self._check_first_pass()

    def reconciled(self, key: JobKey) -> None:
        """Record that a job was reconciled, successfully or not."""
        self._last_reconcile = self._clock()
        if self._remaining is None:
            self._reconciled_early.add(key)
        elif not self.first_pass_over.is_set():
            self._remaining.discard(key)
            self._check_first_pass()

    def readiness(self) -> tuple[int, str]:
        """Return HTTP status and text for ``/readyz``."""
        if self._elector.renewed_at is None:
            return 200, "follower"
        if self.first_pass_over.is_set():
            return 200, "leader"
        if self._remaining is None:
            return 503, "listing jobs"
        return 503, f"jobs not reconciled yet: {len(self._remaining)}"

    def problem(self) -> str | None:
        """Return why this process has to be restarted, or None if it is healthy."""
        missed = self._cache.overdue_events()
        if missed:
            return f"watch events that did not arrive: {missed}"
        # A follower only watches.
        if self._elector.renewed_at is None:
            return None
        if self._clock() - self._elector.renewed_at > 2 * LEASE_SECONDS:
            return "the Lease has not been renewed"
        # A long wait alone may be a backlog, and a long pause alone an empty queue.
        idle = self._clock() - self._last_reconcile
        if min(self._queue.longest_wait(), idle) > _STUCK_SECONDS:
            return f"jobs are due, but none has been reconciled for {idle:.0f} s"
        return None

    def _check_first_pass(self) -> None:
        if not self._remaining:
            self.first_pass_over.set()
