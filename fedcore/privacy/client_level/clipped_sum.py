"""The sum of clipped deltas.

No client can change it by more than the clipping norm, whatever it sends.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.array_store import ArrayStore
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
    store : ArrayStore, optional
        Where to keep the sum, which takes 8 bytes per value. By default, in memory.

    Raises
    ------
    InvalidResultError
        See `check_tensors`.
    """

    def __init__(self, base: BaseVersion, clip: float, store: ArrayStore | None = None) -> None:
        check_tensors(base.layout)
        self._base = base
        self._clip = clip
        _, clip_exponent = math.frexp(clip)
        self._unit = math.ldexp(1.0, clip_exponent - _BITS)
        """The power of two in whose multiples the sum is counted."""
        self._chunks = list(trained_chunks(base.layout))
        self.size = sum(count for _, _, count in self._chunks)
        """Number of values in all trained tensors."""
        self._store = store or ArrayStore()

    def add(self, *updates: UpdateFile) -> None:
        """Add updates, or sums that `encode` has written.

        A delta whose norm is not finite counts as zero.

        Raises
        ------
        UpdateRefusedError
            An update or a sum does not match the global model.
        """
        partial_sums = []
        clipped = []
        for update in updates:
            if isinstance(update, PartialSumFile):
                self._check_partial_sum(update)
                partial_sums.append(update)
            elif (factor := self._find_factor(update)) is not None:
                clipped.append((update, factor))

        position = 0  # in a partial sum, which has all trained tensors in one
        for tensor, start, count in self._chunks:
            total = self._load(tensor, start, count)
            for update, factor in clipped:
                # The conversion to int64 rounds towards zero.
                total += (self._delta(update, tensor, start, count) * factor).astype(np.int64)
            for partial in partial_sums:
                [all_values] = partial.checked.layout.tensors
                total += partial.copy_values(all_values, position, count).view(np.int64)
            self._store.put((tensor.name, start), [total])
            position += count

    def values(self, tensor: Tensor, start: int, count: int) -> NDArray[np.float64]:
        """Return the sum of one of the `trained_chunks`, as float64 of shape (count,)."""
        return self._load(tensor, start, count).astype(np.float64) * self._unit

    def encode(self) -> memoryview:
        """Return the sum as a safetensors file. Its size does not reveal the number of updates."""
        totals = [self._load(*chunk) for chunk in self._chunks]
        nothing = np.empty(0, np.int64)  # in case no tensor is trained
        return WeightsFile.encode({_NAME: np.concatenate([nothing, *totals])}).body

    def _load(self, tensor: Tensor, start: int, count: int) -> NDArray[np.int64]:
        arrays = self._store.get((tensor.name, start))
        return np.zeros(count, np.int64) if arrays is None else arrays[0]

    def _find_factor(self, update: UpdateFile) -> float | None:
        """Return the factor that clips a delta and expresses it in multiples of ``_unit``.

        Return None if its norm is not finite, so that it cannot be clipped.
        """
        update.check_layout(self._base.layout)
        # The update is read twice, which avoids a float64 copy of all of it.
        with np.errstate(over="ignore", invalid="ignore"):
            squares = sum(
                float(np.square(self._delta(update, *chunk)).sum()) for chunk in self._chunks
            )
        norm = math.sqrt(squares)
        if not math.isfinite(norm):
            return None
        return self._clip / max(norm, self._clip) / self._unit

    def _delta(
        self, update: UpdateFile, tensor: Tensor, start: int, count: int
    ) -> NDArray[np.float64]:
        new = update.copy_values(tensor, start, count)
        old = self._base.copy_values(tensor, start, count)
        return dtype_of(tensor).subtract(new, old)

    def _check_partial_sum(self, partial: PartialSumFile) -> None:
        tensors = partial.checked.layout.tensors
        contents = [(tensor.name, tensor.dtype, tensor.shape) for tensor in tensors]
        if contents != [(_NAME, "I64", (self.size,))]:
            raise UpdateRefusedError(
                f"the upload of {partial.worker} is not a sum of clipped deltas of this model; "
                "upgrade the worker"
            )
