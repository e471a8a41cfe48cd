"""``aggregation.compareUpdates``: the norm of each update's delta, and its cosine similarity to the
others.

A difference is one vector of all trained floats (`fedcore.aggregation.tensors.roles`), as for
``aggregation.maxNorm``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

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

    def differences() -> Iterator[NDArray[np.float64]]:
        for tensor, start, count in trained_chunks(
            base.layout, min(_PIECE_VALUES, _MAX_VALUES_IN_MEMORY // len(updates))
        ):
            old = _read(base, tensor, start, count)
            yield np.stack(
                [
                    dtype_of(tensor).subtract(_read(update, tensor, start, count), old)
                    for update in updates
                ]
            )

    compared = _compare(differences(), [update.samples for update in updates])
    return [
        Comparison(update.worker, *pair) for update, pair in zip(updates, compared, strict=True)
    ]


def _compare(
    differences: Iterator[NDArray[np.float64]], samples: Sequence[int]
) -> list[tuple[float | None, float | None]]:
    """Return the norm and cosine of each delta.

    The deltas arrive in chunks of shape (deltas, values).
    """
    weights = np.array(samples, np.float64)[:, None]
    sums = np.zeros((3, len(samples)))
    with np.errstate(all="ignore"):
        for own in differences:
            others = _sum_others(own * weights)
            sums += [
                np.einsum("ij,ij->i", *pair)
                for pair in ((own, own), (others, others), (own, others))
            ]
        norms, lengths = np.sqrt(sums[0]), np.sqrt(sums[:2]).prod(axis=0)
        cosines = np.where(np.isfinite(lengths), sums[2] / lengths, np.nan).clip(-1, 1)
    return [(_known(norm), _known(cosine)) for norm, cosine in zip(norms, cosines, strict=True)]


def _read(file: StoredFile, tensor: Tensor, start: int, count: int) -> Raw:
    dtype = dtype_of(tensor)
    return file.values(
        file.checked.layout.indices[tensor.name],
        start * dtype.size,
        np.empty(count, dtype.unsigned),
    )


def _sum_others(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return for each row the sum of all others.

    Subtracting a huge row from the total would leave only rounding errors.
    """
    others = np.zeros_like(rows)
    for order in (range(len(rows)), reversed(range(len(rows)))):
        passed = np.zeros(rows.shape[1])
        for index in order:
            others[index] += passed
            passed += rows[index]
    return others


def _known(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
