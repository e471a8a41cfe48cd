"""Transactional client state: the changes of a round are kept only if the client's update is
aggregated.

After training, the client writes a pending snapshot, and then sends its update. Only the
coordinator knows whether that update made it into a global model, and says so in its next order
(`fedcore.protocol.messages.TaskOrder.counted`). The snapshot is then committed or deleted.
"""

from __future__ import annotations

import os
from itertools import chain
from typing import TYPE_CHECKING, cast

import numpy as np
import xxhash

from fedcore._util.files.scratch import copy_into, in_pieces, view_file
from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile, encode_header

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.task import Weights

_PENDING, _COMMITTED = "pending", "safetensors"
_CHECKSUM = "checksum"
"""Name of the tensor that holds the file's XXH3 checksum. The checksum is computed with this tensor
set to zero."""
_KEPT = 2
"""Number of committed snapshots to keep. A restarted coordinator may go back one step, to an older
checkpoint."""


class StateStore:
    """The snapshots of one client, in files named after their rounds.

    Parameters
    ----------
    state_dir : Path
        The client's state directory. Nothing is created in it until a snapshot is written.
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / ".fedcore" / "state"

    def write(self, round_number: int, arrays: Weights) -> None:
        """Store the state after training as a pending snapshot.

        The arrays may have any shape, and any dtype that can be averaged.
        """
        checksum = np.zeros(8, np.uint8)
        given = {name: np.asarray(array) for name, array in arrays.items()} | {_CHECKSUM: checksum}
        layout, header = encode_header(given)

        def parts() -> Iterator[memoryview]:
            yield memoryview(header)
            for tensor in layout.tensors:
                yield from in_pieces(_bytes_of(given[tensor.name]))

        checksum.data[:] = _hash(parts())
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(self._path(round_number, _PENDING), parts(), mode=0o600)
        sync_directory(self._folder)

    def discard_after(self, counted: int, *, has_state: bool = False) -> list[tuple[int, bool]]:
        """Delete the snapshots of rounds after ``counted``, and return (round, is_pending) for the
        remaining ones, oldest first.

        ``has_state`` asserts that a snapshot was written in round ``counted``.

        Raises
        ------
        WeightsFormatError
            The needed snapshot is missing, but others exist: they are out of date, or the run went
            back too far. Nothing is deleted.
        """
        try:
            names = [name.partition(".") for name in os.listdir(self._folder)]  # noqa: PTH208 - half the time, for each simulated client
        except FileNotFoundError:
            return []
        snapshots = sorted(
            (int(number), kind)
            for number, _, kind in names
            if number.isdigit() and kind in {_PENDING, _COMMITTED}
        )
        kept = [number for number, kind in snapshots if number <= counted or kind == _COMMITTED]
        is_too_new = len(kept) >= _KEPT and 0 < counted < kept[0]
        if is_too_new or (has_state and kept and counted not in kept):
            raise WeightsFormatError(
                f"the client state of round {counted} is needed, but the latest one here is from "
                f"round {kept[-1]}; restore the files, or delete {self._folder} to continue from "
                "the initial client state"
            )
        for number, kind in snapshots:
            if number > counted:
                self._path(number, kind).unlink()
        return [(number, kind == _PENDING) for number, kind in snapshots if number <= counted]

    def read(self, round_number: int, *, pending: bool = False) -> Weights:
        """Return the arrays of a snapshot, with the shapes and dtypes that were written (bfloat16
        as float32).

        They are read-only, and may be mapped from the file. `read_array` copies one.

        Raises
        ------
        WeightsFormatError
            The file is damaged.
        """
        path = self._path(round_number, _PENDING if pending else _COMMITTED)
        try:
            file = WeightsFile(cast("bytearray", view_file(path)))
            if _is_intact(file):
                return {name: array for name, array in file.tensors().items() if name != _CHECKSUM}
        except WeightsFormatError:
            pass
        raise WeightsFormatError(
            f"the client state of round {round_number} is damaged; restore the state directory"
        )

    def commit(self, round_number: int) -> None:
        """Mark a pending snapshot as counted, and delete those that are no longer needed."""
        self._path(round_number, _PENDING).replace(self._path(round_number, _COMMITTED))
        for number in sorted(int(path.stem) for path in self._folder.glob(f"[0-9]*.{_COMMITTED}"))[
            :-_KEPT
        ]:
            self._path(number, _COMMITTED).unlink()

    def _path(self, round_number: int, kind: str) -> Path:
        return self._folder / f"{round_number:06d}.{kind}"


def read_array(array: Array) -> Array:
    """Return a writable copy of an array of a snapshot, with the same shape and dtype."""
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
    """Return whether a snapshot matches its checksum."""
    if _CHECKSUM not in file.layout.indices:
        return False
    tensor, body = file.layout.tensor(_CHECKSUM), file.body
    start = file.layout.header_bytes + tensor.offset
    stop = start + tensor.nbytes
    return body[start:stop] == _hash(
        chain(in_pieces(body[:start]), [memoryview(bytes(tensor.nbytes))], in_pieces(body[stop:]))
    )
