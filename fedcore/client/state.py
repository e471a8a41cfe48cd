"""Transactional client state: a round's changes are kept only if its update is aggregated.

After training, the client writes a pending snapshot before its update is delivered. Only the
coordinator knows whether that update made it into a global model, and says so in its next order
(`fedcore.protocol.messages.Order.counted`). The snapshot is then committed or deleted.

Each snapshot has a checksum, and names its run, its client and its round.
"""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore._util.files.sync import sync_directory
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.client.array_file import read_arrays, write_arrays

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.tasks.task import Weights

_PENDING_SUFFIX = "pending"
_COMMITTED_SUFFIX = "safetensors"
_ORIGIN = "origin"
"""Name of the array with the run's ID, the client and the round. All others have a slash."""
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
    run_id : str, optional
        The run whose snapshots are written and read. Deleting them needs none.
    """

    def __init__(self, state_dir: Path, run_id: str = "") -> None:
        self.run_id = run_id
        self._client = state_dir.name
        self._folder = state_dir / ".fedcore" / "state"

    def write(self, round_number: int, arrays: Weights) -> None:
        """Store the state after training as a pending snapshot.

        The arrays must have dtypes that can be averaged.
        """
        text = json.dumps([self.run_id, self._client, round_number])
        origin = np.frombuffer(text.encode(), np.uint8)
        write_arrays(self._path(round_number, pending=True), arrays | {_ORIGIN: origin})

    def confirm(self, round_number: int) -> bool:
        """Return whether a round has a snapshot, and make sure that it is durable."""
        if round_number not in {snapshot.round for snapshot in self._list()}:
            return False
        sync_directory(self._folder)  # the process that wrote it may have died before it did this
        return True

    def find_other_run(self) -> str | None:
        """Return the ID of another run if all snapshots are intact and belong to it, else None."""
        run_ids = set()
        for snapshot in self._list():
            arrays = read_arrays(self._path(snapshot.round, pending=snapshot.is_pending))
            if arrays is None:
                return None
            run_id, _, _ = _pop_origin(arrays)
            if run_id == self.run_id:
                return None
            run_ids.add(run_id)
        return run_ids.pop() if len(run_ids) == 1 else None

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
        obsolete = [snapshot for snapshot in snapshots if snapshot.round > counted]
        for snapshot in obsolete:
            self._path(snapshot.round, pending=snapshot.is_pending).unlink()
        # If a power failure brought one back, it could pass for the state of a new answer.
        if obsolete:
            sync_directory(self._folder)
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
                f"round {rounds[-1]}; restore the files, or delete {self._folder} to let the "
                "worker rejoin without them, if it can"
            )

    def read(self, round_number: int, *, pending: bool = False) -> Weights:
        """Return the arrays of a snapshot.

        Only bfloat16 becomes float32. The arrays are read-only, and may be mapped from the file.
        `read_array` copies one.

        Raises
        ------
        WeightsFormatError
            The file is damaged, or belongs to another run, client or round.
        """
        path = self._path(round_number, pending=pending)
        arrays = read_arrays(path)
        if arrays is None:
            problem = "is damaged"
        elif _pop_origin(arrays) != (self.run_id, self._client, round_number):
            problem = "belongs to another run, worker or round"
        else:
            return arrays
        raise WeightsFormatError(
            f"the client state of round {round_number} {problem}; restore {path}, or delete its "
            "folder to let the worker rejoin without it, if it can"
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


def _pop_origin(arrays: Weights) -> tuple[str, str, int]:
    """Remove the run's ID, the client and the round from a snapshot's arrays, and return them."""
    if _ORIGIN not in arrays:
        return "", "", 0
    run_id, client, round_number = json.loads(arrays.pop(_ORIGIN).tobytes())
    return run_id, client, round_number
