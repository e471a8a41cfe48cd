"""``aggregation.clipNorm``: scale the delta of an update down to a maximum L2 norm.

References
----------
Sun, Kairouz, Suresh and McMahan, Can You Really Backdoor Federated Learning?, 2019,
arXiv:1911.07963: norm clipping.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.update import trained_chunks

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.update import ModelBytes

_MARGINS = (2**-20, 2**-14, 2**-8, 2**-4, 2**-2, 0.51)
"""Margins below the limit that are tried in turn, until the norm is within it after rounding.
Rounding at most doubles a delta."""
_SUMMATION_MARGIN = 2**-30
"""The norm stays this far below the limit, because the check of ``maxNorm`` adds the squares in a
different order."""


def clip_update(weights: ModelBytes, base: ModelBytes, limit: float) -> float:
    """Scale ``weights - base`` down in place if its L2 norm exceeds ``limit``.

    Return the norm before clipping.

    The norm covers all trained tensors, and the limit holds for the values as they are stored,
    after rounding. An update whose norm is not finite is left unchanged, so that validation can
    name the tensor.
    """
    with np.errstate(all="ignore"):
        norm = _scaled_norm(weights, base, factor=1.0)
        if limit < norm < math.inf:
            factor = _find_factor(weights, base, norm, limit)
            for dtype, new, old in _chunks(weights, base):
                new[:] = _scale(dtype, new, old, factor)
    return norm


def _find_factor(weights: ModelBytes, base: ModelBytes, norm: float, limit: float) -> float:
    """Return a factor for the delta that keeps its norm within the limit even after rounding."""
    for margin in _MARGINS:
        factor = limit / norm * (1 - margin)
        if _scaled_norm(weights, base, factor) <= limit * (1 - _SUMMATION_MARGIN):
            return factor
    return 0.0


def _scaled_norm(weights: ModelBytes, base: ModelBytes, factor: float) -> float:
    """Return the L2 norm that the delta would have after it is scaled and rounded to its dtypes."""
    deltas = (
        dtype.subtract(_scale(dtype, new, old, factor), old)
        for dtype, new, old in _chunks(weights, base)
    )
    return math.sqrt(sum(float(np.square(delta).sum()) for delta in deltas))


def _chunks(weights: ModelBytes, base: ModelBytes) -> Iterator[tuple[Dtype, Raw, Raw]]:
    """Yield the dtype, the new values and the old values of each chunk of the trained tensors."""
    for tensor, start, count in trained_chunks(base.layout):
        yield dtype_of(tensor), weights.view(tensor, start, count), base.view(tensor, start, count)


def _scale(dtype: Dtype, new: Raw, old: Raw, factor: float) -> Raw:
    """Return ``old + factor * (new - old)``."""
    if factor == 1:
        return new
    scaled = np.empty_like(old)
    dtype.store(dtype.doubles(old)[0] + factor * dtype.subtract(new, old), scaled)
    # A value that has not changed keeps its bits, even if it is negative zero or NaN.
    return np.where(new == old, old, scaled)
