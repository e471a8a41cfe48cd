"""Accuracy against time, and the figures that compare a run with one that waits for everybody."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from statistics import fmean

_WINDOW = 3
"""Accuracies are means of so many consecutive rounds, so that one lucky round does not count."""
_MARGIN = 0.005


@dataclass
class Curve:
    """One run: the time at the end of each round, and the scores of that round's model."""

    seconds: list[float] = field(default_factory=list)
    scores: list[dict[str, float]] = field(default_factory=list)
    goodput: float = math.nan

    def after(self, rounds: int, name: str) -> float:
        """Return a smoothed score after a number of rounds."""
        return fmean(scores[name] for scores in self.scores[:rounds][-_WINDOW:])

    def rounds_within(self, limit: float) -> int:
        """Return how many rounds have ended after this many seconds."""
        return sum(seconds <= limit for seconds in self.seconds)

    def seconds_to(self, accuracy: float) -> float:
        """Return when the smoothed accuracy first reaches a value; infinite if it never does."""
        for rounds in range(_WINDOW, len(self.scores) + 1):
            if self.after(rounds, "accuracy") >= accuracy:
                return self.seconds[rounds - 1]
        return math.inf

    def rounds_to(self, slow_accuracy: float) -> float:
        """Return after how many rounds the slow sites' smoothed accuracy first reaches a value."""
        candidates = range(_WINDOW, len(self.scores) + 1)
        reaching = [rounds for rounds in candidates if self.after(rounds, "slow") >= slow_accuracy]
        return min(reaching, default=math.inf)


def compare(curve: Curve, waiting: Curve) -> dict[str, float]:
    """Return the figures of a run, given its control."""
    rounds = len(waiting.scores)
    target = waiting.after(rounds, "accuracy") - _MARGIN
    rounds_in_time = curve.rounds_within(waiting.seconds[-1])
    figures = {
        "ratio": curve.seconds_to(target) / waiting.seconds_to(target),
        "goodput": curve.goodput,
        "slow_same_rounds": curve.after(rounds, "slow"),
        "slow_rounds_needed": curve.rounds_to(waiting.after(rounds, "slow")),
    }
    for name in waiting.scores[0]:
        figures[f"{name}_same_time"] = curve.after(rounds_in_time, name)
    return figures


def for_json(value: float) -> float | None:
    """Round a figure, or return None if it is not finite."""
    return round(value, 4) if math.isfinite(value) else None
