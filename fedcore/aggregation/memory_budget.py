"""Memory limit for the exact sums of a round.

Values of very different magnitudes need wide accumulators, so a worker whose training has diverged
could multiply their size. Its update is rejected instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.exact_sum import PLANE_BITS
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, NO_EXPONENT

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.dtypes import Exponents
    from fedcore.aggregation.tensors.model_file import CheckedLayout


_SAMPLES_BITS = 20
"""Extra bits that a sum needs for the weights. It is a constant, so that other workers' sample
counts do not affect whether an update is refused.
"""
_INTEGER_BITS = 62
_BLOCK_BYTES = 8 * BLOCK_VALUES
_DOUBLE_PLANES = 4
"""Number of planes that ordinary float64 values may need."""
_MIN_BYTES = 2**20
_ANY = np.array([[-87], [64]], np.int16)
"""The expected range where the global model is all zeros, as in a linear model's first round:
float32 values from 2**-64 to 2**64."""
_SHARE_OF_ONE = 1 / 8
_SHARE_OF_ALL = 4


class MemoryBudget:
    """The memory for the sums of one round.

    On top of what the global model needs, one update may use an eighth of the memory of the 64-bit
    sums. All updates together may use four times the memory of those sums, or 1 MiB if that is
    more.

    Parameters
    ----------
    base : CheckedLayout
        The global model from which the workers train.
    """

    def __init__(self, base: CheckedLayout) -> None:
        self._layout = base.layout
        exponents = self._joined(base)
        self._base = self._all = np.where(exponents[1] == -NO_EXPONENT, _ANY, exponents)
        self._ends = np.cumsum([exponents.shape[1] for exponents in base.exponents], dtype=np.int64)
        usual = np.array(
            [_DOUBLE_PLANES if tensor.dtype == "F64" else 0 for tensor in base.layout.tensors],
            np.int16,
        )
        self._usual = np.maximum(
            _planes(self._base), np.repeat(usual, np.diff(self._ends, prepend=0))
        )
        sums = self._usual.size * _BLOCK_BYTES
        self._limit, self._total = (
            max(_MIN_BYTES, int(sums * share)) for share in (_SHARE_OF_ONE, _SHARE_OF_ALL)
        )
        self._judged: tuple[CheckedLayout, Exponents] | None = None
        """Cache for `add`: the update that `refusal` checked last, and the exponent range of all
        updates including it."""

    def refusal(self, update: CheckedLayout) -> str | None:
        """Return why an update does not fit in the budget, or None."""
        exponents = self._joined(update)
        union = _union(self._all, exponents)
        self._judged = update, union
        widest = int((union[1] - union[0]).max(initial=0)) + _SAMPLES_BITS
        # Enough to decide for a small model.
        if -(-widest // PLANE_BITS) * self._usual.size * _BLOCK_BYTES <= self._limit:
            return None
        together = self._more_planes(union).sum() * _BLOCK_BYTES
        if together <= self._limit:
            return None
        planes = self._more_planes(_union(self._base, exponents))
        alone = planes.sum() * _BLOCK_BYTES
        if alone <= self._limit and together <= self._total:
            return None
        worst = int(np.argmax([part.sum() for part in np.split(planes, self._ends[:-1])]))
        return (
            "its values differ so much from the global model, most in tensor "
            f"{self._layout.tensors[worst].name!r}, that exact sums would need {alone / 1e6:.0f} "
            f"MB more; allowed: {self._limit / 1e6:.0f} MB. Has training diverged?"
        )

    def add(self, update: CheckedLayout) -> None:
        """Count an update that was accepted."""
        judged, self._judged = self._judged, None
        self._all = (
            judged[1]
            if judged is not None and judged[0] is update
            else _union(self._all, self._joined(update))
        )

    def _joined(self, checked: CheckedLayout) -> Exponents:
        """Return the exponents of all blocks, in the order of the global model."""
        indices = checked.layout.indices
        parts = [checked.exponents[indices[tensor.name]] for tensor in self._layout.tensors]
        return (
            parts[0]
            if len(parts) == 1
            else np.concatenate([np.empty((2, 0), np.int16), *parts], axis=1)
        )

    def _more_planes(self, exponents: Exponents) -> Exponents:
        """Return how many more planes each block needs than usual."""
        return np.maximum(_planes(exponents) - self._usual, 0)


def _planes(exponents: Exponents) -> Exponents:
    """Return how many planes the sums of each block need."""
    bits = exponents[1] - exponents[0] + np.int16(_SAMPLES_BITS)
    return np.where(bits > _INTEGER_BITS, -(-bits // PLANE_BITS), np.int16(0))


def _union(one: Exponents, other: Exponents) -> Exponents:
    union = np.minimum(one, other)
    np.maximum(one[1], other[1], out=union[1])
    return union
