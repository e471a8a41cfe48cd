"""Messages on a stream socket between two processes: a JSON object and any number of files.

A message starts with the length of a JSON text in four bytes. That text is a list of the object,
called the head, and the sizes of the files. The contents of the files follow.
"""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_PREFIX_BYTES = 4
_MAX_HEAD_BYTES = 2**24
_MAX_FILE_BYTES = 2**36
_MALFORMED = "the peer sent a malformed message"


def send_frame(
    connection: socket.socket, head: Mapping[str, Any], files: Sequence[Path | memoryview] = ()
) -> None:
    """Send a message, whose files are on disk or in memory.

    Raises
    ------
    OSError
        A file cannot be read, or the connection is closed.
    """
    sizes = [_size_of(file) for file in files]
    text = json.dumps([head, sizes]).encode()
    connection.sendall(len(text).to_bytes(_PREFIX_BYTES) + text)
    for file in files:
        if isinstance(file, Path):
            with file.open("rb") as opened:
                connection.sendfile(opened)
        else:
            connection.sendall(file)


def _size_of(file: Path | memoryview) -> int:
    return file.stat().st_size if isinstance(file, Path) else file.nbytes


def receive_frame(
    connection: socket.socket, spare: Sequence[bytearray] = ()
) -> tuple[dict[str, Any], list[bytearray]]:
    """Receive a message, and return its head and its files.

    ``spare`` are the files of the previous message. Their memory is reused where possible, because
    allocating fresh memory takes longer than the transfer.

    Raises
    ------
    OSError
        The connection is closed or has timed out, or what it has carried is no message.
    """
    head, sizes = _receive_head(connection)
    files = []
    for position, size in enumerate(sizes):
        if position < len(spare) and _is_reusable(spare[position], size):
            buffer = spare[position]
        else:
            buffer = bytearray(size)
        files.append(_fill(connection, buffer))
    return head, files


def _receive_head(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Receive the head of a message and the sizes of its files, and check the limits."""
    length = int.from_bytes(_fill(connection, bytearray(_PREFIX_BYTES)))
    if length > _MAX_HEAD_BYTES:
        raise ConnectionError(_MALFORMED)
    text = _fill(connection, bytearray(length))
    try:
        head, sizes = json.loads(text)
        sizes_fit = all(isinstance(size, int) and 0 <= size <= _MAX_FILE_BYTES for size in sizes)
    except (ValueError, TypeError):
        raise ConnectionError(_MALFORMED) from None
    if not isinstance(head, dict) or not sizes_fit:
        raise ConnectionError(_MALFORMED)
    return head, sizes


def _fill(connection: socket.socket, buffer: bytearray) -> bytearray:
    """Receive exactly as many bytes as the buffer holds, and return it."""
    with memoryview(buffer) as view:
        received = 0
        while received < len(buffer):
            count = connection.recv_into(view[received:], 0, socket.MSG_WAITALL)
            if count == 0:
                raise ConnectionResetError("the peer closed the connection")
            received += count
    return buffer


def _is_reusable(buffer: bytearray, size: int) -> bool:
    """Return whether a buffer has this size, and no array or other view still refers to it."""
    if len(buffer) != size:
        return False
    try:
        buffer.append(buffer.pop())  # a bytearray with views on it refuses to be resized
    except (BufferError, IndexError):
        return False
    return True
