"""How long a round usually takes, without the time that failures have cost."""

from __future__ import annotations

from statistics import median_high
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_RECENT_ROUNDS = 5
_MAX_EXTRAPOLATION = 100
"""A training has fixed costs too, so that of a small worker says little about a far larger one."""


class RoundLength:
    """Measures the closed rounds. Until there is one, it estimates from the progress so far."""

    def __init__(self, recent_seconds: Iterable[float] = ()) -> None:
        self.recent_seconds = list(recent_seconds)
        """The lengths of the latest rounds."""
        self.is_disturbed = False
        """Whether a failure may have made the current round longer."""
        self._trained_seconds: dict[int, float] = {}
        """By index: the training time behind each update of the current round."""
        self._expected_seconds: dict[int, float] = {}
        """By index: how long the first round's training will take, at the rate of its progress."""
        self._longest_busy_seconds = 0.0

    def note_progress(self, index: int, busy_seconds: float, expected: float | None) -> None:
        """Note for how long a worker has been training, and how long it may need in all."""
        self._longest_busy_seconds = max(self._longest_busy_seconds, busy_seconds)
        if expected is not None:
            self._expected_seconds[index] = expected

    def note_update(self, index: int, trained_seconds: float) -> None:
        """Note the training time that a worker has reported with its update."""
        self._trained_seconds[index] = trained_seconds

    def close_round(self, seconds: float) -> None:
        """Add a round that was open for this long."""
        # After a failure, the longest training stands in for the round.
        if self.is_disturbed:
            seconds = max(self._trained_seconds.values(), default=0.0)
        if seconds > 0:
            self.recent_seconds = [*self.recent_seconds, seconds][-_RECENT_ROUNDS:]
        self.is_disturbed = False
        self._trained_seconds = {}

    def usual_seconds(self, samples: Mapping[int, int]) -> float:
        """Return the length of a round. The workers' work is in proportion to ``samples``."""
        if self.recent_seconds:
            return median_high(self.recent_seconds)

        # The first round will last as long as its longest training.
        known = self._expected_seconds | self._trained_seconds
        estimates = [self._longest_busy_seconds, *known.values()]
        # Of a worker that has reported no progress, assume the speed of the largest one that has.
        measured = known.keys() & samples.keys()
        if measured:
            largest = max(measured, key=samples.__getitem__)
            for index in samples.keys() - measured:
                ratio = samples[index] / samples[largest]
                estimates.append(known[largest] * min(ratio, _MAX_EXTRAPOLATION))
        return max(estimates)
