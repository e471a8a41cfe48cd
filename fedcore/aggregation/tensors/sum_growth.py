"""Limit on how much one update may enlarge the exact sums of a round.

Values of very different magnitudes need wide sums, which are slow and take several times the room.
So the update of a worker whose training has diverged is rejected.

A *block* is 64 consecutive values of a tensor. Its *range* is the pair of exponents (low, high)
between which all bits of its values lie. A block whose range is too wide for 64-bit sums needs
*planes*: each is one more 64-bit integer per value (see `fedcore.aggregation.exact_sum`).
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import (
    BLOCK_VALUES,
    NO_EXPONENT,
    PLANE_BITS,
    ceil_div,
    count_blocks,
    dtype_of,
)

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.dtypes import Exponents, Raw
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor


_SAMPLE_COUNT_BITS = 20
"""Extra bits that a sum needs for the weights. It is a constant, so that other workers' sample
counts do not affect whether an update is refused.
"""
_ACCUMULATOR_BITS = 62
"""A sum of up to this many bits needs no planes."""
_BLOCK_BYTES = 8 * BLOCK_VALUES
"""Size of the int64 of one block, in the accumulators or in one plane."""
_DOUBLE_PLANES = 4
"""Number of planes that ordinary float64 values may need."""
_MAX_PLANES = 10
_MAX_DOUBLE_PLANES = 67
"""Number of planes that cover all finite float64 values. `_MAX_PLANES` cover other dtypes."""
_RANGE_FOR_ZEROS = (-87, 64)
"""The expected range where the global model is all zeros, as in a linear model's first round:
float32 values from 2**-64 to 2**64."""
_ALLOWED_SHARE = 1 / 8
_MIN_ALLOWED_BYTES = 16 * 2**20


class SumGrowth:
    """Measures, piece by piece, the planes that an update needs beyond those of the global model.

    They may take an eighth of the size of the 64-bit sums, or 16 MiB if that is more.

    Parameters
    ----------
    layout : Layout
        The tensors of the global model.

    Attributes
    ----------
    can_exceed_limit : bool
        False for a model so small that its updates need not be measured.
    """

    def __init__(self, layout: Layout) -> None:
        accumulator_bytes = 0
        worst_case_bytes = 0
        for tensor in layout.tensors:
            plane_bytes = count_blocks(tensor.values) * _BLOCK_BYTES
            max_planes = _MAX_DOUBLE_PLANES if tensor.dtype == "F64" else _MAX_PLANES
            accumulator_bytes += plane_bytes
            worst_case_bytes += max_planes * plane_bytes
        self._allowed_bytes = max(_MIN_ALLOWED_BYTES, int(accumulator_bytes * _ALLOWED_SHARE))
        self.can_exceed_limit = worst_case_bytes > self._allowed_bytes
        self._bytes_by_tensor: Counter[str] = Counter()

    def add(self, tensor: Tensor, ranges: Exponents, base_values: Raw) -> None:
        """Count some blocks of the update.

        ``ranges`` has their exponents, as int16 of shape (2, blocks). ``base_values`` has the bits
        of the same blocks in the global model, as unsigned integers of shape (n,).
        """
        # 1. A block of zeros has no range, so assume an ordinary one for the updates to it.
        base_low, base_high = dtype_of(tensor).exponents(base_values)
        is_zero = base_high == -NO_EXPONENT
        base_low[is_zero], base_high[is_zero] = _RANGE_FOR_ZEROS

        # 2. Find the blocks whose sums need planes. With trained weights, there are hardly any.
        low = np.minimum(ranges[0], base_low)
        high = np.maximum(ranges[1], base_high)
        wide = np.flatnonzero(high - low > _ACCUMULATOR_BITS - _SAMPLE_COUNT_BITS)
        if not wide.size:
            return

        # 3. The planes that the global model itself needs are not counted against the update. The
        # sums of float64 values use planes however narrow their range is.
        base_planes = _count_planes(base_low[wide], base_high[wide])
        if tensor.dtype == "F64":
            base_planes = np.maximum(base_planes, _DOUBLE_PLANES)
        extra_planes = np.maximum(_count_planes(low[wide], high[wide]) - base_planes, 0)
        self._bytes_by_tensor[tensor.name] += int(extra_planes.sum()) * _BLOCK_BYTES

    def excess(self) -> str | None:
        """Return why the update is rejected, or None if it is within the limit."""
        needed_bytes = self._bytes_by_tensor.total()
        if needed_bytes <= self._allowed_bytes:
            return None
        [(worst_tensor, _)] = self._bytes_by_tensor.most_common(1)
        return (
            f"its values differ so much from the global model, most in tensor {worst_tensor!r}, "
            f"that exact sums would need {needed_bytes / 1e6:.0f} MB more; allowed: "
            f"{self._allowed_bytes / 1e6:.0f} MB. Has training diverged?"
        )


def _count_planes(low: Exponents, high: Exponents) -> Exponents:
    """Return how many planes the sums of each block need. All arrays have the shape (blocks,)."""
    bits = high - low + np.int16(_SAMPLE_COUNT_BITS)
    return np.where(bits > _ACCUMULATOR_BITS, ceil_div(bits, PLANE_BITS), np.int16(0))
