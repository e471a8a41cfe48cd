"""Long polls: calls that the engine holds until it has news for the worker, or they time out."""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class PollKind(IntEnum):
    """The two calls that may wait. A session has at most one of each."""

    ORDER = 0
    HEARTBEAT = 1


@dataclass(frozen=True, slots=True)
class HeldCall:
    """A call that times out at ``until``.

    ``round`` is the round of a heartbeat. For ``with_answer``, see `RequestOrder`.
    """

    ticket: int
    until: float
    round: int = 0
    with_answer: bool = False


class _Expiry(NamedTuple):
    until: float
    ticket: int
    session: str
    kind: PollKind


@dataclass(slots=True)
class Polls:
    """The held calls, by session and kind."""

    _calls: dict[tuple[str, PollKind], HeldCall] = field(default_factory=dict)
    _expiries: list[_Expiry] = field(default_factory=list)
    """A heap. The entry of an answered call stays in it until it reaches the top."""

    def hold(self, session: str, kind: PollKind, call: HeldCall) -> HeldCall | None:
        """Hold a call, and return the one that it replaces, which the caller must answer now."""
        replaced = self.get(session, kind)
        self._calls[session, kind] = call
        heapq.heappush(self._expiries, _Expiry(call.until, call.ticket, session, kind))
        return replaced

    def take(self, session: str, kind: PollKind) -> HeldCall | None:
        """Remove a call and return it."""
        return self._calls.pop((session, kind), None)

    def get(self, session: str, kind: PollKind) -> HeldCall | None:
        """Return a call without removing it."""
        return self._calls.get((session, kind))

    def waiting(self, kind: PollKind) -> list[tuple[str, HeldCall]]:
        """Return all calls of this kind with their sessions."""
        return [
            (session, call)
            for (session, call_kind), call in self._calls.items()
            if call_kind is kind
        ]

    def next_expiry(self) -> float | None:
        """Return when the next call times out; None if no call is held."""
        while self._expiries:
            expiry = self._expiries[0]
            call = self.get(expiry.session, expiry.kind)
            if call is not None and call.ticket == expiry.ticket:
                return expiry.until
            heapq.heappop(self._expiries)  # this call has been answered
        return None

    def take_expired(self, now: float) -> list[tuple[str, PollKind, HeldCall]]:
        """Remove and return the calls that have timed out, each with its session and kind."""
        expired = []
        while (until := self.next_expiry()) is not None and until <= now:
            expiry = heapq.heappop(self._expiries)
            call = self._calls.pop((expiry.session, expiry.kind))
            expired.append((expiry.session, expiry.kind, call))
        return expired
