"""The weight of an update in the mean.

Under masks, a worker multiplies its update by this weight, and the coordinator divides the sum by
the total. Both must get the same integer, so both call `UpdateWeighting.weight` with the report
that the coordinator receives.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.protocol.messages import ReportContent


@dataclass(frozen=True, slots=True)
class UpdateWeighting:
    """How a job weights its updates."""

    is_equal: bool = False
    """Whether ``aggregation.weighting`` is ``equal``."""

    def weight(self, report: ReportContent) -> int:
        """Return the weight of the update that comes with a report."""
        return 1 if self.is_equal else report.samples
