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

    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, StoredFile, UpdateFile
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor

_BITS = 32
"""Precision of a delta relative to the clipping norm. The sum of a million deltas is still exact in
float64."""
_NAME = "clipped_sum"


def check_tensors(layout: Layout) -> None:
    """Raise `InvalidResultError` unless each tensor is either trained and holds floats, or is a
    constant.

    Noise would make a variance negative and a counter meaningless, and without noise they would
    reveal the data.
    """
    for tensor in layout.tensors:
        role = layout.role(tensor.name)
        if tensor.values and role is not TensorRole.CONSTANT and not is_trained(layout, tensor):
            raise InvalidResultError(
                f"client-level differential privacy cannot protect tensor {tensor.name!r}, which "
                f"{'is a buffer or statistic' if role is TensorRole.STATISTIC else f'has the dtype {tensor.dtype}'}; "  # noqa: E501
                "use GroupNorm instead of BatchNorm, keep the tensor on the client, or give it "
                'the role "constant"'
            )


def read_chunk(file: StoredFile, tensor: Tensor, start: int, count: int) -> Raw:
    """Return a copy of ``count`` values of the same-named tensor from flat index ``start``, as
    unsigned integer bits of shape (count,).
    """
    raw = np.empty(count, dtype_of(tensor).unsigned)
    file.read(
        file.checked.layout.indices[tensor.name], start * raw.itemsize, raw.view(np.uint8).data
    )
    return raw


class ClippedSum:
    """Adds the deltas of updates with equal weights, each clipped to one L2 norm over all trained
    tensors.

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
        self._unit = math.ldexp(1.0, math.frexp(clip)[1] - _BITS)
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
        update.check_layout(self._base.layout)

        def delta(chunk: tuple[Tensor, int, int]) -> NDArray[np.float64]:
            return dtype_of(chunk[0]).subtract(
                read_chunk(update, *chunk), read_chunk(self._base, *chunk)
            )

        # Read the update twice, to avoid a float64 copy of it.
        with np.errstate(over="ignore", invalid="ignore"):
            norm = math.sqrt(sum(float(np.square(delta(chunk)).sum()) for chunk in self._chunks))
        if not math.isfinite(norm):
            return
        factor, position = self._clip / max(norm, self._clip) / self._unit, 0
        for chunk in self._chunks:
            self._total[position : position + chunk[2]] += (delta(chunk) * factor).astype(np.int64)
            position += chunk[2]

    def _merge(self, partial: PartialSumFile) -> None:
        tensors = partial.checked.layout.tensors
        if [(tensor.name, tensor.dtype, tensor.shape) for tensor in tensors] != [
            (_NAME, "I64", (self.size,))
        ]:
            raise UpdateRefusedError(
                f"the upload of {partial.worker} is not a sum of clipped deltas of this model; "
                "upgrade the worker"
            )
        self._total += read_chunk(partial, tensors[0], 0, self.size).view(np.int64)
