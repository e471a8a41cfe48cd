"""Whose data is in the model, and how the workers have spent their time.

The summary, the report and the coordinator's metrics all read `Participation`. It keeps totals
only, so it includes the rounds that a rollback has undone.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from fedcore.protocol.events import (
    CheckpointWritten,
    ClockJumped,
    CoordinatorResumed,
    Event,
    QuorumLost,
    RoundClosed,
    RoundOpened,
    RunContinued,
    RunStarted,
    SpecChanged,
    TaskSent,
    UpdateReceived,
    WorkerLeft,
    WorkerRegistered,
)
from fedcore.protocol.reasons import RETIRED, Outcome, Result


@dataclass(slots=True)
class WorkerShare:
    """One worker's part in the completed rounds.

    The four times, in seconds, add up to the duration of the rounds that it was selected for,
    with the downtime before them.
    """

    samples: int = 0
    rounds_selected: int = 0
    rounds_counted: int = 0
    epochs: float = 0.0
    """The training behind the updates that counted."""
    weight_shares: float = 0.0
    """In a balanced job: its share of each round's total weight, summed over the rounds."""
    training_s: float = 0.0
    transfer_s: float = 0.0
    """The rest of their round trips, which includes the evaluation of the global model."""
    waiting_s: float = 0.0
    """For other workers, and for the coordinator."""
    missed_s: float = 0.0
    """The rounds in which it did not count."""

    @property
    def seconds(self) -> dict[str, float]:
        """The four times by name."""
        return {
            "training": self.training_s,
            "transfer": self.transfer_s,
            "waiting": self.waiting_s,
            "missed": self.missed_s,
        }

    def add_round(self, update: UpdateReceived | None, round_seconds: float) -> None:
        """Add a round that the worker was selected for, with its update if that has counted."""
        self.rounds_selected += 1
        if update is None:
            self.missed_s += round_seconds
            return
        self.rounds_counted += 1
        self.samples = update.samples or self.samples
        self.epochs += update.epochs or 0.0

        # Either time may be unknown, or reach back before a restart of the coordinator.
        trip_seconds = update.own_trip_s or 0.0
        busy_seconds = min(max(trip_seconds, update.train_s or 0.0), round_seconds)
        train_seconds = busy_seconds if update.train_s is None else update.train_s
        train_seconds = min(train_seconds, busy_seconds)
        self.training_s += train_seconds
        self.transfer_s += busy_seconds - train_seconds
        self.waiting_s += round_seconds - busy_seconds


class _Downtime:
    """Measures how long a round was held up by a restart of the coordinator, or a lost quorum.

    The time for which a job was stopped does not count, because it had no workers.
    """

    def __init__(self) -> None:
        self._due_at: datetime | None = None
        """When the current round could have begun."""
        self._seconds = 0.0
        self._is_held_up = False
        self._has_waiting_workers = True
        self._attempts: dict[str, int] = {}

    @property
    def seconds(self) -> float:
        """The downtime before the current round was last opened."""
        return self._seconds if self._is_held_up and self._has_waiting_workers else 0.0

    def feed(self, event: Event) -> None:
        match event:
            case RoundOpened():
                self._due_at = self._due_at or event.time
                self._seconds = max((event.time - self._due_at).total_seconds(), 0.0)
            case CheckpointWritten():
                self._due_at = event.time
                self._is_held_up = False
                self._has_waiting_workers = True
            case QuorumLost():
                self._is_held_up = True
            case CoordinatorResumed():
                self._is_held_up = True
                self._has_waiting_workers = False
            case WorkerRegistered():
                has_survived = self._attempts.get(event.worker) == event.attempt
                self._has_waiting_workers |= has_survived
                self._attempts[event.worker] = event.attempt
            case RunContinued():
                self._due_at = None
            case ClockJumped() if self._due_at is not None:
                self._due_at += timedelta(seconds=event.seconds)


class Participation:
    """Folds the events of a run into a `WorkerShare` for each worker that trains."""

    def __init__(self) -> None:
        self.workers: dict[str, WorkerShare] = {}
        self.round_seconds = 0.0
        """The duration of all completed rounds."""
        self._evaluators = 0
        self._declared_trainers = 0
        self._members: set[str] = set()
        """The workers that have registered, even if they are lost, and were not scaled away."""
        self._vacancies: list[WorkerShare] = []
        """The shares of the declared workers that have yet to register."""
        self._downtime = _Downtime()
        self._is_sampled = False
        self._asked: set[str] = set()
        self._accepted: dict[str, UpdateReceived] = {}
        self._last_counted: list[WorkerShare] = []
        self.last_missed: set[str] = set()
        """The workers without which the last round has closed."""

    @property
    def goodput(self) -> float | None:
        """The share of the workers' time spent on training that counted; None before a round."""
        shares = [*self.workers.values(), *self._vacancies]
        total = sum(sum(share.seconds.values()) for share in shares)
        return sum(share.training_s for share in shares) / total if total else None

    def data_shares(self) -> dict[str, float]:
        """Return each worker's share of all training samples, 0 to 1."""
        samples = sum(share.samples for share in self.workers.values())
        return {name: share.samples / max(samples, 1) for name, share in self.workers.items()}

    def effective_shares(self) -> dict[str, float]:
        """Return each worker's mean share of a round's weight, 0 to 1, if the job is balanced."""
        rounds = sum(share.weight_shares for share in self.workers.values())
        if not rounds:
            return {}
        return {name: share.weight_shares / rounds for name, share in self.workers.items()}

    def feed(self, event: Event) -> None:
        """Update the totals with the next event."""
        self._downtime.feed(event)
        match event:
            case RoundOpened():
                self._is_sampled = bool(event.sampled)
                self._asked = set()
                self._accepted = {}
            case TaskSent():
                self._asked.add(event.worker)
            case UpdateReceived(result=Result.ACCEPTED):
                self._accepted[event.worker] = event
            # The workers of a simulation are only processes, which have neither data nor a speed.
            case RoundClosed(clients=None, redacted=None) if event.outcome is not Outcome.ABORTED:
                self._close_round(self._downtime.seconds + event.duration_s)
            case CheckpointWritten():
                self._add_checkpoint(event.aggregation_s + event.duration_s)
            case _:
                self._feed_membership(event)

    def _feed_membership(self, event: Event) -> None:
        match event:
            case RunStarted():
                self._evaluators = event.evaluators or 0
                self._declared_trainers = event.workers - self._evaluators
            case SpecChanged():
                self._declared_trainers = event.workers - self._evaluators
            case WorkerRegistered() if event.samples:  # an evaluator has none
                share = self._share(event.worker)
                share.samples = share.samples or event.samples
                self._members.add(event.worker)
            case WorkerLeft() if event.reason == RETIRED:
                self._members.discard(event.worker)

    def _share(self, worker: str) -> WorkerShare:
        if worker not in self.workers:
            self.workers[worker] = self._vacancies.pop(0) if self._vacancies else WorkerShare()
        return self.workers[worker]

    def _close_round(self, seconds: float) -> None:
        # A round that does not sample selects all declared workers, whether or not they are there.
        selected = self._asked | self._accepted.keys()
        if not self._is_sampled and len(selected) < self._declared_trainers:
            selected |= self._members
        for worker in sorted(selected):
            self._share(worker).add_round(self._accepted.get(worker), seconds)

        # A round that samples its workers replaces those that it misses.
        self.last_missed = set() if self._is_sampled else selected - self._accepted.keys()

        weights = {name: update.weight for name, update in self._accepted.items() if update.weight}
        total_weight = sum(weights.values())
        for worker, weight in weights.items():
            self.workers[worker].weight_shares += weight / total_weight

        vacant = 0 if self._is_sampled else max(self._declared_trainers - len(selected), 0)
        self._vacancies += [WorkerShare() for _ in range(vacant - len(self._vacancies))]
        for share in self._vacancies[:vacant]:
            share.add_round(None, seconds)
        self.round_seconds += seconds
        self._last_counted = [self.workers[worker] for worker in self._accepted]

    def _add_checkpoint(self, seconds: float) -> None:
        """Add the time between the end of a round and its model."""
        if self._last_counted:
            self.round_seconds += seconds
        for share in self._last_counted:
            share.waiting_s += seconds
        self._last_counted = []
