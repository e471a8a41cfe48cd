"""The state of a run, folded from its event log in one pass.

Recovery, the summary, the report and comparisons read it, so they agree on what a restart, a
rollback or a continuation has changed. Rows per round and per worker are not part of it:
`fedcore.runs.csv_tables` streams those, so that a coordinator's memory does not grow.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore.protocol.events import (
    CheckpointWritten,
    ClientStateLost,
    ClientsUnbatched,
    ClockJumped,
    CodeChanged,
    CoordinatorResumed,
    Event,
    FileDamaged,
    FinishFailed,
    ModelDelivered,
    PrecisionLost,
    QuorumLost,
    QuorumRegained,
    ResultsDelivered,
    ResultsPromised,
    RolledBack,
    RoundClosed,
    RoundOpened,
    RunContinued,
    RunFinished,
    RunStarted,
    SiteReported,
    SpecChanged,
    UpdateReceived,
    VersionEvaluated,
    WorkerRegistered,
)
from fedcore.protocol.reasons import EARLY_STOPS, Outcome, Result
from fedcore.protocol.run_files import worker_name

if TYPE_CHECKING:
    from collections.abc import Iterable

_RESULT_NAMES = {
    Result.ACCEPTED: "accepted",
    Result.STALE: "late",
    Result.DUPLICATE: "duplicate",
    Result.REJECTED: "rejected",
}
_MIN_LOST_SECONDS = 0.001
"""Lower bound for the time without a quorum, because 0 would mean that the quorum is met."""


class Traffic:
    """Bytes sent and received in a run, added up from the totals that each coordinator process
    logs.
    """

    def __init__(self) -> None:
        self.sent = self.received = 0
        self._resume = self._process_sent = self._process_received = 0

    def add(self, event: RoundOpened | RunContinued | RunFinished) -> tuple[int | None, int | None]:
        """Return the bytes sent and received since the previous event; None where the event has no
        total.
        """
        if event.resume != self._resume:
            self._resume, self._process_sent, self._process_received = event.resume, 0, 0
        sent = None if event.bytes_sent is None else event.bytes_sent - self._process_sent
        received = (
            None if event.bytes_received is None else event.bytes_received - self._process_received
        )
        self._process_sent += sent or 0
        self._process_received += received or 0
        self.sent += sent or 0
        self.received += received or 0
        return sent, received


@dataclass(slots=True)
class RunState:
    """What the events of a run say so far."""

    started: RunStarted | None = None
    finished: RunFinished | None = None
    last: Event | None = None
    size: RunStarted | SpecChanged | None = None
    """The last event with the numbers of rounds, workers and required updates."""
    code: str | None = None
    """The code that the run has last used, as `RunStarted` describes it; None if it is unknown."""
    checkpointed: int | None = None
    """The newest version that should be on disk."""
    stopped_early: bool = False
    """Whether the run had stopped early at that version, and was continued."""
    rollbacks: list[RolledBack] = field(default_factory=list)
    with_quorum: dict[int, bool] = field(default_factory=dict)
    """Whether each completed round had its quorum."""
    evaluations: list[VersionEvaluated] = field(default_factory=list)
    """All evaluations that no rollback has undone, oldest first. A version may have several."""
    selectable: dict[int, VersionEvaluated] = field(default_factory=dict)
    """The last one of each version, without the final evaluation of a run that has trained on,
    which model selection forgets."""
    evaluated: VersionEvaluated | None = None
    """The latest of those."""
    epsilon: float | None = None
    updates: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(_RESULT_NAMES.values(), 0)
    )
    """Number of updates by their result."""
    attempts: dict[str, int] = field(default_factory=dict)
    """Highest attempt of each worker."""
    worker_restarts: int = 0
    """Restarts of workers. The first start after a continuation does not count."""
    coordinator_restarts: int = 0
    """Likewise for the coordinator."""
    continued_coordinators: int = 0
    trainers: dict[str, None] = field(default_factory=dict)
    """The workers that train, in the order of their registration."""
    contributors: set[str] = field(default_factory=set)
    """Workers whose updates are in the model."""
    unfinished: dict[str, str] = field(default_factory=dict)
    """Workers that could not finish, with the reason."""
    delivered: set[str] = field(default_factory=set)
    """Sites that have received the final model after the end."""
    promised: dict[str, list[str]] = field(default_factory=dict)
    """Sites that poll the coordinator and have not confirmed the results, with their workers."""
    notes: dict[str, str] = field(default_factory=dict)
    """The latest note of each site."""
    workers_with_state: int = 0
    """Number of workers that have saved a client state."""
    state_lost: dict[str, int] = field(default_factory=dict)
    """Workers that have lost their client state, with its round."""
    damaged: dict[int | None, str] = field(default_factory=dict)
    """What is wrong with a checkpoint, by version."""
    imprecise: set[str] = field(default_factory=set)
    """Tensors in which secure aggregation has lost precision."""
    unbatched: dict[str, None] = field(default_factory=dict)
    """The reasons why simulated clients trained in turn."""
    traffic: Traffic = field(default_factory=Traffic)
    _stopped: set[str] = field(default_factory=set)
    """Workers that have not registered again since the last continuation."""
    _returned_workers: int = 0
    _is_coordinator_stopped: bool = False
    _skipped_seconds: float = 0.0
    _active_seconds: float = 0.0
    _quorum_lost_at: float | None = None
    _opened: RoundOpened | None = None
    _accepted: set[str] = field(default_factory=set)
    """Workers with an accepted update in the latest round."""

    @classmethod
    def of(cls, events: Iterable[Event]) -> RunState:
        """Return the state after these events, which begin with the run's first."""
        state = cls()
        for event in events:
            state.feed(event)
        return state

    @property
    def evaluators(self) -> int:
        """Number of workers that only evaluate."""
        return 0 if self.started is None else self.started.evaluators or 0

    @property
    def continued_workers(self) -> int:
        """Number of worker starts that continued the run, including those that failed before
        registering.
        """
        declared = range(0 if self.size is None else self.size.workers)
        return self._returned_workers + len(self._stopped.intersection(map(worker_name, declared)))

    @property
    def without_results(self) -> set[str]:
        """The sites that have taken part, and are still owed the results."""
        return {
            site
            for site, workers in self.promised.items()
            if not self.attempts.keys().isdisjoint(workers)
        }

    @property
    def measured(self) -> dict[int, dict[str, float]]:
        """Metrics of the global model by version.

        Version *n* is the global model after *n* rounds.
        """
        return {event.version: dict(event.metrics) for event in self.evaluations}

    @property
    def active_seconds(self) -> float:
        """How long the job has run since it was started or continued.

        The time between two coordinators does not count.
        """
        return max(self._active_seconds, 0.0)

    @property
    def lost_seconds(self) -> float:
        """For how many of the `active_seconds` it has lacked a quorum by now; 0 if it has one."""
        return (
            0.0
            if self._quorum_lost_at is None
            else max(self._active_seconds - self._quorum_lost_at, _MIN_LOST_SECONDS)
        )

    def seconds_until(self, event: Event) -> float:
        """Return the time from the start to a recent event, without jumps of the clock and the
        pauses before continuations.
        """
        return (
            0.0
            if self.started is None
            else (event.time - self.started.time).total_seconds() - self._skipped_seconds
        )

    def is_continuing(self, event: Event) -> bool:
        """Return whether the next event reports the first start of a process after a continuation,
        rather than a restart.
        """
        if isinstance(event, WorkerRegistered):
            return event.worker in self._stopped
        return isinstance(event, CoordinatorResumed) and self._is_coordinator_stopped

    def feed(self, event: Event) -> None:
        """Update the state with the next event."""
        self._keep_time(event)
        self._count_restarts(event)
        self.last = event
        match event:
            case RunStarted():
                self.started, self.size, self.code = self.started or event, event, event.code
            case CodeChanged():
                self.code = event.code
            case SpecChanged():
                self.size = event
            case WorkerRegistered():
                self.attempts[event.worker] = max(self.attempts.get(event.worker, 1), event.attempt)
                if event.samples or not self.evaluators:
                    self.trainers[event.worker] = None
            case RoundOpened():
                self._open_round(event)
            case UpdateReceived():
                self._receive_update(event)
            case RoundClosed():
                self._close_round(event)
            case CheckpointWritten():
                self.checkpointed, self.stopped_early = event.version, False
            case VersionEvaluated():
                self.evaluations.append(event)
                self.evaluated = self.selectable[event.version] = event
            case RolledBack():
                self._roll_back(event)
            case RunContinued():
                self.stopped_early |= event.reason in EARLY_STOPS
                self.unfinished = {}
                self.traffic.add(event)
            case RunFinished():
                self.finished = event
                self.traffic.add(event)
            case FinishFailed():
                self.unfinished[event.worker] = event.reason
            case ModelDelivered():
                self.delivered.add(event.site)
                self.unfinished = {
                    name: why for name, why in self.unfinished.items() if name not in event.workers
                }
            case ResultsPromised():
                self.promised[event.site] = event.workers
            case ResultsDelivered():
                self.promised.pop(event.site, None)
            case SiteReported():
                self.notes[event.site] = event.note
            case ClientStateLost():
                self.state_lost[event.worker] = event.round
            case FileDamaged():
                self.damaged[event.version] = event.problem
            case ClientsUnbatched():
                self.unbatched[event.reason] = None
            case PrecisionLost():
                self.imprecise.update(event.tensors)
            case _:
                pass

    def _count_restarts(self, event: Event) -> None:
        if self.finished is not None:  # later coordinators only deliver the model
            return
        if (starts := event.resume - (0 if self.last is None else self.last.resume)) > 0:
            self.coordinator_restarts += starts - self._is_coordinator_stopped
            self.continued_coordinators += self._is_coordinator_stopped
            self._is_coordinator_stopped = False
        if isinstance(event, RunContinued):
            self._stopped, self._is_coordinator_stopped = set(self.attempts), self.last is not None
        elif isinstance(event, WorkerRegistered):
            if event.worker in self._stopped:  # on a cluster, a continuation skips attempt numbers
                self._returned_workers += 1
                self._stopped.remove(event.worker)
            else:
                self.worker_restarts += max(event.attempt - self.attempts.get(event.worker, 1), 0)

    def _keep_time(self, event: Event) -> None:
        jump = event.seconds if isinstance(event, ClockJumped) else 0.0
        self._skipped_seconds += jump
        if self.last is not None and event.resume == self.last.resume:
            self._active_seconds += (event.time - self.last.time).total_seconds() - jump
        if isinstance(event, RunContinued):
            self._skipped_seconds += 0.0 if self.started is None else event.paused_s
            self._active_seconds, self._quorum_lost_at = 0.0, None
        elif isinstance(event, QuorumLost | QuorumRegained):
            self._quorum_lost_at = self._active_seconds if isinstance(event, QuorumLost) else None

    def _open_round(self, event: RoundOpened) -> None:
        before = self._opened
        if (
            before is not None
            and before.round < event.round
            and before.round not in self.with_quorum
        ):
            # The coordinator was killed before it logged the end.
            self.with_quorum[before.round] = len(self._accepted) >= before.required
            self.contributors |= self._accepted
        self._opened, self._accepted = event, set()
        self.traffic.add(event)

    def _receive_update(self, event: UpdateReceived) -> None:
        self.updates[_RESULT_NAMES[event.result]] += 1
        if (
            event.result is Result.ACCEPTED
            and self._opened is not None
            and event.round == self._opened.round
        ):
            self._accepted.add(event.worker)

    def _close_round(self, event: RoundClosed) -> None:
        self.epsilon = event.epsilon
        self.workers_with_state = event.workers_with_state or 0
        self.updates["rejected"] += event.clients_rejected or 0
        for name, clients in (
            ("empty", event.clients_empty),
            ("budget_spent", event.clients_spent),
        ):
            if clients:
                self.updates[name] = self.updates.get(name, 0) + clients
        if event.outcome is not Outcome.ABORTED:
            self.with_quorum[event.round] = event.accepted >= event.required
            # The log lacks rounds, because files were lost or restored.
            if len(self.with_quorum) < event.round:
                self.with_quorum = dict.fromkeys(range(1, event.round), True) | self.with_quorum
            self.contributors |= self._accepted
            if self.evaluated is not None and self.evaluated.final:
                self._select_from(self.selectable.keys() - {self.evaluated.version})

    def _roll_back(self, event: RolledBack) -> None:
        kept = -1 if event.version is None else event.version
        self.rollbacks.append(event)
        self.checkpointed, self.stopped_early, self._opened = event.version, False, None
        self.with_quorum = {
            number: met for number, met in self.with_quorum.items() if number <= kept
        }
        self.evaluations = [one for one in self.evaluations if one.version <= kept]
        self._select_from(version for version in self.selectable if version <= kept)

    def _select_from(self, versions: Iterable[int]) -> None:
        self.selectable = {version: self.selectable[version] for version in sorted(versions)}
        self.evaluated = self.selectable[max(self.selectable)] if self.selectable else None
