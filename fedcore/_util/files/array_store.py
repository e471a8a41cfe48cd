"""Arrays that take a fixed amount of memory, however many there are.

Whatever does not fit is kept in a file without a name. It is read and written, not mapped, so
that a full disk raises an error instead of killing the process.
"""

from __future__ import annotations

import math
import os
import tempfile
import threading
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence
    from pathlib import Path

    from numpy.typing import NDArray

Arrays: TypeAlias = "Sequence[NDArray[Any]]"

_ROOM_TO_GROW = 2
"""A slot is this many times as large as its first entry. The unused part takes no disk space."""


class _Slot(NamedTuple):
    """Where an entry is in the file."""

    offset: int
    capacity: int
    types: tuple[tuple[tuple[int, ...], np.dtype[Any]], ...]
    """The shape and dtype of each array."""


class ArrayStore:
    """Holds a few contiguous arrays under each key, such as the sums of one part of a model.

    Several threads may use it at once, with different keys.

    Parameters
    ----------
    memory_bytes : float, optional
        How much the entries in memory may take together. By default, there is no limit.
    folder : Path, optional
        Where to create the file for the other entries, once there is one.
    """

    def __init__(self, memory_bytes: float = math.inf, folder: Path | None = None) -> None:
        self._folder = folder
        self._free_bytes = memory_bytes
        self._in_memory: dict[Hashable, tuple[Arrays, int]] = {}
        """The arrays of each entry, and their size in bytes."""
        self._slots: dict[Hashable, _Slot] = {}
        self._descriptor: int | None = None
        self._file_bytes = 0
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> Arrays | None:
        """Return the arrays of an entry, or None if there is none.

        They may be the stored arrays or copies, so `put` them back after a change.
        """
        if key in self._in_memory:
            arrays, _ = self._in_memory[key]
            return arrays
        if key not in self._slots:
            return None
        slot = self._slots[key]
        assert self._descriptor is not None
        arrays = [np.empty(shape, dtype) for shape, dtype in slot.types]
        offset = slot.offset
        for array in arrays:
            _read(self._descriptor, _bytes_of(array), offset)
            offset += array.nbytes
        return arrays

    def put(self, key: Hashable, arrays: Arrays) -> None:
        """Store an entry, or replace it.

        Raises
        ------
        OSError
            The file cannot be written. The entry is then damaged.
        """
        size_bytes = sum(array.nbytes for array in arrays)
        with self._lock:
            _, replaced_bytes = self._in_memory.pop(key, ((), 0))
            self._free_bytes += replaced_bytes
            if size_bytes <= self._free_bytes:
                self._free_bytes -= size_bytes
                self._in_memory[key] = arrays, size_bytes
                return
            descriptor = self._open_file()
            offset = self._assign_slot(key, arrays, size_bytes)

        for array in arrays:
            _write(descriptor, _bytes_of(array), offset)
            offset += array.nbytes

    def clear(self) -> None:
        """Remove all entries, and free their memory and disk space at once."""
        self._free_bytes += sum(size_bytes for _, size_bytes in self._in_memory.values())
        self._in_memory.clear()
        self._slots.clear()
        self._file_bytes = 0
        if self._descriptor is not None:
            os.ftruncate(self._descriptor, 0)

    def _open_file(self) -> int:
        if self._descriptor is None:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._descriptor)
        return self._descriptor

    def _assign_slot(self, key: Hashable, arrays: Arrays, size_bytes: int) -> int:
        """Return the offset for an entry: its previous one, unless it has outgrown that slot."""
        slot = self._slots.get(key)
        if slot is None or slot.capacity < size_bytes:
            slot = _Slot(self._file_bytes, _ROOM_TO_GROW * size_bytes, types=())
            self._file_bytes += slot.capacity
        types = tuple((array.shape, array.dtype) for array in arrays)
        self._slots[key] = slot._replace(types=types)
        return slot.offset


def _read(descriptor: int, buffer: memoryview, offset: int) -> None:
    while buffer.nbytes:
        read_bytes = os.preadv(descriptor, [buffer], offset)
        if not read_bytes:
            raise EOFError("the file of arrays has become shorter")
        offset += read_bytes
        buffer = buffer[read_bytes:]


def _write(descriptor: int, buffer: memoryview, offset: int) -> None:
    while buffer.nbytes:
        written_bytes = os.pwrite(descriptor, buffer, offset)
        offset += written_bytes
        buffer = buffer[written_bytes:]


def _bytes_of(array: NDArray[Any]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
