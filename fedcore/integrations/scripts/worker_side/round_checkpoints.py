"""The checkpoints of a script within a round.

Its processes write their large arrays to files themselves. `Work.checkpoints` gets only the rest,
which has the names of these files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.process.log import log_event
from fedcore.integrations.scripts.messages import ScriptCheckpoint
from fedcore.integrations.scripts.pickling import state_file

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.checkpoints import Checkpoints
    from fedcore.tasks.task import Weights


class RoundCheckpoints:
    """Saves and finds the checkpoint of one round, as a list by rank.

    Parameters
    ----------
    checkpoints : Checkpoints
        Those of the round's `Work`.
    files : ScriptFiles
    processes : int
    delete_files_except : callable (names) -> None
        Deletes the files that neither these names nor the client state refer to.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        files: ScriptFiles,
        processes: int,
        delete_files_except: Callable[[Collection[str]], None],
    ) -> None:
        self._checkpoints = checkpoints
        self._files = files
        self._processes = processes
        self._delete_files_except = delete_files_except

    def restore(self) -> list[ScriptCheckpoint]:
        """Return what an earlier process has saved in this round, and delete all older files."""
        saved = _from_arrays(self._checkpoints.restore(), self._processes)
        if not all(map(self._files.is_intact, _file_names(saved))):
            log_event("checkpoint_lost", at="warning", why="a file of the script is damaged")
            saved = []
        self._delete_files_except(_file_names(saved))
        return saved

    def offer(self, fetch: Callable[[], Sequence[ScriptCheckpoint | None]]) -> None:
        """Save a checkpoint if one is due. ``fetch`` lets the script's processes write theirs."""
        fetched: list[ScriptCheckpoint | None] = []

        def get_state() -> Weights:
            fetched.extend(fetch())
            if None in fetched:
                return {}
            return _to_arrays(list(filter(None, fetched)))

        is_saved = self._checkpoints.offer(get_state)
        if is_saved:
            self._delete_files_except(_file_names(list(filter(None, fetched))))
        elif fetched:
            self._delete_files_except(())  # after a failure, the earlier checkpoint is gone too


def _file_names(saved: Sequence[ScriptCheckpoint]) -> set[str]:
    names = {checkpoint.model_file for checkpoint in saved}
    names.update(state_file(checkpoint.state) for checkpoint in saved)
    return names - {""}


def _to_arrays(saved: Sequence[ScriptCheckpoint]) -> Weights:
    """Return the checkpoints as vectors of bytes."""
    parts = {}
    for rank, checkpoint in enumerate(saved):
        # A process without a file of its own has the same model as the first.
        parts[f"model-{rank}"] = (checkpoint.model_file or saved[0].model_file).encode()
        parts[f"state-{rank}"] = checkpoint.state
        parts[f"round-{rank}"] = checkpoint.round_state
    return {name: np.frombuffer(part, np.uint8) for name, part in parts.items()}


def _from_arrays(arrays: Weights, processes: int) -> list[ScriptCheckpoint]:
    """Undo `_to_arrays`."""
    if not arrays:
        return []
    parts = {name: array.tobytes() for name, array in arrays.items()}
    return [
        ScriptCheckpoint(
            parts[f"state-{rank}"], parts[f"round-{rank}"], parts[f"model-{rank}"].decode()
        )
        for rank in range(processes)
    ]
