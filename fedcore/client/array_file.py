"""Durable files of named arrays, which contain their own checksum."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, cast

import numpy as np
import xxhash

from fedcore._util.files.scratch import copy_into, in_pieces, view_file
from fedcore._util.files.sync import write_atomically
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile, encode_header

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.task import Weights

_CHECKSUM = "checksum"
"""Name of the tensor that holds the file's XXH3 checksum. The checksum is computed with this tensor
set to zero."""
_CHECKSUM_BYTES = 8


def write_arrays(path: Path, arrays: Weights) -> None:
    """Replace a file atomically. The arrays must have dtypes that can be averaged."""
    checksum = np.zeros(_CHECKSUM_BYTES, np.uint8)
    tensors = {name: np.asarray(array) for name, array in arrays.items()}
    tensors[_CHECKSUM] = checksum
    layout, header = encode_header(tensors)

    def parts() -> Iterator[memoryview]:
        yield memoryview(header)
        for tensor in layout.tensors:
            yield from in_pieces(_bytes_of(tensors[tensor.name]))

    # The file contains its own checksum as a tensor. The first pass over `parts` hashes the file
    # while that tensor is zero and fills it in; the second pass writes the file.
    checksum.data[:] = _hash(parts())
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(path, parts(), mode=0o600)


def read_arrays(path: Path) -> Weights | None:
    """Return the arrays of a file, or None if it is damaged.

    Only bfloat16 becomes float32. The arrays are read-only, and may be mapped from the file.
    `read_array` copies one.
    """
    try:
        file = WeightsFile(cast("bytearray", view_file(path)))
    except WeightsFormatError:
        return None
    if not _is_intact(file):
        return None
    return {name: array for name, array in file.tensors().items() if name != _CHECKSUM}


def read_array(array: Array) -> Array:
    """Return a writable copy of an array of such a file."""
    copy = np.empty_like(array, order="C")
    copy_into(_bytes_of(copy), _bytes_of(array))
    return copy


def _bytes_of(array: Array) -> memoryview:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _hash(parts: Iterable[memoryview]) -> bytes:
    digest = xxhash.xxh3_64()
    for part in parts:
        digest.update(part)
    return digest.digest()


def _is_intact(file: WeightsFile) -> bool:
    """Return whether a file matches its checksum."""
    if _CHECKSUM not in file.layout.indices:
        return False
    tensor = file.layout.tensor(_CHECKSUM)
    body = file.body
    start = file.layout.header_bytes + tensor.offset
    stop = start + tensor.nbytes
    zeros = memoryview(bytes(tensor.nbytes))
    hashed_parts = chain(in_pieces(body[:start]), [zeros], in_pieces(body[stop:]))
    return body[start:stop] == _hash(hashed_parts)
