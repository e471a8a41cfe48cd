"""The updates of a round, for an algorithm that needs each of them.

They stay in their files and are read block by block, so memory does not grow with the model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.aggregation.exact_mean import MeanPiece
from fedcore.aggregation.tensors.dtypes import DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import NoUpdatesError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor

_MAX_BLOCK_LENGTH = 2**16
_MAX_BLOCK_VALUES = 2**21
"""Limit for the values of all updates in a block: 16 MiB as float64."""


class UpdateBlock(NamedTuple):
    """The same consecutive values of one tensor, in all updates."""

    tensor: Tensor
    start: int
    """Index of the first value in the flattened tensor."""
    bits: Raw
    """The values as they are stored, of shape (updates, n)."""

    @property
    def values(self) -> NDArray[np.float64]:
        """The values as float64, of shape (updates, n)."""
        # An integer of 64 bits comes in two parts.
        parts = dtype_of(self.tensor).doubles(self.bits.ravel())
        return np.asarray(sum(parts)).reshape(self.bits.shape)


class SingleUpdates:
    """One or more updates, in the order of their workers' indexes instead of their arrival.

    Attributes
    ----------
    layout : Layout
        That of the global model.
    indexes : list of int
        For each update, the index of its worker or simulated client.
    """

    def __init__(self, layout: Layout, files: Sequence[UpdateFile]) -> None:
        self.layout = layout
        self._files = sorted(files, key=lambda file: file.index)
        self.indexes = [file.index for file in self._files]

    def blocks(self) -> Iterator[UpdateBlock]:
        """Yield all values of all tensors. Each call reads the files again."""
        length = min(_MAX_BLOCK_LENGTH, _MAX_BLOCK_VALUES // len(self._files))
        for tensor in self.layout.tensors:
            for start in range(0, tensor.values, length):
                yield self._read_block(tensor, start, min(length, tensor.values - start))

    def _read_block(self, tensor: Tensor, start: int, length: int) -> UpdateBlock:
        """Read ``length`` values of a tensor from each update, as one row of raw bits each."""
        dtype = dtype_of(tensor)
        bits = np.empty((len(self._files), length), dtype.unsigned)
        for row, file in zip(bits, self._files, strict=True):
            # An update may have its tensors in another order than the global model.
            position = file.checked.layout.indices[tensor.name]
            row[:] = file.values(position, start * dtype.size, row)
        return UpdateBlock(tensor, start, bits)

    def by_coordinate(
        self, reduce: Callable[[NDArray[np.float64]], NDArray[Any]]
    ) -> Iterator[MeanPiece]:
        """Yield the aggregate in which ``reduce`` has combined the values at each position.

        ``reduce`` takes float64 of shape (updates, n), and returns float64 of shape (n,). Its
        result is rounded to the tensor's dtype.
        """
        for block in self.blocks():
            dtype = dtype_of(block.tensor)
            result = reduce(block.values)
            if dtype.kind is not DtypeKind.FLOAT:
                result = np.rint(result)
            bits = np.empty(len(result), dtype.unsigned)
            dtype.store(result, bits)

            # Where all updates agree, copy their value exactly. Rounding could otherwise change it,
            # even in a mean of equal float64 or large int64 values.
            first = block.bits[0]
            is_unanimous = (block.bits == first).all(axis=0)
            bits[is_unanimous] = first[is_unanimous]
            yield MeanPiece(self.layout.indices[block.tensor.name], block.start, bits)


class UpdateCollector:
    """A `Mean` that collects the updates, and lets ``combine`` read them when the round closes."""

    def __init__(
        self, base: BaseVersion, combine: Callable[[SingleUpdates], Iterator[MeanPiece]]
    ) -> None:
        self._layout = base.layout
        self._combine = combine
        self._files: list[UpdateFile] = []

    def add(self, *updates: UpdateFile) -> None:
        """Add updates, whose files must stay readable."""
        for update in updates:
            update.check_layout(self._layout)
        self._files += updates

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Add the last updates, and return the pieces of the result."""
        self.add(*last)
        if not self._files:
            raise NoUpdatesError("cannot compute a mean without updates")
        return self._combine(SingleUpdates(self._layout, self._files))
