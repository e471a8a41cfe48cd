"""How long a job waits for a worker that was lost, although it could go on without it.

The *patience* is the usual length of a round, counted from the loss. A worker that is back by then
is waited for like any other. Further losses do not begin the patience again, until the worker has
achieved something that lasts:

- It has delivered an update.
- It has saved a newer checkpoint.
- Its process has survived the loss, and has trained on.

So a worker that is gone, or that keeps crashing, is waited for only once.

An evaluation and the task's ``finish`` wait by the same rule, within other bounds. No later round
makes up for a worker that misses them, so they allow at least the time of a restart. They take no
training with them, so they allow at most one time limit. See `Patience.end_outside_training`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore.engine.membership import silence_seconds
from fedcore.engine.round_length import RoundLength
from fedcore.engine.saved_state import SavedPatience
from fedcore.engine.slots import suspended_slots

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from fedcore.engine.membership import Worker
    from fedcore.spec import Spec

MAJORITY_SECONDS = 120.0
"""The least patience while the lost workers hold most of the samples."""
RESTART_SECONDS = 60.0
"""The least patience outside the training: enough to restart a process or a pod."""
MAX_SECONDS = 86_400.0
"""A limit, because the estimate rests on what workers claim."""


class Mark(NamedTuple):
    """A point in a worker's training. A later one compares as greater."""

    round: int = 0
    done: float = 0.0


@dataclass(slots=True)
class _Loss:
    """A worker's first loss since it has last achieved something."""

    at: float
    is_absent: bool = True
    is_same_process: bool = True
    loading_until: float = -math.inf
    """If a new process has registered in time and loads its data: when it counts as lost."""


class Patience:
    """Follows the losses of the workers. All mappings are by the worker's index."""

    def __init__(self, started_at: float) -> None:
        self._started_at = started_at
        self.round_length = RoundLength()
        self.withdrawn: set[int] = set()
        """The slots of the sites that have declined or paused the job."""
        self._losses: dict[int, _Loss] = {}
        self._samples: dict[int, int] = {}
        self._progress: dict[int, Mark] = {}
        self._checkpoints: dict[int, Mark] = {}
        self._loading_since: dict[int, float] = {}
        self._load_seconds: dict[int, float] = {}
        """How long each worker has last taken to load its data."""

    # -- what happens to the workers ---------------------------------------------------------------

    def note_lost(self, index: int, now: float) -> None:
        """Note that a worker has fallen silent, has left, or was replaced by a new process."""
        loss = self._losses.setdefault(index, _Loss(now))
        loss.is_absent = True
        loss.loading_until = -math.inf
        self._loading_since.pop(index, None)
        self.round_length.is_disturbed = True

    def note_new_process(self, index: int, now: float) -> None:
        """Note that the worker's previous process has ended, even if nobody has missed it yet."""
        self.note_lost(index, now)
        self._losses[index].is_same_process = False

    def note_loading(
        self, spec: Spec, worker: Worker, now: float, *, is_queued: bool = False
    ) -> None:
        """Note a sign of life from a new process that is still loading its data."""
        self._loading_since.setdefault(worker.index, now)
        if not self.is_in_time(spec, worker.index, now):
            return
        loss = self._losses[worker.index]
        loss.loading_until = worker.silence_deadline
        # A wait in the queue of a cluster uses up no patience.
        if is_queued:
            loss.at = worker.silence_deadline

    def note_live(self, worker: Worker) -> None:
        """Note that a worker can take orders."""
        if worker.trains:
            self._samples[worker.index] = worker.samples
        self._load_seconds.setdefault(worker.index, 0.0)
        if worker.index in self._loading_since:
            loading_since = self._loading_since.pop(worker.index)
            self._load_seconds[worker.index] = worker.last_heard - loading_since
        if worker.index in self._losses:
            self._losses[worker.index].is_absent = False
            self.round_length.is_disturbed = True

    def note_progress(self, index: int, progress: Mark, checkpoint: Mark) -> None:
        """Note a heartbeat, with how far the training is, and how much of it is saved."""
        has_advanced = progress.done > 0 and progress > self._progress.get(index, Mark())
        if has_advanced:
            self._progress[index] = progress
        has_saved = checkpoint.done > 0 and checkpoint > self._checkpoints.get(index, Mark())
        if has_saved:
            self._checkpoints[index] = checkpoint

        loss = self._losses.get(index)
        if loss is not None and (has_saved or (has_advanced and loss.is_same_process)):
            del self._losses[index]

    def note_update(self, index: int, trained_seconds: float) -> None:
        """Note that a worker's update was accepted."""
        self._losses.pop(index, None)
        self.round_length.note_update(index, trained_seconds)

    def renew(self, index: int) -> None:
        """Let a live worker's next loss begin the patience again."""
        self._losses.pop(index, None)

    def has_checkpoint(self, index: int, round_number: int) -> bool:
        """Return whether a worker has saved a part of its training in this round."""
        return self._checkpoints.get(index, Mark()).round == round_number

    # -- how long to wait --------------------------------------------------------------------------

    def usual_round_seconds(self, spec: Spec) -> float:
        """Return the usual length of a round, or an estimate during the first."""
        has_equal_work = spec.workload.steps is not None
        samples = dict.fromkeys(self._samples, 1) if has_equal_work else self._samples
        return min(self.round_length.usual_seconds(samples), MAX_SECONDS)

    def seconds(self, spec: Spec) -> float:
        """Return the patience."""
        # The loss of each worker counts until it is overcome, so that its return changes nothing.
        trainers = range(spec.workers.trainers)
        samples = {index: count for index, count in self._samples.items() if index in trainers}
        lost_samples = sum(samples.get(index, 0) for index in self._losses)
        has_lost_majority = lost_samples > sum(samples.values()) / 2
        least = MAJORITY_SECONDS if has_lost_majority else 0.0
        return max(self.usual_round_seconds(spec), least)

    def is_in_time(self, spec: Spec, index: int, now: float) -> bool:
        """Return whether a worker was lost, and the patience for it has not run out."""
        loss = self._losses.get(index)
        if loss is None or not _has_patience(spec):
            return False
        return now < _end_of(loss, self.seconds(spec))

    def deadlines(self, spec: Spec, now: float, given_up: Collection[int]) -> dict[int, float]:
        """Return when the patience ends for each worker for which it still runs, back or not.

        Workers that are known not to return are left out, such as those that were given up.
        """
        if not self._losses or not _has_patience(spec):
            return {}
        seconds = self.seconds(spec)
        excluded = {*given_up, *self.withdrawn, *suspended_slots(spec)}
        deadlines = {}
        for index, loss in self._losses.items():
            end = _end_of(loss, seconds)
            if index < spec.workers.trainers and index not in excluded and now < end:
                deadlines[index] = end
        return deadlines

    def end_outside_training(self, spec: Spec, index: int) -> float:
        """Return when the patience ends for an absent worker that is to evaluate or to finish."""
        # After a restart of the coordinator, every worker gets the time to register again.
        absent_since = self._started_at
        if index in self._losses:
            absent_since = max(absent_since, self._losses[index].at)
        elif index in self._loading_since:  # it has just registered for the first time
            absent_since = self._loading_since[index]

        quorum = spec.quorum
        seconds = self.seconds(spec) if quorum.grace_seconds is None else quorum.grace_seconds
        least = max(RESTART_SECONDS, silence_seconds(spec.workers.replicas))
        return absent_since + max(min(seconds, quorum.timeout_seconds), least)

    def loading_seconds(self, spec: Spec, index: int) -> float:
        """Return how much longer than that a worker is waited for while it loads its data."""
        longest = spec.quorum.timeout_seconds
        if index in self._load_seconds:
            return min(max(2 * self._load_seconds[index], RESTART_SECONDS), longest)
        # The job's start has waited for the workers that train, but not for the evaluators.
        is_evaluator = index >= spec.workers.trainers
        return longest if is_evaluator else RESTART_SECONDS

    # -- restarts of the coordinator ---------------------------------------------------------------

    def save(self) -> SavedPatience:
        """Return what a restarted coordinator needs. Call it when a round has closed."""
        absent = [index for index, loss in self._losses.items() if loss.is_absent]
        return SavedPatience(
            round_seconds=self.round_length.recent_seconds,
            samples=self._samples,
            load_seconds=self._load_seconds,
            absent=absent,
        )

    def restore(self, saved: SavedPatience, indexes: Iterable[int], now: float) -> None:
        """Count the workers with these indexes as just lost, unless they had been waited for."""
        self.round_length = RoundLength(saved.round_seconds)
        self._samples = dict(saved.samples)
        self._load_seconds = dict(saved.load_seconds)
        for index in indexes:
            self.note_lost(index, -math.inf if index in saved.absent else now)


def _has_patience(spec: Spec) -> bool:
    """Return whether a job waits for lost workers at all."""
    has_own_grace = spec.quorum.grace_seconds is not None
    # A round that samples its workers replaces a lost one instead.
    workers_per_round = spec.quorum.workers_per_round or spec.workers.trainers
    samples_workers = workers_per_round < spec.workers.trainers
    return not has_own_grace and not samples_workers


def _end_of(loss: _Loss, patience_seconds: float) -> float:
    """Return until when a lost worker is waited for."""
    end = loss.at + patience_seconds
    # A process that has come back in time may take as long again to load its data.
    loading_end = min(loss.loading_until, end + patience_seconds)
    return max(end, loading_end)
