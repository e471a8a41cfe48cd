"""Matrices with a row for each record.

They are computed block by block, so that memory does not grow with rows times parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

Floats: TypeAlias = NDArray[np.float64]
RowIndex: TypeAlias = slice | NDArray[np.intp]

BLOCK_ROWS = 4096
"""Rows that are computed at once, so that the intermediate arrays stay in the CPU cache."""


@dataclass(frozen=True, slots=True)
class LazyMatrix:
    """A matrix of float64 or bool whose rows are computed when a slice or integers index them."""

    count: int
    compute: Callable[[Any], NDArray[Any]]

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, rows: RowIndex) -> Floats:
        return self.compute(rows)


Matrix: TypeAlias = LazyMatrix | Floats


def row_blocks(stop: int, first: int = 0) -> Iterator[slice]:
    """Yield consecutive blocks that cover the rows from ``first`` up to ``stop``."""
    return (slice(start, min(start + BLOCK_ROWS, stop)) for start in range(first, stop, BLOCK_ROWS))


def blocks_of(matrix: Matrix) -> Iterator[Floats]:
    """Yield the rows of a matrix, as float64 of shape (block's rows, columns)."""
    return (matrix[block] for block in row_blocks(len(matrix)))


def select_rows(matrix: Matrix, rows: NDArray[np.intp]) -> LazyMatrix:
    """Return the matrix of the rows with these indexes, which are integers of shape (count,)."""
    return LazyMatrix(len(rows), lambda block: matrix[rows[block]])


def join_columns(*parts: Floats) -> Floats:
    """Return float64 arrays of shape (rows,) or (rows, columns) side by side.

    Each column is contiguous, like those of a design.
    """
    return np.vstack([part.T for part in parts]).T


def with_constant(block: Floats, center: Floats) -> Floats:
    """Subtract a center from float64 of shape (rows, columns), and append a column of ones."""
    result = np.empty((len(center) + 1, len(block))).T
    np.subtract(block, center, out=result[:, :-1])
    result[:, -1] = 1
    return result


def sum_powers(matrix: Matrix) -> Floats:
    """Return the sums of the columns and of their squares, as float64 of shape (2, columns)."""
    by_block = [(block.sum(0), np.einsum("ij,ij->j", block, block)) for block in blocks_of(matrix)]
    return np.asarray(np.sum(by_block, axis=0))


def sum_groups(matrix: Matrix, groups: NDArray[np.intp], count: int) -> Floats:
    """Return the sums of ``count`` groups of rows, as float64 of shape (count, columns).

    ``groups`` ascends, and has the shape (rows,).
    """
    sums = np.zeros((count, matrix[:0].shape[1]))
    for block in row_blocks(len(matrix)):
        starts = np.flatnonzero(np.diff(groups[block], prepend=-1))
        sums[groups[block][starts]] += np.add.reduceat(matrix[block], starts)
    return sums
