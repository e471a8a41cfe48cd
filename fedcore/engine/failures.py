"""Detect when many workers fail in the same way, so that a hopeless job ends early and reports the
cause.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason, Rejection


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
    def of_task(cls, text: str) -> Failure:
        """Create a failure from a task's error text.

        Only its first line (what failed, and where) is compared between workers.
        """
        first, _, rest = text.partition("\n")
        return cls(EndReason.TASK_FAILED, first, rest)

    @classmethod
    def of_update(cls, rejection: Rejection, detail: str) -> Failure:
        """Create a failure for a worker whose updates were rejected."""
        return cls(EndReason.UPDATES_REJECTED, str(rejection), detail)

    def describe(self, workers: int, replicas: int) -> str:
        """Return the job's end message, given that ``workers`` of ``replicas`` workers have failed
        in this way.
        """
        text = f"{self.cause}: {self.detail}" if self.detail else self.cause
        if self.reason is EndReason.TASK_FAILED:
            return (
                f"the task failed in the same way on {workers} of {count(replicas, 'worker')}: "
                f"{text}"
            )
        return f"the updates of {workers} of {count(replicas, 'worker')} were rejected: {text}"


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
        return (
            ""
            if (last := self._last.get(index)) is None
            else f"{last.cause}: {last.detail}".removesuffix(": ")
        )

    def alike(self, failure: Failure) -> int:
        """Return the number of workers whose last failure equals this one."""
        return sum(last == failure for last in self._last.values())

    def repeated_by(self, indexes: set[int]) -> Failure | None:
        """Return a recurring failure among the last failures of these workers, or None.

        A failure is recurring if it has occurred more often than there are workers whose last
        failure it is.
        """
        return next(
            (
                last
                for index, last in self._last.items()
                if index in indexes and self._occurrences[last] > self.alike(last)
            ),
            None,
        )

    def is_repeated(self, failure: Failure) -> bool:
        """Return whether a failure has occurred more than once.

        A single occurrence may be specific to one machine.
        """
        return self._occurrences[failure] > 1
