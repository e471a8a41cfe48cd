"""Count the workers that fail in the same way, so that a hopeless job can report the cause."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason, Rejection

if TYPE_CHECKING:
    from fedcore.protocol.causes import Departure


@dataclass(frozen=True, slots=True)
class Failure:
    """How a worker failed: its task raised an error, or its update was rejected twice."""

    reason: EndReason
    """The job's end reason if too many workers fail in this way."""
    cause: str
    """The key by which failures are compared: the type and location of an error, or the check that
    an update failed."""
    detail: str = field(default="", compare=False)

    @classmethod
    def of_crash(cls, departure: Departure) -> Failure:
        """Create a failure for a worker whose task has raised an error.

        Only the first line (what has failed, and where) is compared between workers.
        """
        location, *other_lines = departure.lines
        return cls(EndReason.TASK_FAILED, location, "\n".join(other_lines))

    @classmethod
    def of_update(cls, rejection: Rejection, detail: str) -> Failure:
        """Create a failure for a worker whose updates were rejected."""
        return cls(EndReason.UPDATES_REJECTED, str(rejection), detail)

    @property
    def text(self) -> str:
        """The cause and its details."""
        return f"{self.cause}: {self.detail}" if self.detail else self.cause

    def describe(self, affected: int, total: int) -> str:
        """Return the job's end message if ``affected`` of ``total`` workers have failed so."""
        workers = f"{affected} of {count(total, 'worker')}"
        if self.reason is EndReason.TASK_FAILED:
            return f"the task failed in the same way on {workers}: {self.text}"
        return f"the updates of {workers} were rejected: {self.text}"


@dataclass(slots=True)
class Failures:
    """The last failure of each worker since the round opened."""

    _last: dict[int, Failure] = field(default_factory=dict)
    _occurrences: Counter[Failure] = field(default_factory=Counter)

    def add(self, index: int, failure: Failure) -> None:
        """Record a worker's failure."""
        self._last[index] = failure
        self._occurrences[failure] += 1

    def clear(self) -> None:
        """Forget all failures, because the next round starts from different weights."""
        self._last.clear()
        self._occurrences.clear()

    def describe_last(self, index: int) -> str:
        """Return a description of a worker's last failure, or "" if it has none."""
        last = self._last.get(index)
        return "" if last is None else last.text

    def count_workers(self, failure: Failure) -> int:
        """Return the number of workers whose last failure equals this one."""
        return list(self._last.values()).count(failure)

    def most_common(self) -> Failure | None:
        """Return the last failure of the most workers, or None if none has failed."""
        return max(self._last.values(), key=self.count_workers, default=None)

    def repeated_by(self, indexes: set[int]) -> Failure | None:
        """Return a recurring failure among the last failures of these workers, or None.

        A failure is recurring if it has occurred more often than there are workers whose last
        failure it is.
        """
        for index, last in self._last.items():
            if index in indexes and self._occurrences[last] > self.count_workers(last):
                return last
        return None

    def is_repeated(self, failure: Failure) -> bool:
        """Return whether a failure has occurred more than once.

        A single occurrence may be specific to one machine.
        """
        return self._occurrences[failure] > 1
