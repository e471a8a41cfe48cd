"""Measure how fast a worker gets through its order."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

_DECIMALS = 9
_MARK_DISTANCE = 0.02
_MARKS = 10
"""With `_MARK_DISTANCE`, the rate covers about the latest fifth of the work."""


class _Report(NamedTuple):
    """A fraction of the work, and when it was first reported."""

    done: float
    at: float


@dataclass(slots=True)
class ProgressRate:
    """The recent rate of one worker's progress.

    Only the time between two advances counts. The time before the first one says nothing about the
    rate: the worker may have downloaded the model, or gone on from a checkpoint at 90 %.
    """

    _marks: list[_Report] = field(default_factory=list)
    """Earlier reports, at least `_MARK_DISTANCE` apart, oldest first."""
    _latest: _Report | None = None
    _step_seconds: float = 0.0
    """The time between the last two advances."""

    def note(self, done: float, now: float) -> None:
        """Take a report of the fraction that is done."""
        # An advance that is next to nothing would give an infinite estimate.
        done = round(done, _DECIMALS)
        # A worker that goes back has begun again.
        if self._latest is not None and done < self._latest.done:
            self._marks = []
            self._latest = None
        previous_done = 0.0 if self._latest is None else self._latest.done
        if done == previous_done:
            return

        if self._latest is not None:
            self._step_seconds = now - self._latest.at
        self._latest = _Report(done, now)
        if not self._marks or done - self._marks[-1].done >= _MARK_DISTANCE:
            self._marks = [*self._marks, self._latest][-_MARKS:]

    @property
    def seconds_for_all(self) -> float | None:
        """The time of all the work at this rate; None before the second advance."""
        latest = self._latest
        if latest is None or latest == self._marks[0]:
            return None
        oldest = self._marks[0]
        return (latest.at - oldest.at) / (latest.done - oldest.done)

    def seconds_until(self, goal: float, now: float) -> float | None:
        """Return the time until this fraction is done; None before the second advance."""
        latest = self._latest
        seconds_for_all = self.seconds_for_all
        if latest is None or seconds_for_all is None:
            return None
        left_at_report = (goal - latest.done) * seconds_for_all
        # A task may report only after each epoch, so it is assumed to work on between reports.
        # That holds for one step only, or a worker that hangs would seem to be finishing.
        unreported_seconds = min(now - latest.at, self._step_seconds)
        return max(left_at_report - unreported_seconds, 0.0)
