"""Memory limit for the exact sums of a round.

Values of very different magnitudes need wide accumulators, so a worker whose training has diverged
could multiply their size. Its update is rejected instead.

A *block* is 64 consecutive values of a tensor. Its *range* is the pair of exponents (low, high)
between which all bits of its values lie. A block whose range is too wide for 64-bit sums needs
*planes*: each is one more 64-bit integer per value (see `fedcore.aggregation.exact_sum`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.exact_sum import PLANE_BITS
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, NO_EXPONENT, ceil_div

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.dtypes import Exponents
    from fedcore.aggregation.tensors.model_file import CheckedLayout


_SAMPLE_COUNT_BITS = 20
"""Extra bits that a sum needs for the weights. It is a constant, so that other workers' sample
counts do not affect whether an update is refused.
"""
_ACCUMULATOR_BITS = 62
"""A sum of up to this many bits needs no planes."""
_BLOCK_BYTES = 8 * BLOCK_VALUES
"""Memory for the int64 of one block, in the accumulators or in one plane."""
_DOUBLE_PLANES = 4
"""Number of planes that ordinary float64 values may need."""
_MIN_BYTES = 2**20
_RANGE_FOR_ZEROS = np.array([[-87], [64]], np.int16)
"""The expected range where the global model is all zeros, as in a linear model's first round:
float32 values from 2**-64 to 2**64."""
_SHARE_PER_UPDATE = 1 / 8
_SHARE_PER_ROUND = 4


class MemoryBudget:
    """The memory for the sums of one round.

    On top of what the global model needs, one update may use an eighth of the memory of the 64-bit
    sums. All updates together may use four times the memory of those sums. Each of the two limits
    is at least 1 MiB.

    Parameters
    ----------
    base : CheckedLayout
        The global model from which the workers train.
    """

    def __init__(self, base: CheckedLayout) -> None:
        """Compute the planes that the global model needs, and the two limits on further ones."""
        self._layout = base.layout
        exponents = self._block_ranges(base)  # shape (2, blocks)
        _, highs = exponents
        # A block of zeros has no range, so assume an ordinary one for the updates to it.
        is_zero = highs == -NO_EXPONENT
        self._base_range = np.where(is_zero, _RANGE_FOR_ZEROS, exponents)
        self._round_range = self._base_range
        """The exponent range of each block in the global model and all accepted updates."""

        # The planes that the global model itself needs are not counted against an update.
        # `base.exponents` has one array of shape (2, blocks) for each tensor.
        block_counts = np.array([ranges.shape[1] for ranges in base.exponents], np.int64)
        self._tensor_ends = np.cumsum(block_counts)
        """For each tensor, the index after its last block."""
        # The sums of float64 values use planes however narrow their range is.
        planes_by_tensor = [
            _DOUBLE_PLANES if tensor.dtype == "F64" else 0 for tensor in base.layout.tensors
        ]
        planes_by_block = np.repeat(np.array(planes_by_tensor, np.int16), block_counts)
        self._base_planes = np.maximum(_count_planes(self._base_range), planes_by_block)

        self._accumulator_bytes = self._base_planes.size * _BLOCK_BYTES
        self._update_limit = max(_MIN_BYTES, int(self._accumulator_bytes * _SHARE_PER_UPDATE))
        self._round_limit = max(_MIN_BYTES, self._accumulator_bytes * _SHARE_PER_ROUND)

        # `refusal` stores its last update and the resulting ranges here, so that `add` can reuse
        # them.
        self._last_checked: CheckedLayout | None = None
        self._range_with_last_checked = self._round_range

    def refusal(self, update: CheckedLayout) -> str | None:
        """Return why an update does not fit in the budget, or None.

        The update is not counted against the budget until it is passed to `add`.
        """
        exponents = self._block_ranges(update)
        round_range = _union(self._round_range, exponents)

        # Cache the ranges, so that `add` need not compute them again for this update.
        self._last_checked = update
        self._range_with_last_checked = round_range

        # A shortcut for small models: accept the update if the limit for one update would hold even
        # if every block needed as many planes as the widest block.
        low, high = round_range
        widest_bits = int((high - low).max(initial=0)) + _SAMPLE_COUNT_BITS
        # One plane for all blocks takes as much memory as the accumulators.
        worst_case_bytes = ceil_div(widest_bits, PLANE_BITS) * self._accumulator_bytes
        if worst_case_bytes <= self._update_limit:
            return None

        # A second shortcut: if this update and the accepted ones together stay within the limit for
        # one update, both limits hold.
        round_bytes = self._extra_planes(round_range).sum() * _BLOCK_BYTES
        if round_bytes <= self._update_limit:
            return None

        # Measure this update by itself, and check each of the two limits.
        update_planes = self._extra_planes(_union(self._base_range, exponents))  # shape (blocks,)
        update_bytes = update_planes.sum() * _BLOCK_BYTES
        if update_bytes > self._update_limit:
            excess = _describe_excess(update_bytes, self._update_limit)
        elif round_bytes > self._round_limit:
            excess = _describe_excess(round_bytes, self._round_limit)
            excess = f"together with the round's other updates, {excess}"
        else:
            return None

        # The message names the tensor for which this update needs the most extra planes.
        planes_by_tensor = [part.sum() for part in np.split(update_planes, self._tensor_ends[:-1])]
        worst_tensor = self._layout.tensors[int(np.argmax(planes_by_tensor))]
        return (
            "its values differ so much from the global model, most in tensor "
            f"{worst_tensor.name!r}, that {excess}. Has training diverged?"
        )

    def add(self, update: CheckedLayout) -> None:
        """Count an update that was accepted."""
        if update is self._last_checked:
            self._round_range = self._range_with_last_checked
        else:
            self._round_range = _union(self._round_range, self._block_ranges(update))
        self._last_checked = None

    def _block_ranges(self, checked: CheckedLayout) -> Exponents:
        """Return the exponents of all blocks of a file, in the order of the global model."""
        indices = checked.layout.indices
        parts = [checked.exponents[indices[tensor.name]] for tensor in self._layout.tensors]
        if not parts:
            return np.empty((2, 0), np.int16)
        if len(parts) == 1:
            return parts[0]  # saves a copy
        return np.concatenate(parts, axis=1)

    def _extra_planes(self, exponents: Exponents) -> Exponents:
        """Return how many planes each block needs beyond those of the global model."""
        return np.maximum(_count_planes(exponents) - self._base_planes, 0)


def _describe_excess(needed_bytes: int, limit_bytes: int) -> str:
    return (
        f"exact sums would need {needed_bytes / 1e6:.0f} MB more; "
        f"allowed: {limit_bytes / 1e6:.0f} MB"
    )


def _count_planes(exponents: Exponents) -> Exponents:
    """Return how many planes the sums of each block need."""
    low, high = exponents
    bits = high - low + np.int16(_SAMPLE_COUNT_BITS)
    return np.where(bits > _ACCUMULATOR_BITS, ceil_div(bits, PLANE_BITS), np.int16(0))


def _union(first: Exponents, second: Exponents) -> Exponents:
    """Return the ranges that cover both: the minimum of the lows and the maximum of the highs."""
    union = np.minimum(first, second)
    np.maximum(first[1], second[1], out=union[1])
    return union
