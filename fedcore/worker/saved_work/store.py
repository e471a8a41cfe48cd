"""Keep the checkpoint and the finished update of a worker's current round."""

from __future__ import annotations

import hashlib
import json
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.task_runner import base_id, ordered_epochs
from fedcore.protocol.messages import OrderKind
from fedcore.worker.saved_work.answer_file import read_answer, write_answer
from fedcore.worker.saved_work.checkpoint import DEFAULT_INTERVAL_SECONDS, TrainingCheckpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from fedcore.client.activity import Activity
    from fedcore.client.lifecycle import Contribution
    from fedcore.protocol.messages import Order

MIN_TRAINING_SECONDS = 5.0
"""A small update is stored if it has taken this long, or as long as the interval of checkpoints."""


class SavedWork:
    """Keeps nothing. A simulation has this, because the trainings of its clients are short."""

    has_rare_checkpoints = False
    """Whether saving has taken so long that the interval was stretched."""

    def recall(self, order: Order) -> Contribution | None:  # noqa: ARG002 - for the subclass
        """Return the update that an earlier process has finished for this order, or None."""
        return None

    @contextmanager
    def checkpointing(self, order: Order, activity: Activity) -> Iterator[None]:  # noqa: ARG002 - for the subclass
        """Give the training in this block its checkpoints."""
        yield

    def keep(self, order: Order, answer: Contribution) -> None:
        """Note that a training has ended with this answer."""

    def forget_update(self) -> None:
        """Let a repeated order train again."""


class WorkOnDisk(SavedWork):
    """Keeps the work for one order in a worker's state directory.

    Parameters
    ----------
    state_dir : Path
    identify : callable () -> JSON value
        Returns what a training depends on apart from its order: run, terms, code and data. It is
        called whenever there is work to save or to restore, because the code may have been edited.
    keeps_updates : bool
        False at a site, whose gate stores each answer under stricter rules.
    is_private : bool
        Whether each training is charged to a privacy budget.
    """

    def __init__(
        self,
        state_dir: Path,
        identify: Callable[[], object],
        *,
        keeps_updates: bool,
        is_private: bool = False,
    ) -> None:
        folder = state_dir / ".fedcore"
        self._checkpoint_file = folder / "checkpoint.safetensors"
        self._suspicion_file = folder / "checkpoint.failed"
        """It exists if a training has failed right after it was resumed."""
        self._update_file = folder / "update"
        self._identify = identify
        self._keeps_updates = keeps_updates
        self._is_private = is_private
        self._trained_round: int | None = None
        """The round of this process's latest training."""
        self._owed_seconds = 0.0
        """What a slow checkpoint has cost is not forgotten at the end of its round."""

    def _key(self, order: Order) -> str:
        """Identify the training of an order. Its planned fraction is no part of that."""
        round_facts = [order.round, base_id(order), order.counted, order.rollbacks]
        work_facts = [ordered_epochs(order), order.seed]
        text = json.dumps([self._identify(), round_facts, work_facts], sort_keys=True, default=str)
        return hashlib.sha256(text.encode()).hexdigest()

    def recall(self, order: Order) -> Contribution | None:
        """Return the update that an earlier process has finished for this order, or None.

        Any other order discards the client state that belongs to the update, so it is deleted.
        """
        is_training = order.kind is OrderKind.TRAIN
        is_other_round = self._trained_round not in {None, order.round}
        if is_other_round or not is_training:
            self._delete_checkpoint()
        update = self._read_update(order) if is_training else None
        if update is None:
            self._update_file.unlink(missing_ok=True)
        return update

    def _read_update(self, order: Order) -> Contribution | None:
        if not self._update_file.exists():
            return None
        try:
            return read_answer(self._update_file, self._key(order))
        except (OSError, ValueError) as error:
            log_event("update_lost", at="warning", round=order.round, why=str(error))
            return None

    @contextmanager
    def checkpointing(self, order: Order, activity: Activity) -> Iterator[None]:
        """Give the training in this block its checkpoints."""
        checkpoint = TrainingCheckpoint(
            self._checkpoint_file,
            partial(self._key, order),
            activity,
            _interval_seconds(order),
            self._owed_seconds,
        )
        activity.checkpoints = checkpoint.open()
        self._trained_round = order.round
        try:
            yield
        except WorkerExitError:
            # Within an epoch of a stream, the fraction that is done stays the same.
            has_stepped = activity.done > activity.resumed.done or checkpoint.was_offered
            if checkpoint.was_restored and not has_stepped:
                self._suspect_checkpoint(f"{self._key(order)} {activity.resumed}".encode())
            raise
        self.has_rare_checkpoints = checkpoint.is_rare
        self._owed_seconds = checkpoint.owed_seconds

    def _suspect_checkpoint(self, identity: bytes) -> None:
        """Delete a checkpoint from which the task has failed twice, without taking a step."""
        failed_before = (
            self._suspicion_file.exists() and self._suspicion_file.read_bytes() == identity
        )
        if failed_before:
            log_event("checkpoint_lost", at="warning", why="the task fails whenever it resumes")
            self._delete_checkpoint()
        else:
            self._suspicion_file.write_bytes(identity)

    def keep(self, order: Order, answer: Contribution) -> None:
        """Keep a finished update, or else the last checkpoint on the way to it."""
        report = answer.report
        is_update = not report.declined and not report.rejection
        if not is_update or not self._keeps_updates:
            self._delete_checkpoint()
            return
        # A copy would delay each upload. But a private training must not be charged twice.
        if answer.is_large and not self._is_private:
            return

        has_taken_long = report.seconds >= min(MIN_TRAINING_SECONDS, _interval_seconds(order))
        if has_taken_long or answer.is_large:
            self._write_update(order, answer)
        self._delete_checkpoint()

    def _write_update(self, order: Order, answer: Contribution) -> None:
        try:
            self._update_file.parent.mkdir(mode=0o700, exist_ok=True)
            write_answer(self._update_file, self._key(order), answer)
        except OSError as error:
            log_event("update_lost", at="warning", round=order.round, why=error.strerror)

    def forget_update(self) -> None:
        """Let a repeated order train again, from its start."""
        self._update_file.unlink(missing_ok=True)
        self._delete_checkpoint()

    def _delete_checkpoint(self) -> None:
        self._checkpoint_file.unlink(missing_ok=True)
        self._suspicion_file.unlink(missing_ok=True)


def _interval_seconds(order: Order) -> float:
    return order.checkpoint_seconds or DEFAULT_INTERVAL_SECONDS
