"""Large buffers that are backed by files instead of the process's memory.

They are read-only memory maps. The pages that have been read count as resident until they are
released, so code that passes over a whole buffer reports its progress with `note_read`, or uses
`in_pieces`. Both also accept ordinary buffers.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from contextlib import ExitStack
from typing import IO, TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

MAX_IN_MEMORY_BYTES = 32 * 2**20
"""Smaller buffers stay in memory."""
_RESIDENT_BYTES = 8 * 2**20
_PIECE_BYTES = 2**20


class _Mapping(mmap.mmap):
    """A memory map that counts the bytes that were read since its pages were last released."""

    unreleased_bytes = 0


class ScratchBuffer:
    """A buffer of ``size_bytes`` that is written once, from start to end.

    A large one is an unnamed file in the temporary folder (``TMPDIR``). If there is no room for it
    there, it stays in memory.
    """

    def __init__(self, size_bytes: int) -> None:
        self._file: IO[bytes] | None = None
        if size_bytes > MAX_IN_MEMORY_BYTES:
            self._file = _reserve(size_bytes)
        # With a file, the memory holds only the latest piece. Otherwise it is the whole buffer.
        memory_bytes = size_bytes if self._file is None else 0
        self._memory = memoryview(bytearray(memory_bytes))
        self._filled = 0

    def next_piece(self, size_bytes: int) -> memoryview:
        """Return memory for the next bytes. Fill it before the next call of any method."""
        if self._file is not None:
            # Move the previous piece to the file, and reuse its memory.
            self._file.write(self._memory[: self._filled])
            self._filled = 0
            if len(self._memory) < size_bytes:
                self._memory = memoryview(bytearray(size_bytes))
        start = self._filled
        self._filled += size_bytes
        return self._memory[start : self._filled]

    def write(self, piece: bytes | memoryview) -> None:
        """Append bytes."""
        self.next_piece(len(piece))[:] = piece

    def finish(self) -> memoryview:
        """Return the whole buffer. Its file is deleted when no view of it is left."""
        if self._file is None:
            return self._memory.toreadonly()
        self.next_piece(0)  # moves the last piece to the file
        with self._file as file:
            file.flush()
            return _map(file)


def scratch_copy(buffer: memoryview) -> memoryview:
    """Return a read-only copy, which is a `ScratchBuffer` if it is large."""
    if buffer.nbytes <= MAX_IN_MEMORY_BYTES:
        return memoryview(bytes(buffer))
    copy = ScratchBuffer(buffer.nbytes)
    for piece in in_pieces(buffer):
        copy.write(piece)
    return copy.finish()


def view_file(path: Path) -> memoryview:
    """Return the content of a file, which is mapped if it is large.

    The file may be renamed or deleted meanwhile, but not changed.
    """
    with path.open("rb") as file:
        if os.fstat(file.fileno()).st_size > MAX_IN_MEMORY_BYTES:
            return _map(file)
        return memoryview(file.read())


def note_read(buffer: object, size_bytes: int) -> None:
    """Note that some bytes of a memory view or an array are being read.

    After every few megabytes, the pages of its file are released.
    """
    # Follow the chain of views and arrays to the memory map at its end, if there is one.
    while not isinstance(buffer, _Mapping):
        if isinstance(buffer, memoryview):
            buffer = buffer.obj
        else:
            buffer = getattr(buffer, "base", None)
        if buffer is None:
            return
    buffer.unreleased_bytes += size_bytes
    if buffer.unreleased_bytes > _RESIDENT_BYTES:
        # Release all pages. The count restarts with the bytes that the caller is about to read.
        buffer.unreleased_bytes = size_bytes
        buffer.madvise(mmap.MADV_DONTNEED)


def in_pieces(buffer: memoryview) -> Iterator[memoryview]:
    """Yield consecutive views of a buffer of bytes, and release those that have been read."""
    for start in range(0, buffer.nbytes, _PIECE_BYTES):
        note_read(buffer, _PIECE_BYTES)
        yield buffer[start : start + _PIECE_BYTES]


def copy_into(target: memoryview, source: memoryview) -> None:
    """Copy a buffer of bytes to another of the same length, piece by piece."""
    for room, piece in zip(in_pieces(target), in_pieces(source), strict=True):
        room[:] = piece


def _reserve(size_bytes: int) -> IO[bytes] | None:
    """Return an unnamed file with room for this many bytes, or None if there is no room."""
    try:
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile(prefix="fedcore-"))
            if hasattr(os, "posix_fallocate"):  # macOS lacks it
                os.posix_fallocate(file.fileno(), 0, size_bytes)
            stack.pop_all()  # it has worked, so leave the file open
    except OSError:
        return None
    return file


def _map(file: IO[bytes]) -> memoryview:
    return memoryview(_Mapping(file.fileno(), 0, access=mmap.ACCESS_READ))
