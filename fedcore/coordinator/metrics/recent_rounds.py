"""What has happened in the last few rounds.

A window in time cannot serve for that: fifteen minutes hold hundreds of short rounds, and no long
one.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from statistics import median

from fedcore.protocol.events import Event, RoundClosed, RoundOpened, UpdateReceived
from fedcore.protocol.reasons import Outcome, Result

_KEPT_ROUNDS = 5


@dataclass(slots=True)
class RoundRecord:
    """A round's duration, and the updates that arrived since the round before it had closed."""

    seconds: float = 0.0
    results: Counter[Result] = field(default_factory=Counter)
    rejections: Counter[str] = field(default_factory=Counter)
    """Rejected updates by reason."""


class RecentRounds:
    """The last five closed rounds and the current one, according to the events of a run."""

    def __init__(self) -> None:
        self.closed: deque[RoundRecord] = deque(maxlen=_KEPT_ROUNDS)
        self.seconds_before_restart = 0.0
        """For how long the current round was open under earlier coordinators."""
        self._current = RoundRecord()
        self._open_number: int | None = None
        self._opened_at = 0.0
        """The run's active seconds at the latest opening."""

    def feed(self, event: Event, active_seconds: float) -> None:
        """Take the next event, with `fedcore.runs.state.RunState.active_seconds` at its time."""
        match event:
            case RoundOpened():
                self._open(event.round, active_seconds)
            case UpdateReceived():
                self._current.results[event.result] += 1
                if event.result is Result.REJECTED:
                    self._current.rejections[event.reason] += 1
            case RoundClosed():
                self._close(event)

    def _open(self, number: int, active_seconds: float) -> None:
        is_opened_again = number == self._open_number
        if is_opened_again:
            # A continuation of the run counts its active seconds from 0 again.
            self.seconds_before_restart += max(active_seconds - self._opened_at, 0.0)
        else:
            self.seconds_before_restart = 0.0
        self._open_number = number
        self._opened_at = active_seconds

    def _close(self, event: RoundClosed) -> None:
        if event.outcome is not Outcome.ABORTED:
            self._current.seconds = self.seconds_before_restart + event.duration_s
            self.closed.append(self._current)
        self._current = RoundRecord()
        self._open_number = None
        self.seconds_before_restart = 0.0

    @property
    def usual_seconds(self) -> float | None:
        """The median duration of the closed rounds; None before the first."""
        return median(record.seconds for record in self.closed) if self.closed else None

    @property
    def stale_share(self) -> float | None:
        """The share of late updates during the closed rounds; None without updates."""
        updates = sum(record.results.total() for record in self.closed)
        stale = sum(record.results[Result.STALE] for record in self.closed)
        return stale / updates if updates else None

    @property
    def rejected(self) -> Counter[str]:
        """The updates that were rejected during the last closed round or since, by reason."""
        if not self.closed:
            return self._current.rejections
        return self.closed[-1].rejections + self._current.rejections
