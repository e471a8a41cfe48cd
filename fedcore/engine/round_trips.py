"""Measure round trips.

A round trip lasts from sending a training order until the worker delivers its update or abandons
the work.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker


class RoundTripTimer:
    """Tracks when each worker was sent its last two training orders, and if it has answered."""

    def __init__(self) -> None:
        self._sent_at: dict[int, dict[int, float]] = {}
        """Send times, by worker index and then by round."""
        self._last_answered: dict[int, int] = {}
        self._superseded: dict[str, int] = {}
        """The round of the order that each session was told to abandon. An entry lasts until the
        worker asks for its next order."""

    def start(self, worker: Worker, round_number: int, now: float) -> None:
        """Record that an order was sent."""
        earlier = self._sent_at.get(worker.index, {})
        recent = {number: time for number, time in earlier.items() if number >= round_number - 1}
        recent[round_number] = now
        self._sent_at[worker.index] = recent

    def complete(self, worker: Worker, round_number: int, now: float) -> float | None:
        """Record that an order was answered, and return its round trip in seconds.

        Return None if this process did not send the order.
        """
        self._last_answered[worker.index] = round_number
        self._superseded.pop(worker.session, None)
        sent_at = self._sent_at.get(worker.index, {}).get(round_number)
        return None if sent_at is None else now - sent_at

    def supersede(self, worker: Worker, round_number: int) -> None:
        """Record that a worker is told to abandon its order.

        Only an unanswered training order counts.
        """
        last_sent = max(self._sent_at.get(worker.index, {}), default=0)
        last_answered = self._last_answered.get(worker.index, 0)
        if round_number == last_sent and last_answered < last_sent:
            self._superseded[worker.session] = round_number

    def take_superseded(self, session: str) -> int | None:
        """Return and forget the round of the order that a session was told to abandon, if any."""
        return self._superseded.pop(session, None)
