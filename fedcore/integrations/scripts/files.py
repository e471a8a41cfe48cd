"""The safetensors files through which weights and large client state pass between a worker and its
script.

They are written from the arrays' own memory, and mapped or read straight into the model, so neither
process makes a copy. A large global model is not even written: the script reads the file into which
the worker has downloaded it. The worker overwrites that file after the round, so a script must not
keep its arrays. No other file is ever modified.

Weights are in a file only until the other process has opened it. A file with client state is named
after its checksum, and the worker's snapshots (`fedcore.client.state`) hold that name. So rolling
back a snapshot rolls back the file too.
"""

from __future__ import annotations

import hashlib
import mmap
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO

import numpy as np
from xxhash import xxh3_128

from fedcore._util.files.scratch import FileBuffer, find_map, reserve_space
from fedcore._util.files.sync import sync_directory, write_and_close
from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, Layout, header_size
from fedcore.aggregation.tensors.weights_file import WeightsFile, encode_header
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.task import Weights

_SUFFIX = ".safetensors"


@dataclass(frozen=True, slots=True)
class DeferredArray:
    """Stands for an array that has to be copied to be written, for example from a GPU.

    The functions of this module read it only for a moment, so only one copy exists at a time.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    read: Callable[[], Array]

    def __array__(self, *_args: Any, **_kwargs: Any) -> Array:
        return self.read()


@dataclass(frozen=True, slots=True)
class Shard:
    """The part of a tensor that one of a script's processes has."""

    shape: tuple[int, ...]
    """The shape of the whole tensor."""
    region: tuple[slice, ...]
    values: DeferredArray

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the values."""
        return self.values.dtype


class ScriptFiles:
    """The folder that a worker shares with its script."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.weights = folder / f"weights{_SUFFIX}"
        """The model that is on its way from one process to the other."""

    def write_weights(self, weights: Weights) -> None:
        """Write arrays of supported dtypes to `weights`."""
        self.weights.unlink(missing_ok=True)
        source = _find_file_of(weights)
        if source is not None and source.link(self.weights):
            return
        with self.weights.open("wb") as file:
            file.writelines(_pieces(weights))

    def write_shards(self, weights: Weights, *, is_first: bool) -> None:
        """Write one process's part of `weights`.

        All processes write their `Shard` entries at the same time, and the first one also writes
        everything else. The file must not be left from an earlier model.
        """
        layout, header = _encode_header(weights)
        descriptor = os.open(self.weights, os.O_RDWR | os.O_CREAT, 0o600)
        with os.fdopen(descriptor, "r+b") as file:
            reserve_space(file, len(header) + layout.data_bytes)
            if is_first:
                file.write(header)
            for tensor in layout.tensors:
                entry = weights[tensor.name]
                offset = len(header) + tensor.offset
                if isinstance(entry, Shard):
                    _write_shard(file, offset, entry)
                elif is_first:
                    file.seek(offset)
                    file.write(raw_bytes(entry))

    def read_weights(self, targets: Weights) -> Weights:
        """Return the arrays of `weights`.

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
        """Store arrays durably, and return their file's name."""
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

    def map_state(self, name: str) -> Weights:
        """Return the arrays of a file of `write_state`.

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
    """Return the arrays of an open file.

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


def _find_file_of(weights: Weights) -> FileBuffer | None:
    """Return the file whose tensors these arrays are, if there is one."""
    buffer = find_map(next(iter(weights.values()), None))
    if not isinstance(buffer, FileBuffer):
        return None
    stored = WeightsFile(buffer).tensors()
    if list(stored) != list(weights):
        return None
    # The interface has an array's address, shape, strides and dtype.
    are_views = all(
        array.size == 0 or array.__array_interface__ == weights[name].__array_interface__
        for name, array in stored.items()
    )
    return buffer if are_views else None


def _write_shard(file: BinaryIO, offset: int, shard: Shard) -> None:
    """Write a shard to its region of the tensor that begins at byte ``offset`` of a file."""
    values = shard.values.read()
    if not values.size:
        return
    # Whole rows are consecutive in the file.
    if values.shape[1:] == shard.shape[1:]:
        row_bytes = values.nbytes // len(values)
        file.seek(offset + shard.region[0].start * row_bytes)
        file.write(raw_bytes(values))
        return
    file.flush()
    np.memmap(file, shard.dtype, "r+", offset, shard.shape)[shard.region] = values


def name_state(arrays: Weights) -> str:
    """Return the name that `ScriptFiles.write_state` gives to these arrays."""
    checksum = xxh3_128()
    for piece in _pieces(arrays):
        checksum.update(piece)
    return f"{checksum.hexdigest()}{_SUFFIX}"


def _fits_into(array: Array, target: Array) -> bool:
    return target.shape == array.shape and target.dtype == array.dtype and target.flags.carray


def _layout(file: BinaryIO) -> Layout:
    size = header_size(os.pread(file.fileno(), PREFIX_BYTES, 0))
    return Layout.from_header(os.pread(file.fileno(), size, 0))


def raw_bytes(array: Array) -> memoryview:
    """Return the memory of an array; a copy if it is not contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _encode_header(arrays: Weights) -> tuple[Layout, bytes]:
    try:
        return encode_header(arrays)
    except WeightsMismatchError as error:
        raise TaskSetupError(str(error)) from None


def _pieces(arrays: Weights) -> Iterator[bytes | memoryview]:
    layout, header = _encode_header(arrays)
    yield header
    for tensor in layout.tensors:
        yield raw_bytes(arrays[tensor.name])
