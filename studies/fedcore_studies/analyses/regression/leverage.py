"""Decline sums that one person dominates.

A person's leverage is their largest share in the sum of squares of any linear combination of the
columns. At 1, some combination of the sums is about that person alone. For a person with one row,
it is the diagonal entry of the hat matrix.

References
----------
Pregibon, Logistic Regression Diagnostics, Annals of Statistics 9, 1981.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.errors import DataRule, DisclosureRiskError
from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    Matrix,
    RowIndex,
    blocks_of,
    row_blocks,
    with_constant,
)

if TYPE_CHECKING:
    from numpy.typing import NDArray

MAX_LEVERAGE = 0.99
"""Ordinary fits with skewed predictors come close to it; see ``python -m bench leverage``."""
_ROUNDING = 1e-13
"""A column adds no direction if the others explain all but this share of its length."""
_VANISHED = 1e-12
"""A direction has no weight if it has less than this share of the largest one."""
_WELL_CONDITIONED = 1e-6
"""Above this ratio of its extreme eigenvalues, a matrix of products has about ten correct digits in
every direction."""
_TOO_STEEP = "the coefficients or the offset are too steep; in an honest fit, this means separation"


class ColumnSpace:
    """All linear combinations of a constant and some columns, whatever their center or reference.

    ``columns`` is float64 of shape (rows, columns), and ``people`` is int64 of shape (rows,).

    Its basis is not stored. It is the product of the centered rows and a small matrix, and is
    always computed in the same blocks, so it has the same rounding errors each time. They leave it
    almost orthonormal, and the checks correct for the rest.
    """

    def __init__(self, columns: Matrix, people: NDArray[np.int64]) -> None:
        self._columns = columns
        self._people = people
        rows = len(people)

        # 1. Center the columns and scale them. Of the constant ones, keep only the appended 1.
        by_block = np.array(
            [(block.sum(0), block.max(0), block.min(0)) for block in blocks_of(columns)]
        )
        high = by_block[:, 1].max(0)
        low = by_block[:, 2].min(0)
        self.means: Floats = np.where(high > low, by_block[:, 0].sum(0) / rows, high)
        kept = np.flatnonzero(np.append(high > low, True))
        scales = np.append(np.where(high > low, np.maximum(high, -low), 1), 1)
        scaled = LazyMatrix(rows, lambda block: self._centered(block) / scales)

        # 2. Find a basis: from the products if they are precise enough, and otherwise by QR.
        gram, lengths = _products(scaled)
        gram = gram[np.ix_(kept, kept)]
        is_independent = _is_well_conditioned(gram)
        if is_independent:
            triangle = np.linalg.cholesky(gram).T
        else:
            kept, triangle = _choose_independent(scaled, kept)
        self._to_basis = np.zeros((len(scales), len(kept)))
        self._to_basis[kept] = np.linalg.inv(triangle) / scales[kept, None]

        # 3. If the columns are almost dependent, measure how far the basis is from orthonormal,
        # and express the columns in it.
        self._root = np.eye(len(kept))
        self._coordinates: NDArray[Any] | None = None
        if not is_independent:
            gram, lengths = _products(LazyMatrix(rows, self._basis))
            products = sum(
                self._basis(block).T @ self._centered(block)[:, :-1] for block in row_blocks(rows)
            )
            self._coordinates = np.linalg.solve(gram, products)
            self._root[:] = np.linalg.cholesky(gram).T
        self._unweighted_bounds = lengths / np.linalg.eigvalsh(gram)[0]

    def _centered(self, block: RowIndex) -> Floats:
        return with_constant(self._columns[block], self.means)

    def _basis(self, block: RowIndex) -> Floats:
        basis: Floats = self._centered(block) @ self._to_basis
        return basis

    def combine(self, centered: Floats, coefficients: Floats, center: Floats) -> Floats:
        """Return ``(columns - center) @ coefficients`` for a block, as float64 of shape (rows,).

        ``centered`` is that block minus ``means``, with a constant. Almost dependent columns go
        through the basis. Computed row by row, huge terms that cancel would round a column to a
        step function, which can single out a person.
        """
        shift = (self.means - center) @ coefficients
        if self._coordinates is None:
            return np.asarray(centered[:, :-1] @ coefficients + shift)
        return np.asarray((centered @ self._to_basis) @ (self._coordinates @ coefficients) + shift)

    def check(
        self,
        subject: str,
        weights: Floats | None = None,
        *,
        rule: DataRule = DataRule.DOMINANCE,
        term: str = "the model",
    ) -> None:
        """Raise `DeclinedError` if a person's leverage is too high.

        ``weights`` is float64 of shape (rows,), and not negative. ``subject`` is for the steward;
        the organizer is told only ``rule`` and ``term``.
        """
        if weights is None:
            weights = np.ones(len(self._people))
        if not 0 < weights.max() < np.inf:
            raise DeclinedError(_TOO_STEEP)
        shares = weights / weights.max()

        # 1. No direction has less weight than the lightest row. With many rows, that often decides.
        bounds = np.bincount(self._people, self._unweighted_bounds * shares)
        if shares.min() >= _VANISHED and bounds.max() <= MAX_LEVERAGE * shares.min():
            return

        # 2. Each direction needs some weight. Rows without any are predicted with certainty, so the
        # gradient would sum those on one side of a chosen boundary.
        basis = LazyMatrix(
            len(shares), lambda block: self._basis(block) * np.sqrt(shares[block, None])
        )
        gram, _ = _products(basis)
        triangle = np.linalg.cholesky(gram).T if _is_well_conditioned(gram) else _triangle(basis)
        lengths = np.linalg.svd(triangle @ np.linalg.inv(self._root), compute_uv=False)
        if lengths[-1] ** 2 < _VANISHED:
            raise DeclinedError(_TOO_STEEP)

        # 3. A person's leverage is at most the sum over their rows. These sums add up to the rank,
        # so few people need the exact value.
        inverse = np.linalg.inv(triangle)
        by_row = np.concatenate([((block @ inverse) ** 2).sum(1) for block in blocks_of(basis)])
        for person in np.flatnonzero(np.bincount(self._people, by_row) > MAX_LEVERAGE):
            products = np.zeros_like(gram)
            for block in row_blocks(len(basis)):
                is_theirs = self._people[block] == person
                if is_theirs.any():
                    their_rows = basis[block][is_theirs] @ inverse
                    products += their_rows.T @ their_rows
            if np.linalg.eigvalsh(products)[-1] > MAX_LEVERAGE:
                raise DisclosureRiskError(
                    f"one person dominates {subject} (leverage above {MAX_LEVERAGE:g}); look for "
                    "outliers and rare categories",
                    rule,
                    term,
                )


def _products(matrix: Matrix) -> tuple[Floats, Floats]:
    """Return the products of all pairs of columns, and the squared length of each row."""
    gram = np.zeros(())
    lengths = []
    for block in blocks_of(matrix):
        gram = gram + block.T @ block
        lengths.append(np.einsum("ij,ij->i", block, block))
    return gram, np.concatenate(lengths)


def _is_well_conditioned(gram: Floats) -> bool:
    eigenvalues = np.linalg.eigvalsh(gram)
    return bool(eigenvalues[0] > _WELL_CONDITIONED * eigenvalues[-1])


def _triangle(matrix: Matrix) -> Floats:
    """Return the square R of the QR decomposition."""
    size = matrix[:0].shape[1]

    def decompose(blocks: list[slice]) -> Floats:
        # Rounding errors grow with the number of steps, so the blocks are combined in pairs.
        half = len(blocks) // 2
        if half:
            parts = [decompose(blocks[:half]), decompose(blocks[half:])]
        else:
            parts = [np.zeros((size, size)), matrix[blocks[0]]]
        return np.asarray(np.linalg.qr(np.vstack(parts), "r"))

    return decompose(list(row_blocks(len(matrix))))


def _choose_independent(
    matrix: Matrix, columns: NDArray[np.intp]
) -> tuple[NDArray[np.intp], Floats]:
    """Return as few of these columns as span the same space, and their R."""
    from scipy.linalg import qr

    candidates = LazyMatrix(len(matrix), lambda block: matrix[block][:, columns])
    triangle, order = qr(_triangle(candidates), mode="r", pivoting=True)
    rank = np.count_nonzero(np.abs(triangle.diagonal()) > _ROUNDING * abs(triangle[0, 0]))
    return columns[order[:rank]], triangle[:rank, :rank]
