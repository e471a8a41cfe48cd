"""The policy ``balanced``: how much of a round's work each worker does.

Two rules keep a round about as short as its median worker needs. `plan_round` gives less work to
the workers that were slow in earlier rounds. `training_limit` stops those that turn out to be slow
in this one. Either way the update counts, and its weight makes up for the missing work
(`fedcore.protocol.weighting`).

Both rules compare training times only, so a slow link or a long evaluation costs a worker no work.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median_low
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


TOLERANCE = 1.15
"""A worker keeps all its work if that makes the round longer by no more than this factor."""
_SMOOTHING = 0.5
"""Weight of the newest value in the moving averages."""
_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True)
class Pace:
    """The measured speed of one worker. It is saved with the job's state."""

    train_seconds: float
    """Training time for the full work of a round, above 0."""
    other_seconds: float = 0.0
    """The rest of a round trip: transfers and evaluation."""
    whole_epochs: bool = False
    """Whether the worker stops only between epochs."""

    def trip_seconds(self, fraction: float = 1.0) -> float:
        """Return the round trip for a fraction of the work."""
        return self.other_seconds + fraction * self.train_seconds

    def followed_by(self, newest: Pace) -> Pace:
        """Return the moving averages after another measurement."""
        return Pace(
            _smooth(self.train_seconds, newest.train_seconds),
            _smooth(self.other_seconds, newest.other_seconds),
            newest.whole_epochs,
        )


@dataclass(frozen=True, slots=True)
class Flexibility:
    """The fractions of a round's work that a worker can do. By default, only all of it."""

    min_fraction: float = 1.0
    step: float | None = None
    """The fraction that one epoch is, if the worker stops only between epochs."""

    def fit(self, fraction: float) -> float:
        """Return the largest possible fraction up to this one, or else the smallest possible."""
        least = self.min_fraction
        if self.step is not None:
            fraction = math.floor(min(fraction, 1.0) / self.step + _ROUNDING) * self.step
            least = math.ceil(least / self.step - _ROUNDING) * self.step
        return min(max(fraction, least), 1.0)


@dataclass(frozen=True, slots=True)
class PlannedWork:
    """One worker's part of a round. The default is for a worker whose pace is unknown."""

    fraction: float = 1.0
    available_seconds: float = 0.0
    """How long it can train without making the round longer than planned."""


def plan_round(
    paces: Mapping[int, Pace], flexibility: Mapping[int, Flexibility]
) -> dict[int, PlannedWork]:
    """Return the work of each worker in ``paces``. All mappings are by the worker's index."""
    if not paces:
        return {}

    # 1. The round is long enough for everybody to train as long as the median worker does, and to
    #    do the least work that they can.
    median_seconds = median_low(pace.train_seconds for pace in paces.values())
    shortest_round = 0.0
    for index, pace in paces.items():
        fraction = flexibility[index].fit(median_seconds / pace.train_seconds)
        shortest_round = max(shortest_round, pace.trip_seconds(fraction))

    # 2. It also waits for those who need only a little longer for all their work.
    full_trips = [pace.trip_seconds() for pace in paces.values()]
    tolerated_trips = [trip for trip in full_trips if trip <= TOLERANCE * shortest_round]
    round_seconds = max([shortest_round, *tolerated_trips])

    # 3. Each worker fills that time.
    plans = {}
    for index, pace in paces.items():
        available_seconds = round_seconds - pace.other_seconds
        fraction = 1.0
        if pace.trip_seconds() > round_seconds:
            fraction = flexibility[index].fit(available_seconds / pace.train_seconds)
        plans[index] = PlannedWork(fraction, available_seconds)
    return plans


def median_training(finished_seconds: Collection[float], participants: int) -> float | None:
    """Return the median training time of an open round, or None until half have finished."""
    half = math.ceil(participants / 2)
    if not 0 < half <= len(finished_seconds):
        return None
    return sorted(finished_seconds)[half - 1]


def training_limit(plan: PlannedWork, median_seconds: float) -> float:
    """Return after how many seconds of training a worker stops, given `median_training`."""
    return TOLERANCE * max(plan.available_seconds, median_seconds)


def _smooth(average: float, value: float) -> float:
    return average + _SMOOTHING * (value - average)
