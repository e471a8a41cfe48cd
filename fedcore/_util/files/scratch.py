"""Large buffers that are backed by files instead of the process's memory.

They are memory maps. The pages that have been read count as resident until they are
released, so code that passes over a whole buffer reports its progress with `note_read`, or uses
`in_pieces`. Both also accept ordinary buffers.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from contextlib import ExitStack, suppress
from typing import IO, TYPE_CHECKING, TypeAlias

from fedcore._util.files import disk_space

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

MAX_IN_MEMORY_BYTES = 32 * 2**20
"""Smaller buffers stay in memory."""
_RESIDENT_BYTES = 8 * 2**20
_PIECE_BYTES = 2**20
_GROWTH_BYTES = 16 * 2**20

Buffer: TypeAlias = bytearray | mmap.mmap
"""Writable bytes, in memory or in a file."""


class _Mapping(mmap.mmap):
    """A memory map that counts the bytes that were read since its pages were last released."""

    unreleased_bytes = 0


class FileBuffer(mmap.mmap):
    """Writable bytes in a named file, which another process can read without a copy."""

    path: Path
    identity: os.stat_result

    def link(self, target: Path) -> bool:
        """Give the file another name. Return False if it has lost its own, or cannot be linked."""
        with suppress(OSError):
            if os.path.samestat(self.path.stat(), self.identity):
                os.link(self.path, target)
                return True
        return False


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
        self._memory = memoryview(allocate(memory_bytes))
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


def allocate(size_bytes: int) -> bytearray:
    """Return this many zero bytes in memory, and let other threads run meanwhile.

    ``bytearray(size_bytes)`` holds the interpreter's lock for seconds if it is large, so that a
    worker would miss its heartbeats.
    """
    buffer = bytearray(min(size_bytes, _GROWTH_BYTES))
    while len(buffer) < size_bytes:
        buffer += bytes(min(size_bytes - len(buffer), _GROWTH_BYTES))
    return buffer


def allocate_in_file(size_bytes: int, path: Path) -> FileBuffer | None:
    """Return this many zero bytes in a new file, which takes the place of any earlier one.

    Return None if they are few, or would take over half of the free space.
    """
    if size_bytes <= MAX_IN_MEMORY_BYTES:
        return None
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        if size_bytes > disk_space.free_bytes(path.parent) / 2:
            return None
        with path.open("w+b") as file:
            reserve_space(file, size_bytes)
            buffer = FileBuffer(file.fileno(), size_bytes)
            buffer.identity = os.fstat(file.fileno())
    except OSError:
        return None
    buffer.path = path
    # Once a page is on disk, the next write to it faults. Large pages make that seven times faster.
    with suppress(AttributeError, OSError):
        buffer.madvise(mmap.MADV_HUGEPAGE)
    return buffer


def is_unused(buffer: Buffer) -> bool:
    """Return whether no view or array refers to a buffer, so that it can be overwritten."""
    # A buffer with views on it refuses to be resized.
    try:
        if isinstance(buffer, bytearray):
            buffer.append(buffer.pop())
        else:
            buffer.resize(len(buffer))
    except (BufferError, SystemError):  # macOS cannot resize any memory map
        return False
    return True


def reserve_space(file: IO[bytes], size_bytes: int) -> None:
    """Give a file this length. A full disk raises `OSError` now, and not when a map is written."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(file.fileno(), 0, size_bytes)
    else:  # macOS
        file.truncate(size_bytes)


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


def map_for_writing(descriptor: int, size_bytes: int) -> memoryview:
    """Return the beginning of an open file. Changing it changes the file."""
    return memoryview(_Mapping(descriptor, size_bytes))


def find_map(view: object) -> mmap.mmap | None:
    """Return the memory map at the end of a chain of memory views and arrays, if there is one."""
    while view is not None and not isinstance(view, mmap.mmap):
        view = view.obj if isinstance(view, memoryview) else getattr(view, "base", None)
    return view


def note_read(buffer: object, size_bytes: int) -> None:
    """Note that some bytes of a memory view or an array are being read.

    After every few megabytes, the pages of its file are released.
    """
    buffer = find_map(buffer)
    if not isinstance(buffer, _Mapping):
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
            reserve_space(file, size_bytes)
            stack.pop_all()  # it has worked, so leave the file open
    except OSError:
        return None
    return file


def _map(file: IO[bytes]) -> memoryview:
    return memoryview(_Mapping(file.fileno(), 0, access=mmap.ACCESS_READ))
