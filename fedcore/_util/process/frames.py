"""Messages on a stream socket between two processes: a JSON object, followed by any number of
files.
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


def send_frame(
    connection: socket.socket, head: Mapping[str, Any], files: Sequence[Path | memoryview] = ()
) -> None:
    """Send a message, whose files are on disk or in memory.

    Raises
    ------
    OSError
        A file cannot be read, or the connection is closed.
    """
    text = json.dumps(
        [head, [file.stat().st_size if isinstance(file, Path) else file.nbytes for file in files]]
    ).encode()
    connection.sendall(len(text).to_bytes(_PREFIX_BYTES) + text)
    for file in files:
        if isinstance(file, Path):
            with file.open("rb") as opened:
                connection.sendfile(opened)
        else:
            connection.sendall(file)


def receive_frame(
    connection: socket.socket, spare: Sequence[bytearray] = ()
) -> tuple[dict[str, Any], list[bytearray]]:
    """Receive a message, where possible in the ``spare`` files of the previous one.

    Fresh memory takes longer than the transfer.

    Raises
    ------
    OSError
        The connection is closed or has timed out, or what it has carried is no message.
    """
    length = int.from_bytes(_receive(connection, _PREFIX_BYTES))
    try:
        head, sizes = json.loads(_receive(connection, length if length <= _MAX_HEAD_BYTES else 0))
        if not isinstance(head, dict) or not all(
            isinstance(size, int) and 0 <= size <= _MAX_FILE_BYTES for size in sizes
        ):
            raise TypeError  # noqa: TRY301 - one message for all cases
    except (ValueError, TypeError):
        raise ConnectionError("the peer sent a malformed message") from None
    return head, [
        _receive(connection, size, *spare[position : position + 1])
        for position, size in enumerate(sizes)
    ]


def _receive(connection: socket.socket, size: int, spare: bytearray | None = None) -> bytearray:
    buffer = (
        spare if spare is not None and len(spare) == size and _is_unused(spare) else bytearray(size)
    )
    with memoryview(buffer) as view:
        received = 0
        while received < size:
            if not (count := connection.recv_into(view[received:], 0, socket.MSG_WAITALL)):
                raise ConnectionResetError("the peer closed the connection")
            received += count
    return buffer


def _is_unused(buffer: bytearray) -> bool:
    try:
        buffer.append(buffer.pop())  # a bytearray with views on it refuses to be resized
    except (BufferError, IndexError):
        return False
    return True
