"""Find bin edges from summed counts on a public grid.

The grid is the set of float32 numbers. In ascending order, each has a 32-bit *key*, and a *cell* is
a range of keys with the same leading bits. The sites first count their values in 4,096 cells, and
then in the 32 parts of each cell that is still too full. So the edges need no bounds from the user,
suit any scale, and do not depend on which site has which row.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

STEPS = ((20, 4096), (15, 32), (10, 32), (5, 32), (0, 32))
"""For each round: the binary logarithm of the width of a part, and the number of parts of a
cell."""
_SIGN = 2**31
_INFINITY = 0x7F800000


def to_numbers(keys: NDArray[np.int64]) -> NDArray[np.float32]:
    """Return the float32 numbers with these int64 keys, in the same shape.

    Keys beyond the finite numbers give infinity.
    """
    keys = keys.clip(_SIGN - 1 - _INFINITY, _SIGN + _INFINITY)
    bits = np.where(keys >= _SIGN, keys - _SIGN, 2 * _SIGN - 1 - keys)
    return bits.astype(np.uint32).view(np.float32)


def count_parts(
    values: NDArray[np.float32], cells: NDArray[np.int64], step: int
) -> NDArray[np.int64]:
    """Count the finite values, of shape (n,), in the parts of cells with these first keys.

    Return int64 of shape (cells, parts).
    """
    shift, parts = STEPS[step]
    bounds = to_numbers(cells[:, None] + (np.arange(parts + 1) << shift))
    if len(cells):  # otherwise, sorting would waste time
        values = np.sort(values)
    return np.diff(np.searchsorted(values, bounds))


def new_grid() -> Weights:
    """Return what is known about a column at first, as int64 arrays of shape (cells,).

    ``open`` has the cells to divide next; ``starts`` and ``counts`` describe the cells that are
    final.
    """
    return {
        "open": np.zeros(1, np.int64),
        "starts": np.zeros(0, np.int64),
        "counts": np.zeros(0, np.int64),
    }


def refine(grid: Weights, sums: NDArray[np.int64], step: int, max_bins: int) -> Weights:
    """Return the next grid, given the sums of `count_parts`: int64 of shape (open cells, parts).

    At most 2 * max_bins cells stay open.
    """
    shift, parts = STEPS[step]
    part_starts = grid["open"][:, None] + (np.arange(parts) << shift)
    starts = part_starts[sums > 0]
    counts = sums[sums > 0]
    all_counts = np.concatenate([grid["counts"], counts])
    has_few_values = len(all_counts) <= max_bins  # each may get a bin of its own
    is_too_full = counts > max(_bin_size(all_counts, max_bins) / 2, 1)
    divide = (has_few_values | is_too_full) & (shift > 0)
    return {
        "open": starts[divide],
        "starts": np.concatenate([grid["starts"], starts[~divide]]),
        "counts": np.concatenate([grid["counts"], counts[~divide]]),
    }


def choose_edges(grid: Weights, max_bins: int) -> NDArray[np.float32]:
    """Return the lower edges of all bins but the first, as ascending float32 of shape (bins - 1,).

    Bins are about equally full.
    """
    order = np.argsort(grid["starts"])
    starts = grid["starts"][order]
    counts = grid["counts"][order]
    if len(starts) > max_bins:
        weights = np.minimum(counts, _bin_size(counts, max_bins))
        middles = (np.cumsum(weights) - weights / 2) / weights.sum()
        _, first_cells = np.unique(np.floor(middles * max_bins), return_index=True)
        starts = starts[first_cells]
    return to_numbers(starts[1:])


def count_bins(edges: NDArray[np.float32]) -> tuple[int, ...]:
    """Return the number of bins of each feature, with that for missing values.

    ``edges`` is float32 of shape (features, max_bins - 1), padded with NaN.
    """
    return tuple(np.sum(~np.isnan(edges), axis=1) + 2)


def _bin_size(counts: NDArray[np.int64], max_bins: int) -> float:
    """Return the number of values for each bin.

    A cell that would fill several, such as the 0 of a sparse column, takes only one.
    """
    size = float(counts.sum())
    while len(counts) > max_bins:
        smaller = np.minimum(counts, size).sum() / max_bins
        if smaller >= 0.99 * size:
            break
        size = smaller
    return size
