"""The worker's record of a script's client state: that of each process, and the files it needs.

The state is saved with each update, in ``context.state``, which the worker rolls back if the update
does not count. A script that has paused in `fedcore.sync` changes its state once more, in the rest
of that epoch, after the update has been sent. That later state *amends* the saved one. It is in a
file that is named after the saved state, so it is rolled back together with it.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_128_hexdigest

from fedcore.client.array_file import read_arrays, write_arrays
from fedcore.integrations.scripts.pickling import state_file
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.rejoining import POSITION, REJOIN_AT

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from pathlib import Path

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.task import Weights

_RANK = "rank-"
_FILE_NAME = "file-name"
"""Key of an amendment: the name under which it was written."""
_PAUSED = "paused"
"""Key of the client state: whether the script had paused in the middle of an epoch."""
_HAS_VARIABLES = "has-variables"
"""Key of the client state since format 4, whose states have the script's own variables."""
_PREVIOUS_FILES = "previous-files"
"""Key of the client state: the files of the state that it was trained from. A restarted coordinator
may go back to that one."""


class ScriptStates:
    """Saves and finds the states of a script's processes, as lists by rank.

    Parameters
    ----------
    client_state : dict of str to ndarray
        ``context.state``. It gets arrays of bytes with one dimension, and a bool scalar.
    files : ScriptFiles
    """

    def __init__(self, client_state: Weights, files: ScriptFiles) -> None:
        self._client_state = client_state
        self._files = files

    def save(
        self, states: Sequence[bytes], *, is_paused: bool, position: Sequence[int] | None = None
    ) -> None:
        """Replace the client state. From ``position``, the script could go on without it."""
        previous_files = json.dumps(self.file_names()).encode()
        self._client_state[_PREVIOUS_FILES] = np.frombuffer(previous_files, np.uint8)
        self._client_state[_PAUSED] = np.array(is_paused)
        self._client_state[_HAS_VARIABLES] = np.ones((), bool)
        self._client_state.update(_to_arrays(states))
        self._client_state.pop(POSITION, None)
        if position is not None:
            self._client_state[POSITION] = np.array(position, np.int64)

    def take_rejoin_position(self) -> list[int] | None:
        """Return where the script has to go on, once, if its worker has lost the client state."""
        position = self._client_state.pop(REJOIN_AT, None)
        return None if position is None else list(position.tolist())

    def amend(self, states: Sequence[bytes]) -> None:
        """Store the states at the end of the epoch in which the saved ones had paused."""
        amendment = self._amendment()
        own_name = np.frombuffer(amendment.name.encode(), np.uint8)
        write_arrays(amendment, _to_arrays(states) | {_FILE_NAME: own_name})

    def saved(self) -> list[bytes]:
        """Return the states that were saved with the last update that has counted."""
        return _from_arrays(self._client_state)

    def latest(self) -> list[bytes]:
        """Return the states to go on from: the saved ones, or their amendment.

        Raises
        ------
        TaskSetupError
            The amendment is damaged, or was written for other states.
        """
        amendment = self._amendment()
        if not amendment.exists():
            return self.saved()
        arrays = read_arrays(amendment)
        if arrays is None or arrays[_FILE_NAME].tobytes() != amendment.name.encode():
            raise TaskSetupError(
                "the script's client state is damaged; restore the state directory", str(amendment)
            )
        return _from_arrays(arrays)

    def is_mid_epoch(self) -> bool:
        """Return whether the latest states lack the rest of their epoch, and can still run it."""
        is_paused = bool(self._client_state[_PAUSED]) and _HAS_VARIABLES in self._client_state
        return is_paused and not self._amendment().exists()

    def file_names(self) -> list[str]:
        """Return the names of the files that the latest states need."""
        return [self._amendment().name, *map(state_file, self.latest())]

    def delete_old_files(self, needed: Collection[str]) -> None:
        """Delete all files but these, and those of the previous and the latest states."""
        previous_files = json.loads(self._client_state[_PREVIOUS_FILES].tobytes())
        self._files.keep_only({*needed, *previous_files, *self.file_names()})

    def _amendment(self) -> Path:
        checksum = xxh3_128_hexdigest(b"".join(self.saved()))
        return self._files.folder / f"after-{checksum}.safetensors"


def _to_arrays(states: Sequence[bytes]) -> Weights:
    return {f"{_RANK}{rank}": np.frombuffer(state, np.uint8) for rank, state in enumerate(states)}


def _from_arrays(arrays: Weights) -> list[bytes]:
    processes = sum(name.startswith(_RANK) for name in arrays)
    return [arrays[f"{_RANK}{rank}"].tobytes() for rank in range(processes)]
