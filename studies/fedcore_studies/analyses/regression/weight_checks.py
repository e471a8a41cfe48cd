"""Thresholds for weighted sums. ``weights`` is float64, and ``people`` int64, of shape (rows,).

The organizer can also get each sum without weights, and so with any constant subtracted from them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore_studies.analyses.errors import DataRule, DataRuleError, DisclosureRiskError
from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    Matrix,
    RowIndex,
    join_columns,
)
from fedcore_studies.analyses.regression.leverage import ColumnSpace

if TYPE_CHECKING:
    from numpy.typing import NDArray

MAX_WEIGHT = 1e12


def require_positive(weights: Floats) -> None:
    """Raise `DataRuleError` unless float64 of shape (rows,) can be weights."""
    if weights.min() < 1 / MAX_WEIGHT or weights.max() > MAX_WEIGHT:
        message = "some weights are 0, negative or extreme; exclude those rows"
        raise DataRuleError(message, DataRule.VALUES, "weights")


def sum_weights(weights: Floats, people: NDArray[np.int64]) -> Floats:
    """Return the sums of the people's weights and of their squares, as float64 of shape (2,)."""
    by_person = np.bincount(people, weights)
    return np.array([by_person.sum(), by_person @ by_person])


def effective_size(total: float, squares: float) -> float:
    """Return Kish's effective number of people. Rounding makes it exact for equal weights."""
    return round(total**2 / squares, 6) if squares else 0.0


def check_effective_size(
    weights: Floats, people: NDArray[np.int64], needed: int, subject: str
) -> None:
    """Decline float64 of shape (rows,) that keeps too few people, or leaves out too few."""
    for shares in (weights, weights.max(initial=0) - weights):
        if 0 < effective_size(*sum_weights(shares, people)) < needed:
            raise DisclosureRiskError(
                f"in effect, the weights keep or leave out fewer than {needed} people of {subject}",
                DataRule.WEIGHTS,
            )


def check_weights(weights: Floats, people: NDArray[np.int64], needed: int) -> None:
    """Also decline float64 of shape (rows,) that is high, or unusual, for too few people."""
    for shares in (weights, weights - weights.min()):
        check_effective_size(shares, people, needed, "the site")
    is_unusual = weights != np.median(weights)
    if 0 < len(np.unique(people[is_unusual])) < needed:
        message = f"the weights are equal for all but fewer than {needed} people"
        raise DisclosureRiskError(message, DataRule.WEIGHTS)


def check_weighted_columns(columns: Matrix, weights: Floats, people: NDArray[np.int64]) -> None:
    """Check the leverage of float64 of shape (rows, columns), with and without weights at once."""

    def join(block: RowIndex) -> Floats:
        values = columns[block]
        return join_columns(values, values * weights[block, None], weights[block])

    ColumnSpace(LazyMatrix(len(people), join), people).check(
        "the weighted sums", rule=DataRule.WEIGHTS
    )
