"""What updates have changed: how long their differences to the base are, where they point, and how to shorten one.

A difference is one vector of all trained floats (`fedcore.aggregation.roles`), as for ``aggregation.maxNorm``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore.aggregation.dtypes import DtypeKind, dtype_of
from fedcore.aggregation.roles import Role

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.dtypes import Dtype, Raw
    from fedcore.aggregation.model_file import BaseVersion, StoredFile, UpdateFile
    from fedcore.aggregation.safetensors_header import Layout, Tensor

_PIECE_VALUES = 2**16
_HELD_VALUES = 2**20
"""Most values of all updates together that a comparison has in memory."""
_MARGINS = (2**-20, 2**-14, 2**-8, 2**-4, 2**-2, 0.51)
"""How far below its limit a clipped norm is aimed, in turn, until it is within it after rounding. Rounding at most doubles a change."""


class Comparison(NamedTuple):
    """One update beside the others of its round."""

    worker: str
    norm: float | None
    """L2 norm of its difference; None if its square is beyond float64."""
    cosine: float | None
    """Cosine similarity of its difference and the mean of the others, from -1 to 1; None if one of the two is zero or has no norm."""


def compare_updates(base: BaseVersion, updates: Sequence[UpdateFile]) -> list[Comparison]:
    """Compare each update with the mean of the others, weighted by samples. Each file is read once; the result is sorted by index.

    The update is left out of that mean, because a long one would otherwise make the mean, and agree with it best of all.
    """
    updates = sorted(updates, key=lambda update: update.index)
    samples = np.array([[update.samples] for update in updates], np.float64)
    sums = np.zeros((3, len(updates)))
    with np.errstate(all="ignore"):
        for tensor, start, count in _pieces(base.layout, min(_PIECE_VALUES, _HELD_VALUES // len(updates))):
            old = _read(base, tensor, start, count)
            own = np.stack([dtype_of(tensor).subtract(_read(update, tensor, start, count), old) for update in updates])
            others = _sum_others(own * samples)
            sums += [np.einsum("ij,ij->i", *pair) for pair in ((own, own), (others, others), (own, others))]
        norms, lengths = np.sqrt(sums[0]), np.sqrt(sums[:2]).prod(axis=0)
        cosines = np.where(np.isfinite(lengths), sums[2] / lengths, np.nan).clip(-1, 1)
    return [Comparison(update.worker, _known(norm), _known(cosine)) for update, norm, cosine in zip(updates, norms, cosines, strict=True)]


def clip_update(layout: Layout, base: memoryview, update: memoryview, limit: float) -> float:
    """Scale the difference down in place if its L2 norm is above ``limit``, and return the norm that it had.

    ``base`` and ``update`` are complete files with this layout. The limit holds for the values as they are stored, after rounding. An
    update whose norm is not finite stays as it is, for the checks that name what is wrong with it.

    References
    ----------
    Sun, Kairouz, Suresh and McMahan, Can You Really Backdoor Federated Learning?, 2019, arXiv:1911.07963: norm clipping.
    """
    pieces = []
    for tensor, start, count in _pieces(layout, _PIECE_VALUES):
        dtype = dtype_of(tensor)
        offset = layout.header_bytes + tensor.offset + start * dtype.size
        new, old = (np.frombuffer(file, dtype.unsigned, count, offset) for file in (update, base))
        pieces.append((dtype, new, old))

    def measure(factor: float) -> float:
        changes = (dtype.subtract(_scale(dtype, new, old, factor), old) for dtype, new, old in pieces)
        return math.sqrt(sum(float(np.square(change).sum()) for change in changes))

    with np.errstate(all="ignore"):
        norm = measure(1.0)
        if limit < norm < math.inf:
            factors = (limit / norm * (1 - margin) for margin in _MARGINS)
            # Stay just below the limit: the check of maxNorm adds the squares in another order.
            factor = next((factor for factor in factors if measure(factor) <= limit * (1 - 2**-30)), 0.0)
            for dtype, new, old in pieces:
                new[:] = _scale(dtype, new, old, factor)
    return norm


def _pieces(layout: Layout, size: int) -> Iterator[tuple[Tensor, int, int]]:
    """Yield tensor, first value and number of values for the pieces of all trained floats."""
    for tensor in layout.tensors:
        if dtype_of(tensor).kind is DtypeKind.FLOAT and layout.role(tensor.name) is Role.TRAINED:
            for start in range(0, tensor.values, size):
                yield tensor, start, min(size, tensor.values - start)


def _read(file: StoredFile, tensor: Tensor, start: int, count: int) -> Raw:
    dtype = dtype_of(tensor)
    return file.values(file.checked.layout.indices[tensor.name], start * dtype.size, np.empty(count, dtype.unsigned))


def _scale(dtype: Dtype, new: Raw, old: Raw, factor: float) -> Raw:
    """Return the values that are ``factor`` of the way from the old to the new ones."""
    if factor == 1:
        return new
    moved = np.empty_like(old)
    dtype.store(dtype.doubles(old)[0] + factor * dtype.subtract(new, old), moved)
    return np.where(new == old, old, moved)


def _sum_others(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return for each row the sum of all others. Subtracting a huge row from the total would leave only rounding errors."""
    others = np.zeros_like(rows)
    for order in (range(len(rows)), reversed(range(len(rows)))):
        passed = np.zeros(rows.shape[1])
        for index in order:
            others[index] += passed
            passed += rows[index]
    return others


def _known(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
