"""The checkpoint of one training: when it is due, and its file.

A checkpoint only saves time. If it is damaged or cannot be written, the training goes on without.
"""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files import disk_space
from fedcore._util.process.log import log_event
from fedcore.client.activity import SavedProgress
from fedcore.client.array_file import read_arrays, write_arrays
from fedcore.tasks.checkpoints import Checkpoints

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.client.activity import Activity
    from fedcore.tasks.checkpoints import StateGetter
    from fedcore.tasks.task import Weights

DEFAULT_INTERVAL_SECONDS = 300.0
MAX_SAVING_SHARE = 0.03
"""Of the time of a training, periodic checkpoints take at most this share."""
_FACTS = "facts"
"""Name of the array with the key and the `SavedProgress`, as JSON. All others have a slash."""


class TrainingCheckpoint:
    """Saves a training from time to time, and gives it back what an earlier process has saved.

    Parameters
    ----------
    path : Path
        The file. It is deleted if it belongs to another training.
    key : callable () -> str
        Identifies the training.
    activity : Activity
        It says how far the training has come and when it has to stop. It is told what was saved.
    interval_seconds : float
    owed_seconds : float
        The `owed_seconds` of the previous training.
    """

    def __init__(
        self,
        path: Path,
        key: Callable[[], str],
        activity: Activity,
        interval_seconds: float,
        owed_seconds: float,
    ) -> None:
        self._path = path
        self._key = key
        self._activity = activity
        self._interval_seconds = interval_seconds
        self._began_at = time.monotonic()
        self._affordable_at = self._began_at + owed_seconds
        self._due_at = max(self._began_at + interval_seconds, self._affordable_at)
        self._served_requests = 0
        self.was_restored = False
        self.was_offered = False
        """Whether the task has offered its state, as it does after a step."""
        self.is_rare = owed_seconds > interval_seconds
        """Whether saving takes so long that the interval has been stretched."""

    @property
    def owed_seconds(self) -> float:
        """How much longer the worker has to train before it can afford another checkpoint."""
        return max(self._affordable_at - time.monotonic(), 0)

    def open(self) -> Checkpoints:
        """Return what the task gets as `Work.checkpoints`."""
        return Checkpoints(self._read(), self._save_if_due)

    def _read(self) -> Weights:
        """Return the task's arrays if the file has this training."""
        if not self._path.exists():
            return {}
        try:
            arrays = read_arrays(self._path)
        except OSError:
            arrays = None
        if arrays is None:
            self._drop("it is damaged")
            return {}

        key, done, seconds = json.loads(arrays.pop(_FACTS).tobytes())
        if key != self._key():
            self._path.unlink()
            return {}
        self._activity.resumed = self._activity.saved = SavedProgress(done, seconds)
        self.was_restored = True
        log_event("training_resumed", round=self._activity.round, done=round(done, 3))
        return arrays

    def _save_if_due(self, get_state: StateGetter) -> bool:
        """Save the training if it is time, or if the worker is about to stop."""
        self.was_offered = True
        requests = self._activity.checkpoint_requests
        is_requested = requests > self._served_requests
        if time.monotonic() < self._due_at and not is_requested:
            return False
        self._served_requests = requests

        key = self._key()  # it reads the code, which is no part of the cost of saving
        started_at = time.monotonic()
        earlier_seconds = self._activity.resumed.seconds
        progress = SavedProgress(self._activity.done, earlier_seconds + started_at - self._began_at)
        problem = self._write(key, get_state, progress)
        if problem:
            self._drop(problem)
        else:
            self._activity.saved = progress
        self._plan_next(saving_seconds=time.monotonic() - started_at)
        return not problem

    def _write(self, key: str, get_state: StateGetter, progress: SavedProgress) -> str:
        """Replace the file. Return what has gone wrong, or an empty string."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        free_before = self._free_bytes()
        arrays = get_state()  # for a script, this writes files too
        if not arrays:
            return "the task could not supply its state"
        facts = json.dumps([key, *progress]).encode()
        try:
            write_arrays(self._path, arrays | {_FACTS: np.frombuffer(facts, np.uint8)})
        except OSError as error:
            return f"cannot write {self._path}: {error.strerror}"

        # The client state at the end of the round may be just as large, and the job needs that.
        free_after = self._free_bytes()
        used = free_before - free_after
        if free_after < used:
            return f"it leaves too little room in {self._path.parent}"
        return ""

    def _free_bytes(self) -> int:
        return disk_space.free_bytes(self._path.parent)

    def _plan_next(self, saving_seconds: float) -> None:
        """Set the time of the next checkpoint."""
        affordable_interval = saving_seconds / MAX_SAVING_SHARE
        if affordable_interval > self._interval_seconds and not self.is_rare:
            self.is_rare = True
            log_event(
                "checkpoints_rare",
                at="warning",
                saving_s=round(saving_seconds, 3),
                interval_s=round(affordable_interval, 1),
            )
        now = time.monotonic()
        self._affordable_at = now + affordable_interval
        self._due_at = max(now + self._interval_seconds, self._affordable_at)

    def _drop(self, problem: str) -> None:
        log_event("checkpoint_lost", at="warning", round=self._activity.round, why=problem)
        self._path.unlink(missing_ok=True)
