"""The files of a round: the global model, the updates, and the new global model."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, TypeAlias

import numpy as np

from fedcore._util.text import count
from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.errors import (
    InvalidHeaderError,
    InvalidResultError,
    UpdateRefusedError,
)
from fedcore.aggregation.tensors.safetensors_header import Layout

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.safetensors_header import Tensor


ReadAt: TypeAlias = "Callable[[int, memoryview], int]"
"""``read_at(offset, buffer)`` reads a file's bytes from ``offset`` into ``buffer`` and returns how
many it read, like `os.preadv`."""
Write: TypeAlias = "Callable[[memoryview], None]"
"""Writes the next bytes of a file. The buffer is reused after the call returns."""


_PIECE_VALUES = 2**18


def memory_reader(body: memoryview) -> ReadAt:
    """Return a `ReadAt` for a file in memory."""

    def read_at(offset: int, buffer: memoryview) -> int:
        piece = body[offset : offset + len(buffer)]
        buffer[: len(piece)] = piece
        return len(piece)

    return read_at


def read_exactly(read_at: ReadAt, offset: int, buffer: memoryview) -> None:
    """Fill ``buffer`` with the bytes of a file, beginning at ``offset``.

    Raises
    ------
    EOFError
        The file ends before the buffer is full.
    """
    while len(buffer):
        size = read_at(offset, buffer)
        if size <= 0:
            raise EOFError(
                f"the file ends at byte {offset}, {count(len(buffer), 'byte')} too early"
            )
        offset += size
        buffer = buffer[size:]


@dataclass(frozen=True, slots=True)
class CheckedLayout:
    """The result of validating a file: its tensors, and how far it is from the global model.

    The file has the right length, and all its values are finite, except for constants.

    Attributes
    ----------
    layout : Layout
        Tensors of the file.
    norm : float or None
        For an update with trained tensors: the L2 norm of their delta from the global model.
    """

    layout: Layout
    norm: float | None = field(default=None, compare=False)


@dataclass(frozen=True)
class StoredFile:
    """A checked safetensors file.

    Attributes
    ----------
    checked : CheckedLayout
        Its tensors.
    readinto_at : callable
        Reads its bytes, see `ReadAt`.
    memory : memoryview or None
        All its bytes, if they are in memory.
    """

    checked: CheckedLayout
    readinto_at: ReadAt
    memory: memoryview | None = field(default=None, kw_only=True)

    def read(self, index: int, start: int, buffer: memoryview) -> None:
        """Fill ``buffer`` with the bytes of the tensor at ``index``, from its byte ``start``.

        Raises
        ------
        EOFError
            The file is shorter than its header says.
        """
        read_exactly(self.readinto_at, self._offset(index) + start, buffer)

    def values(self, index: int, start: int, buffer: Raw) -> Raw:
        """Return as many values as ``buffer`` holds, from byte ``start`` of tensor ``index``.

        They are read into ``buffer``, or returned as a view of `memory`. Either way, the result has
        the shape (n,) and unsigned dtype of ``buffer``.

        Raises
        ------
        EOFError
            The file is shorter than its header says.
        """
        if self.memory is None:
            self.read(index, start, buffer.view(np.uint8).data)
            return buffer
        return np.frombuffer(self.memory, buffer.dtype, buffer.size, self._offset(index) + start)

    def copy_values(self, tensor: Tensor, start: int, count: int) -> Raw:
        """Return a copy of ``count`` values of a tensor, from its flat index ``start``.

        The tensor is looked up by its name, so it may come from another layout. The result holds
        bits, as unsigned integers of shape (count,).

        Raises
        ------
        EOFError
            The file is shorter than its header says.
        """
        raw = np.empty(count, dtype_of(tensor).unsigned)
        index = self.checked.layout.indices[tensor.name]
        self.read(index, start * raw.itemsize, raw.view(np.uint8).data)
        return raw

    def _offset(self, index: int) -> int:
        layout = self.checked.layout
        return layout.header_bytes + layout.tensors[index].offset


@dataclass(frozen=True)
class BaseVersion(StoredFile):
    """The global model from which a round's workers train."""

    @property
    def layout(self) -> Layout:
        """The tensors of the model."""
        return self.checked.layout


@dataclass(frozen=True)
class UpdateFile(StoredFile):
    """An accepted update.

    Attributes
    ----------
    worker : str
        Name of its worker, for messages.
    samples : int
        Weight of the update, 1 to 2**29 - 1.
    index : int
        Index of its worker. An algorithm that needs an order sorts by it, not by arrival.
    """

    worker: str
    samples: int
    index: int

    def check_layout(self, base: Layout) -> None:
        """Raise `UpdateRefusedError` if the tensors do not match those of the global model."""
        if problem := self.checked.layout.differs_from(base):
            raise UpdateRefusedError(f"update of {self.worker}: {problem}")


@dataclass(frozen=True)
class ClientReply(UpdateFile):
    """The update of a simulated client, with the samples and training metrics of its report."""

    reported_samples: int
    metrics: dict[str, float]


@dataclass(frozen=True)
class PartialSumFile(UpdateFile):
    """The exact sum of several updates, see `fedcore.aggregation.partial_sum`.

    Its own ``samples`` and ``index`` are not used.
    """


class SafetensorsWriter:
    """Writes a global model: the header, then the values piece by piece.

    Parameters
    ----------
    layout : Layout
        The tensors, which are written in the same order.
    write : callable
        See `Write`.

    Raises
    ------
    InvalidResultError
        The header would be too long; nothing was written.
    """

    def __init__(self, layout: Layout, write: Write) -> None:
        self._write = write
        header = layout.encode()
        try:
            self.layout = Layout.from_header(header)
        except InvalidHeaderError as error:
            raise InvalidResultError(f"the new global model cannot be stored: {error}") from error
        write(memoryview(header))

    def append(self, raw: Raw) -> None:
        """Write the next values, given as unsigned integers of shape (n,) with their bits."""
        self._write(raw.view(np.uint8).data)

    def finish(self) -> CheckedLayout:
        """Return the result that validating the file would give."""
        return CheckedLayout(self.layout)


_HALF_PRECISION = frozenset({"F16", "BF16"})


def has_half_precision(layout: Layout) -> bool:
    """Return whether a tensor is float16 or bfloat16."""
    return any(tensor.dtype in _HALF_PRECISION for tensor in layout.tensors)


def write_widened(source: StoredFile, write: Write) -> CheckedLayout:
    """Copy a model, and convert its half-precision tensors to float32.

    Return the result that validating the copy would give.
    """
    layout = source.checked.layout
    widened_tensors = [_widen(tensor) for tensor in layout.tensors]
    writer = SafetensorsWriter(layout.replaced(widened_tensors), write)
    for index, tensor in enumerate(layout.tensors):
        dtype = dtype_of(tensor)
        wide_dtype = dtype_of(widened_tensors[index])
        for start in range(0, tensor.values, _PIECE_VALUES):
            raw = np.empty(min(_PIECE_VALUES, tensor.values - start), dtype.unsigned)
            # This fills the new array, or returns a view instead if the source is in memory.
            raw = source.values(index, start * dtype.size, raw)
            if tensor.dtype in _HALF_PRECISION:
                values = dtype.doubles(raw)[0]
                raw = np.empty(values.size, wide_dtype.unsigned)
                wide_dtype.store(values, raw)
            writer.append(raw)
    return writer.finish()


def _widen(tensor: Tensor) -> Tensor:
    if tensor.dtype in _HALF_PRECISION:
        return replace(tensor, dtype="F32")
    return tensor
