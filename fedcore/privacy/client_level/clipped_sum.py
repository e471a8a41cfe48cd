"""The sum of clipped deltas.

No client can change it by more than the clipping norm, whatever it sends.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.errors import InvalidResultError, UpdateRefusedError
from fedcore.aggregation.tensors.model_file import PartialSumFile
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.update import is_trained, trained_chunks
from fedcore.aggregation.tensors.weights_file import WeightsFile

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor

_BITS = 32
"""Precision of a delta relative to the clipping norm. The sum of a million deltas is still exact in
float64."""
_NAME = "clipped_sum"


def check_tensors(layout: Layout) -> None:
    """Raise `InvalidResultError` unless each tensor holds trained floats or is a constant.

    Noise would make a variance negative and a counter meaningless, and without noise they would
    reveal the data.
    """
    for tensor in layout.tensors:
        role = layout.role(tensor.name)
        if not tensor.values or role is TensorRole.CONSTANT or is_trained(layout, tensor):
            continue
        if role is TensorRole.STATISTIC:
            problem = "is a buffer or statistic"
        else:
            problem = f"has the dtype {tensor.dtype}"
        raise InvalidResultError(
            f"client-level differential privacy cannot protect tensor {tensor.name!r}, which "
            f"{problem}; use GroupNorm instead of BatchNorm, keep the tensor on the client, or "
            'give it the role "constant"'
        )


class ClippedSum:
    """Adds deltas with equal weights, each clipped to one L2 norm over all trained tensors.

    Deltas are rounded towards zero, which cannot lengthen them, and added as integers. So the sum
    depends neither on the order of the updates nor on how they are divided among processes.

    Parameters
    ----------
    base : BaseVersion
        The global model from which the clients trained.
    clip : float
        Maximum L2 norm of a delta.

    Raises
    ------
    InvalidResultError
        See `check_tensors`.
    """

    def __init__(self, base: BaseVersion, clip: float) -> None:
        check_tensors(base.layout)
        self._base = base
        self._clip = clip
        _, clip_exponent = math.frexp(clip)
        self._unit = math.ldexp(1.0, clip_exponent - _BITS)
        """The power of two in whose multiples the sum is counted."""
        self._chunks = list(trained_chunks(base.layout))
        self.size = sum(count for _, _, count in self._chunks)
        """Number of values in all trained tensors."""
        self._total = np.zeros(self.size, np.int64)

    def add(self, *updates: UpdateFile) -> None:
        """Add updates, or sums that `encode` has written.

        A delta whose norm is not finite counts as zero.

        Raises
        ------
        UpdateRefusedError
            An update or a sum does not match the global model.
        """
        for update in updates:
            if isinstance(update, PartialSumFile):
                self._merge(update)
            else:
                self._add(update)

    def values(self, start: int, count: int) -> NDArray[np.float64]:
        """Return a part of the sum as float64 of shape (count,).

        ``start`` counts through the trained tensors in the order of the file.
        """
        return self._total[start : start + count].astype(np.float64) * self._unit

    def encode(self) -> memoryview:
        """Return the sum as a safetensors file. Its size does not reveal the number of updates."""
        return WeightsFile.encode({_NAME: self._total}).body

    def _add(self, update: UpdateFile) -> None:
        """Clip the delta of one update, and add it to the total."""
        update.check_layout(self._base.layout)

        # 1. Measure the norm. The update is read twice, which avoids a float64 copy of all of it.
        with np.errstate(over="ignore", invalid="ignore"):
            squares = sum(
                float(np.square(self._delta(update, *chunk)).sum()) for chunk in self._chunks
            )
        norm = math.sqrt(squares)
        if not math.isfinite(norm):
            return  # such a delta cannot be clipped, so it counts as zero

        # 2. Clip the delta and express it in multiples of `_unit`, as the total is. The conversion
        # to int64 rounds towards zero.
        factor = self._clip / max(norm, self._clip) / self._unit
        position = 0
        for tensor, start, count in self._chunks:
            total = self._total[position : position + count]
            total += (self._delta(update, tensor, start, count) * factor).astype(np.int64)
            position += count

    def _delta(
        self, update: UpdateFile, tensor: Tensor, start: int, count: int
    ) -> NDArray[np.float64]:
        new = update.copy_values(tensor, start, count)
        old = self._base.copy_values(tensor, start, count)
        return dtype_of(tensor).subtract(new, old)

    def _merge(self, partial: PartialSumFile) -> None:
        tensors = partial.checked.layout.tensors
        contents = [(tensor.name, tensor.dtype, tensor.shape) for tensor in tensors]
        if contents != [(_NAME, "I64", (self.size,))]:
            raise UpdateRefusedError(
                f"the upload of {partial.worker} is not a sum of clipped deltas of this model; "
                "upgrade the worker"
            )
        self._total += partial.copy_values(tensors[0], 0, self.size).view(np.int64)
