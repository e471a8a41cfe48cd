"""Standardized mean differences (SMD), computed only from what the table shows.

See Austin, 2009, doi:10.1002/sim.3697, and for categories Yang and Dalton, SAS Global Forum 2012,
paper 335.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedcore_studies.analyses.statistics.summary import Variable

FAR = 1.0
"""A site is flagged if its SMD from each other site is larger."""


def standardized_difference(variable: Variable, first: int, second: int) -> float:
    """Return the absolute SMD of two columns. It is NaN unless the cells of each add up."""
    counts = variable.values.counts[[first, second]]
    bases = variable.values.bases[[first, second]]
    totals = counts.sum(axis=1, keepdims=True)
    occurs = counts.any(axis=0)
    if not bases.all() or (bases != totals)[:, occurs].any():
        return math.nan
    if variable.is_number:
        spread = math.sqrt((variable.deviation(first) ** 2 + variable.deviation(second) ** 2) / 2)
        return abs(variable.means[first] - variable.means[second]) / spread if spread else math.nan
    if not counts.all(axis=0).any():
        return math.inf

    # The Mahalanobis distance of the proportions, under the mean of both multinomial covariances.
    p, q = (counts / totals)[:, occurs][:, 1:]
    covariance = (np.diag(p + q) - np.outer(p, p) - np.outer(q, q)) / 2
    return math.sqrt((p - q) @ np.linalg.solve(covariance, p - q))


def is_far(variable: Variable, site: int, sites: range) -> bool:
    """Return whether a site is `FAR` from all others that it can be compared with."""
    distances = [standardized_difference(variable, site, other) for other in sites if other != site]
    return min((distance for distance in distances if not math.isnan(distance)), default=0) > FAR
