"""Record the progress of a long round, so that the views can show it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.feature import Feature
from fedcore.engine.outlook import round_outlook
from fedcore.protocol.events import RoundProgressed

if TYPE_CHECKING:
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState

_MIN_INTERVAL_SECONDS = RoundProgressed.min_interval_seconds
_MAX_INTERVAL_SECONDS = 60.0
_SHARE_OF_AGE = 0.05
"""Between those limits, the interval is this share of the time that the round has been open."""


class ProgressEvents(Feature):
    """Records ``round_progressed``, less often as a round gets older."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._next_at = 0.0

    def on_open(self, current: Round) -> None:
        """Leave a short round without an event."""
        self._next_at = current.opened_at + _MIN_INTERVAL_SECONDS

    def on_progress(self, current: Round, now: float) -> None:
        """Record the round's outlook, if that is due."""
        if now < self._next_at:
            return
        outlook = round_outlook(self.state, now)
        assert outlook is not None  # progress is noted only while a round collects updates
        interval = _SHARE_OF_AGE * outlook.open_s
        self._next_at = now + min(max(interval, _MIN_INTERVAL_SECONDS), _MAX_INTERVAL_SECONDS)
        self.state.record(RoundProgressed.of(current.number, outlook))
