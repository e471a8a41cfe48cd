"""Decline sums that one person dominates.

A person's leverage is their largest share in the sum of squares of any linear combination of the
columns. At 1, some combination of the sums is about that person alone. For a person with one row,
it is the diagonal entry of the hat matrix.

References
----------
Pregibon, Logistic Regression Diagnostics, Annals of Statistics 9, 1981.
"""

from __future__ import annotations

from functools import reduce
from typing import TYPE_CHECKING

import numpy as np

from fedcore.analyses.errors import DataRule, DisclosureRiskError
from fedcore.analyses.regression.blocks import LazyMatrix, blocks_of, row_blocks, with_constant
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Floats, Matrix, RowIndex

MAX_LEVERAGE = 0.99
"""Ordinary fits with skewed predictors come close to it; ``python -m bench leverage`` counts those
that are declined."""
_ROUNDING = 1e-13
"""A column that differs from a combination of the others by less than this share of its length adds
no direction."""
_VANISHED = 1e-12
"""A direction has no weight if it has less than this share of the largest one."""
_WELL_CONDITIONED = 1e-6
"""Above this ratio of its extreme eigenvalues, a matrix of products has about ten correct digits in
every direction."""


class ColumnSpace:
    """All linear combinations of a constant and some columns, so neither a center nor a reference
    category changes it.

    ``columns`` is float64 of shape (rows, columns), and ``people`` numbers each row's person, as
    int64 of shape (rows,).

    Its basis is not stored. It is the product of the centered rows and a small matrix, and is
    always computed in the same blocks, so it has the same rounding errors each time. They leave it
    almost orthonormal, and the checks correct for the rest.

    Attributes
    ----------
    means : ndarray
        Those of the columns, as float64 of shape (columns,).
    """

    def __init__(self, columns: Matrix, people: NDArray[np.int64]) -> None:
        self._columns, self._people = columns, people
        sums, highs, lows = zip(
            *((block.sum(0), block.max(0), block.min(0)) for block in blocks_of(columns)),
            strict=True,
        )
        high, low = np.max(highs, axis=0), np.min(lows, axis=0)
        self.means: Floats = np.where(high == low, high, np.sum(sums, axis=0) / len(people))
        varying = np.flatnonzero(np.append(high > low, True))
        scales = np.append(np.where(high > low, np.maximum(high, -low), 1), 1)

        def scale(rows: RowIndex) -> Floats:
            centered = self.centered(rows)
            centered /= scales
            return centered

        gram, lengths = _products(LazyMatrix(len(people), scale))
        gram = gram[np.ix_(varying, varying)]
        self._coordinates: Floats | None = None
        """Those of the centered columns in the basis, if the columns are almost dependent."""
        if is_independent := _is_well_conditioned(gram):
            kept, triangle = np.arange(len(varying)), np.linalg.cholesky(gram).T
        else:
            kept, triangle = _independent(
                _triangle(LazyMatrix(len(people), lambda rows: scale(rows)[:, varying]))
            )
        self._to_basis, self._root = np.zeros((len(scales), len(kept))), np.eye(len(kept))
        self._to_basis[varying[kept]] = np.linalg.inv(triangle) / scales[varying[kept], None]
        if not is_independent:
            gram, lengths = _products(
                basis := LazyMatrix(len(people), lambda rows: self.centered(rows) @ self._to_basis)
            )
            products = reduce(
                np.add,
                (
                    basis[block].T @ self.centered(block)[:, :-1]
                    for block in row_blocks(len(people))
                ),
            )
            self._coordinates, self._root[:] = (
                np.asarray(np.linalg.solve(gram, products), np.float64),
                np.linalg.cholesky(gram).T,
            )
        self._leverages = lengths / np.linalg.eigvalsh(gram)[0]
        """An upper bound for each row, without weights."""

    def centered(self, rows: RowIndex) -> Floats:
        """Return these rows minus the means, followed by a column of ones, as float64 of shape
        (rows, columns + 1).
        """
        return with_constant(self._columns[rows], self.means)

    def combine(self, centered: Floats, coefficients: Floats, center: Floats) -> Floats:
        """Return ``(columns - center) @ coefficients`` for one of the `row_blocks`, as float64 of
        shape (rows,), given it `centered`.

        If the columns are almost dependent, it goes through the basis. Computed row by row, huge
        terms that cancel would round a column to a step function, which can single out a person.
        """
        shift = (self.means - center) @ coefficients
        if self._coordinates is None:
            return np.asarray(centered[:, :-1] @ coefficients + shift)
        return np.asarray((centered @ self._to_basis) @ (self._coordinates @ coefficients) + shift)

    def check(self, subject: str, weights: Floats | None = None) -> None:
        """Raise `DeclinedError` if a person's leverage is too high.

        ``weights`` is float64 of shape (rows,), and not negative.
        """
        # Rows without weight are predicted with certainty, so the gradient sums those on one side
        # of a chosen boundary.
        too_steep = DeclinedError(
            "the coefficients or the offset are too steep; in an honest fit, this means separation"
        )
        if weights is not None and not 0 < weights.max() < np.inf:
            raise too_steep
        shares = np.ones(len(self._people)) if weights is None else weights / weights.max()
        if (
            shares.min() >= _VANISHED
            and np.bincount(self._people, self._leverages * shares).max()
            <= MAX_LEVERAGE * shares.min()
        ):
            # No direction has less weight than the lightest row, and with many rows that is usually
            # enough.
            return
        basis = LazyMatrix(
            len(shares),
            lambda rows: (self.centered(rows) @ self._to_basis) * np.sqrt(shares[rows])[:, None],
        )
        gram, _ = _products(basis)
        triangle = np.linalg.cholesky(gram).T if _is_well_conditioned(gram) else _triangle(basis)
        if (
            np.linalg.svd(triangle @ np.linalg.inv(self._root), compute_uv=False)[-1] ** 2
            < _VANISHED
        ):
            raise too_steep
        inverse = np.linalg.inv(triangle)
        bounds = np.bincount(
            self._people,
            np.concatenate([((block @ inverse) ** 2).sum(1) for block in blocks_of(basis)]),
        )
        # The bounds add up to the rank, so few are large.
        for person in np.flatnonzero(bounds > MAX_LEVERAGE):
            is_own = self._people == person
            own = (
                basis[block][is_own[block]] @ inverse
                for block in row_blocks(len(basis))
                if is_own[block].any()
            )
            if (
                np.linalg.eigvalsh(np.sum([rows.T @ rows for rows in own], axis=0))[-1]
                > MAX_LEVERAGE
            ):
                raise DisclosureRiskError(
                    f"one person dominates {subject} (leverage above {MAX_LEVERAGE:g}); look for "
                    "outliers and rare categories",
                    DataRule.DOMINANCE,
                )


def _products(matrix: Matrix) -> tuple[Floats, Floats]:
    """Return the products of all pairs of columns, and the squared length of each row."""
    gram, lengths = np.zeros(()), []
    for block in blocks_of(matrix):
        gram = gram + block.T @ block
        lengths.append(np.einsum("ij,ij->i", block, block))
    return gram, np.concatenate(lengths)


def _is_well_conditioned(gram: Floats) -> bool:
    eigenvalues = np.linalg.eigvalsh(gram)
    return bool(eigenvalues[0] > _WELL_CONDITIONED * eigenvalues[-1])


def _triangle(matrix: Matrix) -> Floats:
    """Return R of the QR decomposition.

    Rounding errors grow with the number of steps, so the blocks are combined in pairs.
    """
    triangles = [(0, np.zeros((matrix[:0].shape[1],) * 2))]
    for block in blocks_of(matrix):
        level, triangle = 0, block
        while triangles and triangles[-1][0] == level:
            level, triangle = level + 1, _stack([triangles.pop()[1], triangle])
        triangles.append((level, triangle))
    return _stack([triangle for _, triangle in triangles])


def _stack(parts: list[Floats]) -> Floats:
    return np.asarray(np.linalg.qr(np.vstack(parts), "r"))


def _independent(triangle: Floats) -> tuple[NDArray[np.intp], Floats]:
    """Return the indexes of columns that span the same space as all, and their R, given R
    of all.
    """
    from scipy.linalg import qr

    triangle, order = qr(triangle, mode="r", pivoting=True)
    rank = np.count_nonzero(np.abs(triangle.diagonal()) > _ROUNDING * abs(triangle[0, 0]))
    return order[:rank], triangle[:rank, :rank]
