"""Decline sums that one person dominates.

A person's leverage is their largest share in the sum of squares of any linear combination of the columns. At 1, some combination of the
sums is about that person alone. For a person with one row, it is the diagonal entry of the hat matrix.

References
----------
Pregibon, Logistic Regression Diagnostics, Annals of Statistics 9, 1981.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.models.regression.likelihoods import Floats

MAX_LEVERAGE = 0.99
"""Ordinary fits with skewed predictors come close to it; ``python -m bench leverage`` counts those that are declined."""
_ROUNDING = 1e-13
"""A column that differs from a combination of the others by less than this share of its length adds no direction."""
_VANISHED = 1e-12
"""A direction has no weight if it has less than this share of the largest one."""


class ColumnSpace:
    """All linear combinations of a constant and some columns, so neither a center nor a reference category changes it.

    ``columns`` is float64 of shape (rows, columns), and ``people`` numbers each row's person, as int64 of shape (rows,).
    """

    def __init__(self, columns: Floats, people: NDArray[np.int64]) -> None:
        from scipy.linalg import qr

        self._people, self.means = people, columns.mean(0)
        centered, scales = columns - self.means, np.abs(columns).max(0)
        scaled = np.column_stack([np.ones(len(people)), centered / np.where(scales > 0, scales, 1)])
        basis, triangle, _ = qr(scaled, mode="economic", pivoting=True)
        self._basis: Floats = basis[:, np.abs(triangle.diagonal()) > _ROUNDING * abs(triangle[0, 0])]
        self._coordinates = self._basis.T @ centered

    def combine(self, coefficients: Floats, center: Floats) -> Floats:
        """Return ``(columns - center) @ coefficients``, as float64 of shape (rows,).

        Computed row by row, huge terms that cancel would round a column to a step function, which can single out a person.
        """
        return np.asarray(self._basis @ (self._coordinates @ coefficients) + (self.means - center) @ coefficients)

    def check(self, subject: str, weights: Floats | None = None) -> None:
        """Raise `DeclinedError` if a person's leverage is too high. ``weights`` is float64 of shape (rows,), and not negative."""
        basis = self._basis
        if weights is not None:
            # Rows without weight are predicted with certainty, so the gradient sums those on one side of a chosen boundary.
            too_steep = DeclinedError("the coefficients or the offset are too steep; in an honest fit, this means separation")
            if not 0 < weights.max() < np.inf:
                raise too_steep
            basis, lengths, _ = np.linalg.svd(basis * np.sqrt(weights / weights.max())[:, None], full_matrices=False)
            if lengths[-1] ** 2 < _VANISHED:
                raise too_steep
        bounds = np.bincount(self._people, (basis**2).sum(1))  # they add up to the rank, so few are large
        if any(np.linalg.norm(basis[self._people == person], 2) ** 2 > MAX_LEVERAGE for person in np.flatnonzero(bounds > MAX_LEVERAGE)):
            raise DeclinedError(f"one person dominates {subject} (leverage above {MAX_LEVERAGE:g}); look for outliers and rare categories")
