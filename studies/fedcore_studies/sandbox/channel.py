"""Messages between a worker and its child: JSON, followed by one safetensors file if it has arrays.

The arrays are copied through the socket. The two processes share neither memory nor a file, so
the child cannot change what the worker has checked.
"""

from __future__ import annotations

import socket
from collections import defaultdict
from typing import TYPE_CHECKING, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, Layout, header_size
from fedcore.aggregation.tensors.weights_file import encode_header

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from pydantic import BaseModel

    from fedcore.aggregation.tensors.safetensors_header import Tensor
    from fedcore.aggregation.tensors.weights_file import Array, Weights

ArrayGroups: TypeAlias = "Mapping[str, Weights]"
"""Arrays by group, such as ``weights`` or ``state``, and by name."""

Reader: TypeAlias = "Callable[[memoryview], int]"
"""Fills a buffer as far as it can, and returns the number of bytes; 0 at the end."""

MAX_JSON_BYTES = 2**23
_BUFFER_BYTES = 2**21


def send(connection: socket.socket, message: BaseModel, groups: ArrayGroups) -> None:
    """Send a message with its arrays.

    Raises
    ------
    WeightsMismatchError
        An array has an unsupported dtype. Nothing was sent.
    OSError
        The peer has gone.
    """
    pieces = encode(message, groups)
    if any(groups.values()):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
    for piece in pieces:
        connection.sendall(piece)


def encode(message: BaseModel, groups: ArrayGroups) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a message in pieces: all but the arrays, and then one for each array."""
    text = message.model_dump_json().encode()
    head = len(text).to_bytes(PREFIX_BYTES, "little") + text
    arrays = {
        f"{group}/{name}": np.asarray(array)
        for group, members in groups.items()
        for name, array in members.items()
    }
    if not arrays:
        yield head + bytes(PREFIX_BYTES)
        return
    layout, header = encode_header(arrays)
    yield head + header
    for tensor in layout.tensors:
        yield _bytes_of(np.ascontiguousarray(arrays[tensor.name]))


def receive(
    connection: socket.socket,
    max_bytes: float,
    reusable: Weights,
    max_json_bytes: float = MAX_JSON_BYTES,
) -> tuple[bytearray, ArrayGroups]:
    """Return the JSON of a message and its arrays. A group that was not sent is empty.

    The group ``weights`` is written over the ``reusable`` arrays of the same name, shape and dtype,
    so that a model is not in memory twice.

    Raises
    ------
    ValueError
        The message is malformed or too long, or its arrays have more than ``max_bytes``.
    OSError
        The peer has gone.
    """
    return decode(_reader(connection), max_bytes, reusable, max_json_bytes)


def decode(
    read: Reader, max_bytes: float, reusable: Weights, max_json_bytes: float = MAX_JSON_BYTES
) -> tuple[bytearray, ArrayGroups]:
    """Return a message with its arrays, as `receive` does."""
    text, _, layout = _read_head(read, max_bytes, max_json_bytes)
    groups: dict[str, Weights] = defaultdict(dict)
    if layout is None:
        return text, groups

    # The header lists the arrays in the sender's order, but their bytes come sorted by dtype.
    arrays = {}
    for key in layout.names:
        group, _, name = key.partition("/")
        candidate = reusable.get(name) if group == "weights" else None
        arrays[key] = groups[group][name] = _allocate(layout.tensor(key), candidate)
    for tensor in layout.tensors:
        _fill(read, _bytes_of(arrays[tensor.name]))
    return text, groups


def read_pieces(connection: socket.socket, max_bytes: float) -> Iterator[bytes | memoryview]:
    """Yield the bytes of the next message, each piece of which is valid until the next.

    Raises what `receive` does.
    """
    read = _reader(connection)
    text, header, layout = _read_head(read, max_bytes, MAX_JSON_BYTES)
    yield len(text).to_bytes(PREFIX_BYTES, "little") + text + header
    remaining = 0 if layout is None else layout.data_bytes
    buffer = memoryview(bytearray(min(remaining, _BUFFER_BYTES)))
    while remaining:
        piece = buffer[:remaining]
        _fill(read, piece)
        yield piece
        remaining -= len(piece)


def _read_head(
    read: Reader, max_bytes: float, max_json_bytes: float
) -> tuple[bytearray, bytearray, Layout | None]:
    """Return a message's JSON, the header of its arrays, and their layout if there are any."""
    text_bytes = int.from_bytes(_read(read, PREFIX_BYTES), "little")
    if text_bytes > max_json_bytes:
        raise ValueError(f"the message is too long; allowed: {max_json_bytes:.0f} bytes")
    text = _read(read, text_bytes)

    prefix = _read(read, PREFIX_BYTES)
    if not any(prefix):
        return text, prefix, None
    header = prefix + _read(read, header_size(prefix) - PREFIX_BYTES)
    layout = Layout.from_header(header)
    if layout.data_bytes > max_bytes:
        raise ValueError("its arrays are too large for sandbox.memoryGigabytes")
    return text, header, layout


def _allocate(tensor: Tensor, candidate: Array | None) -> Array:
    if tensor.dtype not in DTYPES:
        raise ValueError(f"an array has the dtype {tensor.dtype}")
    dtype = DTYPES[tensor.dtype].numpy
    if candidate is not None and candidate.flags.carray:
        fits = candidate.shape == tensor.shape and candidate.dtype == dtype
        if fits:
            return candidate
    return np.empty(tensor.shape, dtype)


def _bytes_of(array: Array) -> memoryview:
    return array.reshape(-1).view(np.uint8).data


def _reader(connection: socket.socket) -> Reader:
    return lambda target: connection.recv_into(target, 0, socket.MSG_WAITALL)


def _read(read: Reader, size: int) -> bytearray:
    buffer = bytearray(size)
    _fill(read, memoryview(buffer))
    return buffer


def _fill(read: Reader, target: memoryview) -> None:
    while target.nbytes:
        received = read(target)
        if not received:
            raise ConnectionResetError("the peer closed the connection")
        target = target[received:]
