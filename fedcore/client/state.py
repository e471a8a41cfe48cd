"""Transactional client state: a round's changes are kept only if its update is aggregated.

After training, the client writes a pending snapshot, and then sends its update. Only the
coordinator knows whether that update made it into a global model, and says so in its next order
(`fedcore.protocol.messages.Order.counted`). The snapshot is then committed or deleted.
"""

from __future__ import annotations

import os
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, cast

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

_PENDING_SUFFIX = "pending"
_COMMITTED_SUFFIX = "safetensors"
_CHECKSUM = "checksum"
"""Name of the tensor that holds the file's XXH3 checksum. The checksum is computed with this tensor
set to zero."""
_CHECKSUM_BYTES = 8
_MAX_COMMITTED = 2
"""Number of committed snapshots to keep. A restarted coordinator may go back one step, to an older
checkpoint."""


class ClientSnapshot(NamedTuple):
    """Identifies the state after the training of one round."""

    round: int
    is_pending: bool
    """Whether it is not known yet if that round's update was aggregated."""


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
        checksum = np.zeros(_CHECKSUM_BYTES, np.uint8)
        tensors = {name: np.asarray(array) for name, array in arrays.items()}
        tensors[_CHECKSUM] = checksum
        layout, header = encode_header(tensors)

        def parts() -> Iterator[memoryview]:
            yield memoryview(header)
            for tensor in layout.tensors:
                yield from in_pieces(_bytes_of(tensors[tensor.name]))

        # The file contains its own checksum as a tensor. The first pass over `parts` hashes the
        # file while that tensor is zero and fills it in; the second pass writes the file.
        checksum.data[:] = _hash(parts())
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(self._path(round_number, pending=True), parts(), mode=0o600)

    def discard_after(self, counted: int, *, has_state: bool = False) -> list[ClientSnapshot]:
        """Delete the snapshots of rounds after ``counted``, and return the others, oldest first.

        ``has_state`` asserts that a snapshot was written in round ``counted``.

        Raises
        ------
        WeightsFormatError
            The needed snapshot is missing, but others exist: they are out of date, or the run went
            back too far. Nothing is deleted.
        """
        snapshots = self._list()
        self._check_available(snapshots, counted, has_state=has_state)
        for snapshot in snapshots:
            if snapshot.round > counted:
                self._path(snapshot.round, pending=snapshot.is_pending).unlink()
        return [snapshot for snapshot in snapshots if snapshot.round <= counted]

    def _list(self) -> list[ClientSnapshot]:
        """Return all snapshots by round; within a round, the pending one first."""
        try:
            names = os.listdir(self._folder)  # noqa: PTH208 - half the time, for each simulated client
        except FileNotFoundError:
            return []
        snapshots = []
        for name in names:
            number, _, suffix = name.partition(".")
            if number.isdigit() and suffix in {_PENDING_SUFFIX, _COMMITTED_SUFFIX}:
                snapshots.append(ClientSnapshot(int(number), suffix == _PENDING_SUFFIX))
        return sorted(snapshots, key=lambda snapshot: (snapshot.round, not snapshot.is_pending))

    def _check_available(
        self, snapshots: list[ClientSnapshot], counted: int, *, has_state: bool
    ) -> None:
        """Raise `WeightsFormatError` if the needed snapshot is gone, although others exist.

        ``counted`` is the last round that may include an update from this client, or 0.
        ``has_state`` says that a snapshot was written in that round.
        """
        # List the rounds whose state is stored here. A pending snapshot of a round after `counted`
        # is left out, because its update was never aggregated.
        rounds = [
            snapshot.round
            for snapshot in snapshots
            if snapshot.round <= counted or not snapshot.is_pending
        ]
        if not rounds:
            return
        # Only the latest committed snapshots are kept, and the run may have gone back further.
        was_deleted = len(rounds) >= _MAX_COMMITTED and 0 < counted < rounds[0]
        is_missing = has_state and counted not in rounds
        if was_deleted or is_missing:
            raise WeightsFormatError(
                f"the client state of round {counted} is needed, but the latest one here is from "
                f"round {rounds[-1]}; restore the files, or delete {self._folder} to continue from "
                "the initial client state"
            )

    def read(self, round_number: int, *, pending: bool = False) -> Weights:
        """Return the arrays of a snapshot, with the shapes and dtypes that were written.

        Only bfloat16 becomes float32. The arrays are read-only, and may be mapped from the file.
        `read_array` copies one.

        Raises
        ------
        WeightsFormatError
            The file is damaged.
        """
        path = self._path(round_number, pending=pending)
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
        self._path(round_number, pending=True).replace(self._path(round_number, pending=False))
        committed = sorted(
            int(path.stem) for path in self._folder.glob(f"[0-9]*.{_COMMITTED_SUFFIX}")
        )
        for number in committed[:-_MAX_COMMITTED]:
            self._path(number, pending=False).unlink()

    def _path(self, round_number: int, *, pending: bool) -> Path:
        suffix = _PENDING_SUFFIX if pending else _COMMITTED_SUFFIX
        return self._folder / f"{round_number:06d}.{suffix}"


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
    tensor = file.layout.tensor(_CHECKSUM)
    body = file.body
    start = file.layout.header_bytes + tensor.offset
    stop = start + tensor.nbytes
    zeros = memoryview(bytes(tensor.nbytes))
    hashed_parts = chain(in_pieces(body[:start]), [zeros], in_pieces(body[stop:]))
    return body[start:stop] == _hash(hashed_parts)
