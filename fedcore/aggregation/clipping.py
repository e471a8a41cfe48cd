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


def clip_update(weights: ModelBytes, base: ModelBytes, limit: float) -> float:
    """Scale ``weights - base`` down in place if its L2 norm exceeds ``limit``, and return the norm
    before clipping.

    The norm covers all trained tensors, and the limit holds for the values as they are stored,
    after rounding. An update whose norm is not finite is left unchanged, so that validation can
    name the tensor.
    """

    def chunks() -> Iterator[tuple[Dtype, Raw, Raw]]:
        return (
            (dtype_of(chunk[0]), weights.view(*chunk), base.view(*chunk))
            for chunk in trained_chunks(base.layout)
        )

    def norm_after(factor: float) -> float:
        deltas = (
            dtype.subtract(_scale(dtype, new, old, factor), old) for dtype, new, old in chunks()
        )
        return math.sqrt(sum(float(np.square(delta).sum()) for delta in deltas))

    with np.errstate(all="ignore"):
        norm = norm_after(1.0)
        if limit < norm < math.inf:
            factors = (limit / norm * (1 - margin) for margin in _MARGINS)
            # Stay just below the limit, because the check of maxNorm adds the squares in another
            # order.
            factor = next(
                (factor for factor in factors if norm_after(factor) <= limit * (1 - 2**-30)), 0.0
            )
            for dtype, new, old in chunks():
                new[:] = _scale(dtype, new, old, factor)
    return norm


def _scale(dtype: Dtype, new: Raw, old: Raw, factor: float) -> Raw:
    """Return ``old + factor * (new - old)``."""
    if factor == 1:
        return new
    scaled = np.empty_like(old)
    dtype.store(dtype.doubles(old)[0] + factor * dtype.subtract(new, old), scaled)
    return np.where(new == old, old, scaled)
