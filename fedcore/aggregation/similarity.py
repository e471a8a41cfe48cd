"""``aggregation.compareUpdates``: the norm of each update's delta, and its similarity to the rest.

A delta is one vector of all trained floats (`fedcore.aggregation.tensors.roles`), as for
``aggregation.maxNorm``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.update import trained_chunks

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, StoredFile, UpdateFile
    from fedcore.aggregation.tensors.safetensors_header import Tensor

_PIECE_VALUES = 2**16
_MAX_VALUES_IN_MEMORY = 2**20
"""Maximum number of values, across all updates, that a comparison holds in memory."""


class Comparison(NamedTuple):
    """How one update compares with the others of its round."""

    worker: str
    norm: float | None
    """L2 norm of its delta; None if the squared norm overflows float64."""
    cosine: float | None
    """Cosine similarity between its delta and the mean of the others, from -1 to 1; None if either
    is zero or has no norm."""
    group: int | None = None
    """Set under secure aggregation, where both numbers describe the mean of the update's group."""


def compare_updates(base: BaseVersion, updates: Sequence[UpdateFile]) -> list[Comparison]:
    """Compare each update with the mean of the others, weighted by samples.

    Each file is read once; the result is sorted by index.

    The update itself is excluded from that mean. Otherwise a large update would dominate the mean
    and agree with it best.
    """
    updates = sorted(updates, key=lambda update: update.index)

    samples = [update.samples for update in updates]
    norms, cosines = _norms_and_cosines(_read_deltas(base, updates), samples)
    return [
        Comparison(update.worker, _finite_or_none(norm), _finite_or_none(cosine))
        for update, norm, cosine in zip(updates, norms, cosines, strict=True)
    ]


def _read_deltas(base: BaseVersion, updates: Sequence[UpdateFile]) -> Iterator[NDArray[np.float64]]:
    """Yield the deltas of all updates, in chunks of shape (updates, values)."""
    chunk_values = min(_PIECE_VALUES, _MAX_VALUES_IN_MEMORY // len(updates))
    for tensor, start, count in trained_chunks(base.layout, chunk_values):
        dtype = dtype_of(tensor)
        old = _read(base, tensor, start, count)
        yield np.stack(
            [dtype.subtract(_read(update, tensor, start, count), old) for update in updates]
        )


def _norms_and_cosines(
    chunks: Iterator[NDArray[np.float64]], samples: Sequence[int]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the norm of each delta, and its cosine with the weighted sum of the other deltas.

    The sum has the same direction as the mean. Both results have the shape (updates,).
    """
    weights = np.array(samples, np.float64)[:, None]
    delta_squares, other_squares, products = np.zeros((3, len(samples)))
    with np.errstate(all="ignore"):
        for deltas in chunks:
            others = _sum_others(deltas * weights)
            delta_squares += _dot_rows(deltas, deltas)
            other_squares += _dot_rows(others, others)
            products += _dot_rows(deltas, others)
        norms = np.sqrt(delta_squares)
        norm_products = norms * np.sqrt(other_squares)
        # Dividing by a norm that has overflowed would give a cosine of 0 instead of none.
        cosines = np.where(np.isfinite(norm_products), products / norm_products, np.nan)
        return norms, cosines.clip(-1, 1)


def _dot_rows(first: NDArray[np.float64], second: NDArray[np.float64]) -> Any:
    return np.einsum("ij,ij->i", first, second)


def _read(file: StoredFile, tensor: Tensor, start: int, count: int) -> Raw:
    dtype = dtype_of(tensor)
    index = file.checked.layout.indices[tensor.name]
    return file.values(index, start * dtype.size, np.empty(count, dtype.unsigned))


def _sum_others(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return for each row the sum of all other rows.

    One pass adds the rows before it, and a second pass those after it. Subtracting a huge row from
    the total instead would leave only rounding errors.
    """
    others = np.zeros_like(rows)
    forwards = range(len(rows))
    for order in (forwards, reversed(forwards)):
        running_sum = np.zeros(rows.shape[1])
        for index in order:
            others[index] += running_sum
            running_sum += rows[index]
    return others


def _finite_or_none(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
