"""What a script reports with its update: the number of samples, metrics and caveats."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.script_side.metrics import LoggedMetrics
from fedcore.integrations.scripts.script_side.passes import RowCount
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.protocol.caveats import CaveatList


class TrainingReport:
    """Collects the report of one process. ``samples`` is None until the number is known."""

    def __init__(self, samples: int | None, caveats: CaveatList) -> None:
        self.samples = samples
        self.knows_samples = samples is not None
        """False while ``samples`` is None, or only stands in for the size of a stream."""
        self.caveats = caveats
        self.metrics = LoggedMetrics()
        self.rows = RowCount()
        self._epoch_with_samples: int | None = None
        """The epoch in which the script last logged its samples."""

    def begin_round(self) -> None:
        """Forget the metrics and rows of the previous round."""
        self.metrics = LoggedMetrics()
        self.rows = RowCount()

    def log(self, metrics: Mapping[str, Any], samples: int | None, epoch: int) -> None:
        """Record the arguments of `fedcore.log`, which the script has called in this epoch."""
        if samples is not None:
            if epoch == self._epoch_with_samples:
                raise TaskRefusedError(
                    "samples is the size of the whole training data, not of a batch; log it at "
                    "most once in an epoch"
                )
            self.samples = int(samples)
            self.knows_samples = True
            self._epoch_with_samples = epoch
        self.metrics.add(metrics)

    def save(self) -> tuple[dict[str, list[float]], RowCount]:
        """Return what the round has collected so far."""
        return self.metrics.numbers(), self.rows

    def restore(self, saved: tuple[dict[str, list[float]], RowCount]) -> None:
        """Go on from a result of `save`."""
        numbers, self.rows = saved
        self.metrics.extend(numbers)

    def weigh_stream(self, steps: int, processes: int) -> None:
        """Take the rows of a full round as the samples of data whose size is unknown."""
        self.samples = steps * self.rows.per_step * processes
