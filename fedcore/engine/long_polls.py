"""Long polls: calls that the engine holds open until it has news for the worker, or until they time
out.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field
from enum import IntEnum


class PollKind(IntEnum):
    """The two calls that may wait. A session has at most one of each."""

    TASK = 0
    HEARTBEAT = 1


@dataclass(frozen=True, slots=True)
class Parked:
    """A held call that times out at ``until``.

    ``round`` is the round of a heartbeat. For ``with_answer``, see `RequestTask`.
    """

    ticket: int
    until: float
    round: int = 0
    with_answer: bool = False


@dataclass(slots=True)
class Polls:
    """The held calls, by session and kind."""

    _parked: dict[tuple[str, PollKind], Parked] = field(default_factory=dict)
    _heap: list[tuple[float, int, str, PollKind]] = field(default_factory=list)

    def park(self, session: str, call: PollKind, parked: Parked) -> Parked | None:
        """Hold a call.

        If it replaces an earlier one, return that call, which the caller must answer now.
        """
        previous = self._parked.get((session, call))
        self._parked[session, call] = parked
        heapq.heappush(self._heap, (parked.until, parked.ticket, session, call))
        return previous

    def take(self, session: str, call: PollKind) -> Parked | None:
        """Remove a call and return it."""
        return self._parked.pop((session, call), None)

    def get(self, session: str, call: PollKind) -> Parked | None:
        """Return a call without removing it."""
        return self._parked.get((session, call))

    def waiting(self, call: PollKind) -> list[tuple[str, Parked]]:
        """Return all calls of this kind with their sessions."""
        return [
            (session, parked) for (session, kind), parked in self._parked.items() if kind is call
        ]

    def next_expiry(self) -> float | None:
        """Return when the next call times out; None if no call is held."""
        while self._heap and not self._current(self._heap[0]):
            heapq.heappop(self._heap)  # this call has been answered
        return self._heap[0][0] if self._heap else None

    def expired(self, now: float) -> list[tuple[str, PollKind, Parked]]:
        """Remove and return the calls that have timed out."""
        due = []
        while (at := self.next_expiry()) is not None and at <= now:
            _, _, session, call = heapq.heappop(self._heap)
            due.append((session, call, self._parked.pop((session, call))))
        return due

    def _current(self, entry: tuple[float, int, str, PollKind]) -> bool:
        _, ticket, session, call = entry
        parked = self._parked.get((session, call))
        return parked is not None and parked.ticket == ticket
