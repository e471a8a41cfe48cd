"""The time after a restart of the coordinator in which the workers register again."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker


@dataclass(slots=True)
class Rejoin:
    """Whom a restarted coordinator expects back, and for how long. Times are in engine time."""

    until: float
    """Before this, absent workers do not count as lost."""
    latest: float
    """The limit for extending it."""
    expected: set[int] = field(default_factory=set)
    """The indexes of the workers that have yet to join the first round."""

    def hear_from(self, worker: Worker) -> None:
        """Allow more time if an expected worker is still loading its data."""
        if worker.preparing and worker.index in self.expected:
            self.until = max(self.until, min(worker.silence_deadline, self.latest))
