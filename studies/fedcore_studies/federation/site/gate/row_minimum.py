"""Apply a dataset's ``minCount`` to the rows that a training uses.

A site cannot see which rows a task reads. The count rests on the task's number of samples, its
batch size and its reports of progress, and assumes that an epoch uses each row once.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.tasks.batches import fewest_samples_in_steps, scale_steps

if TYPE_CHECKING:
    from fedcore.protocol.messages import WorkOrder

_ROUNDING = 1e-6
_TENTHS = [tenth / 10 for tenth in range(1, 11)]


@dataclass(frozen=True, slots=True)
class RowMinimum:
    """The number of different rows that an update needs, and how a task goes through its rows."""

    needed: int
    samples: int
    batch_size: int
    steps: int | None
    """``workload.steps``, of which an order's ``epochs`` is then a fraction."""

    def describe_shortage(self, work: WorkOrder, fraction: float = 1.0) -> str:
        """Return why this fraction of the work is too little, or an empty string."""
        return self.describe_rows(self._count_rows(work, fraction))

    def describe_rows(self, rows: int) -> str:
        """Return why this many different rows are too few, or an empty string."""
        if rows >= self.needed:
            return ""
        return f"a round may train on only {count(rows, 'row')}, but minCount is {self.needed}"

    def raise_min_fraction(self, work: WorkOrder) -> WorkOrder:
        """Return work that cannot stop before it has enough rows. The full work must have them."""
        if work.min_fraction is None:
            return work
        # Finer fractions would show the number of samples, which the site may have rounded.
        fractions = [work.min_fraction, *(tenth for tenth in _TENTHS if tenth > work.min_fraction)]
        enough = [part for part in fractions if self._count_rows(work, part) >= self.needed]
        return work.model_copy(update={"min_fraction": min(enough)})

    def _count_rows(self, work: WorkOrder, fraction: float) -> int:
        """Return a lower bound on the different rows in this fraction of the work."""
        if self.steps is None:
            share = min(work.epochs * fraction, 1.0)
            return max(math.floor(self.samples * share + _ROUNDING), 1)
        planned_steps = scale_steps(self.steps, work.epochs)
        steps = max(math.ceil(planned_steps * fraction - _ROUNDING), 1)
        return fewest_samples_in_steps(self.samples, self.batch_size, steps)
