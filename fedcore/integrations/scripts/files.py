"""The safetensors files through which weights and large client state pass between a worker and its
script.

They are written from the arrays' own memory, and mapped or read straight into the model, so neither
process makes a copy. A file is never modified: it is replaced or deleted, which leaves the arrays
that map it intact.

Weights are in a file only until the other process has opened it. A file with client state is named
after its checksum, and the worker's snapshots (`fedcore.client.state`) hold that name. So rolling
back a snapshot rolls back the file too.
"""

from __future__ import annotations

import hashlib
import mmap
import os
from typing import TYPE_CHECKING, BinaryIO

import numpy as np
from xxhash import xxh3_128

from fedcore._util.files.sync import sync_directory, write_and_close, write_atomically
from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, Layout, header_size
from fedcore.aggregation.tensors.weights_file import encode_header
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.task import Weights

_SUFFIX = ".safetensors"


class ScriptFiles:
    """The folder that a worker shares with its script."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.weights = folder / f"weights{_SUFFIX}"
        """The model that is on its way from one process to the other."""

    def write_weights(self, weights: Weights) -> None:
        """Write arrays of any shape and supported dtype to `weights`."""
        self.weights.unlink(missing_ok=True)
        with self.weights.open("wb") as file:
            file.writelines(_pieces(weights))

    def read_weights(self, targets: Weights) -> Weights:
        """Return the arrays of `weights`, with the shapes and dtypes that were written.

        Those for which ``targets`` has a contiguous array of the same name, shape and dtype are
        read into it. The others are mapped.
        """
        with self.weights.open("rb") as file:
            arrays = map_arrays(file)
            layout = _layout(file)
            for name, target in targets.items():
                if name in arrays and _fits_into(arrays[name], target):
                    file.seek(layout.header_bytes + layout.tensor(name).offset)
                    file.readinto(raw_bytes(target))
                    arrays[name] = target
        return arrays

    def write_state(self, arrays: Weights) -> str:
        """Store arrays of any shape and supported dtype durably, and return their file's name."""
        # The name is the checksum, so it is known only at the end.
        part = self.folder / f"{os.getpid()}{_SUFFIX}"
        checksum = xxh3_128()

        def hashed_pieces() -> Iterator[bytes | memoryview]:
            for piece in _pieces(arrays):
                checksum.update(piece)
                yield piece

        try:
            write_and_close(
                os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), hashed_pieces()
            )
        except OSError:
            part.unlink(missing_ok=True)  # it would keep a full disk full
            raise
        path = part.replace(self.folder / f"{checksum.hexdigest()}{_SUFFIX}")
        sync_directory(self.folder)
        return path.name

    def write_durably(self, path: Path, arrays: Weights) -> None:
        """Store arrays of any shape and supported dtype under a name that the caller chooses."""
        write_atomically(path, _pieces(arrays))

    def map_state(self, name: str) -> Weights:
        """Return the arrays of a file of `write_state`, with their shapes and dtypes.

        Raises
        ------
        TaskSetupError
            The file is missing or damaged.
        """
        path = self.folder / name
        if not self.is_intact(name):
            raise TaskSetupError(
                "the script's client state is missing or damaged; restore the state directory",
                str(path),
            )
        with path.open("rb") as file:
            return map_arrays(file)

    def is_intact(self, name: str) -> bool:
        """Return whether a file of `write_state` exists, and matches its checksum."""
        path = self.folder / name
        if not path.exists():
            return False
        with path.open("rb") as file:
            return hashlib.file_digest(file, xxh3_128).hexdigest() == path.stem

    def keep_only(self, names: Collection[str]) -> None:
        """Delete all other files."""
        for path in self.folder.glob(f"*{_SUFFIX}"):
            if path.name not in names:
                path.unlink()


def map_arrays(file: BinaryIO) -> Weights:
    """Return the arrays of an open file, with the stored shapes and dtypes.

    Writing to them does not change the file.
    """
    memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    layout = _layout(file)
    arrays: Weights = {}
    for name in layout.names:
        tensor = layout.tensor(name)
        offset = layout.header_bytes + tensor.offset
        arrays[name] = np.ndarray(tensor.shape, DTYPES[tensor.dtype].numpy, memory, offset)
    return arrays


def _fits_into(array: Array, target: Array) -> bool:
    return target.shape == array.shape and target.dtype == array.dtype and target.flags.carray


def _layout(file: BinaryIO) -> Layout:
    size = header_size(os.pread(file.fileno(), PREFIX_BYTES, 0))
    return Layout.from_header(os.pread(file.fileno(), size, 0))


def raw_bytes(array: Array) -> memoryview:
    """Return the memory of an array of any shape and dtype; a copy if it is not contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _pieces(arrays: Weights) -> Iterator[bytes | memoryview]:
    try:
        layout, header = encode_header(arrays)
    except WeightsMismatchError as error:
        raise TaskSetupError(str(error)) from None
    yield header
    for tensor in layout.tensors:
        yield raw_bytes(arrays[tensor.name])
