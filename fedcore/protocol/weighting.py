"""The weight of an update in the mean.

Under masks, a worker multiplies its update by this weight, and the coordinator divides the sum by
the total. Both must get the same integer, so both call `UpdateWeighting.weight` with the report
that the coordinator receives.

An update from a fraction *f* of the work has moved less far than a full one, so its usual weight
would give its data less say. Steps that are mostly noise add up like the square root of their
number, so the weight is divided by the square root of *f*. The new model remains a weighted mean of
the local models. Scaling up the deltas instead, as FedNova does, acts like a server learning rate
above 1, and can diverge if slow workers have much of the data.

References
----------
Wang, Liu, Liang, Joshi and Poor, Tackling the Objective Inconsistency Problem in Heterogeneous
Federated Optimization, NeurIPS 2020, arXiv:2007.07481.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.protocol.messages import MAX_SAMPLES

if TYPE_CHECKING:
    from fedcore.protocol.messages import ReportContent

_EQUAL_WEIGHT = 16**3
"""What 1 becomes if equal weights are corrected, since weights are integers. Masked deltas are
rounded to steps that differ by factors of 16, so this scale changes no bit of a mean."""


@dataclass(frozen=True, slots=True)
class UpdateWeighting:
    """How a job weights its updates."""

    is_equal: bool = False
    """Whether ``aggregation.weighting`` is ``equal``."""
    min_fraction: float = 1.0
    """The least part of a round's work that the job allows."""

    def fraction(self, report: ReportContent) -> float:
        """Return the fraction of the work that an update is credited with."""
        # A site rounds what it reports, and a dishonest worker would gain weight by claiming less.
        return max(report.fraction, self.min_fraction)

    def weight(self, report: ReportContent) -> int:
        """Return the weight of the update that comes with a report."""
        if self.min_fraction == 1:
            return 1 if self.is_equal else report.samples
        full_weight = _EQUAL_WEIGHT if self.is_equal else report.samples
        corrected = round(full_weight / math.sqrt(self.fraction(report)))
        # Exact sums have no room for a larger factor.
        return min(corrected, MAX_SAMPLES)
