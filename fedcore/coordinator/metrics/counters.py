"""The coordinator's counters and histograms, computed from its events.

After a restart, the state is rebuilt from the event log; counters start at 0 again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector

from fedcore._util.process.metrics import Kind, build
from fedcore.coordinator.metrics import catalogue as m
from fedcore.coordinator.metrics.recent_rounds import RecentRounds
from fedcore.protocol.events import (
    CheckpointWritten,
    CoordinatorResumed,
    Event,
    QuorumLost,
    QuorumRegained,
    RoundClosed,
    RoundDeadlineMissed,
    RoundOpened,
    RunFinished,
    RunStarted,
    TaskSent,
    TaskSuperseded,
    UpdateReceived,
    VersionEvaluated,
    WorkerLeft,
    WorkerLost,
    WorkerRegistered,
)
from fedcore.protocol.reasons import Outcome, Result
from fedcore.runs.state import RunState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from fedcore._util.process.metrics import MetricDefinition


_TIMED = {Result.ACCEPTED, Result.STALE}


class Increment(NamedTuple):
    """An amount to add to a counter, or a value to observe in a histogram."""

    metric: MetricDefinition
    labels: tuple[str, ...] = ()
    value: float = 1.0


@dataclass(slots=True)
class WorkerHistory:
    """What the events say about one worker. A field is None until it is known."""

    round_trip_s: float | None = None
    """Last round trip, whatever the result of the update."""
    accepted_round: int | None = None
    """Last round with an accepted update."""
    epochs: float | None = None
    """Epochs of its last order."""
    order_round: int = 0


@dataclass(slots=True)
class MetricsState:
    """State of the run according to its events. Times are Unix seconds, 0 if unknown."""

    started_at: float = 0.0
    finished_at: float = 0.0
    checkpoint_at: float = 0.0
    round_opened_at: float = 0.0
    """When the last round opened; it may be closed by now."""
    quorum_lost_at: float = 0.0
    """When the quorum was lost; 0 while it is met."""
    model_bytes: int | None = None
    closed: RoundClosed | None = None
    """The last round that was closed and not aborted."""
    closed_rounds: int = 0
    """Number of closed rounds."""
    evaluated: VersionEvaluated | None = None
    """The last evaluation."""
    best_value: float | None = None
    """Best value of the main metric so far."""
    final_bytes: tuple[int, int] | None = None
    """Bytes sent and received according to the last event of the run."""
    workers: dict[str, WorkerHistory] = field(default_factory=dict)
    recent: RecentRounds = field(default_factory=RecentRounds)
    run: RunState = field(default_factory=RunState)
    """The state of the run without its evaluations, which would fill the memory."""
    _opened_here: bool = False
    """Whether this process has opened the last round."""
    _longest_train_s: float | None = None
    """The longest training time among the accepted updates of the last round."""

    def feed(self, event: Event) -> Iterable[Increment]:
        """Update the state with an event, and return its increments."""
        if not isinstance(event, VersionEvaluated):
            self.run.feed(event)
        self.recent.feed(event, self.run.active_seconds)
        match event:
            case RoundOpened():
                return self._on_round_opened(event)
            case TaskSent():
                return self._on_task_sent(event)
            case UpdateReceived():
                return self._on_update_received(event)
            case TaskSuperseded():
                return (self._observe_round_trip(event.worker, event.round_trip_s, "superseded"),)
            case RoundClosed():
                return self._on_round_closed(event)
            case CheckpointWritten():
                return self._on_checkpoint_written(event)
            case _:
                self._update_state(event)
                return _count_occurrence(event)

    def _update_state(self, event: Event) -> None:
        """Apply an event that changes only the state."""
        match event:
            case RunStarted():
                self.started_at = self.started_at or event.time.timestamp()
            case CoordinatorResumed():
                self._on_resumed(event)
            case WorkerLeft():
                self.workers.pop(event.worker, None)
            case VersionEvaluated():
                self._on_evaluated(event)
            case QuorumLost():
                self.quorum_lost_at = event.time.timestamp()
            case QuorumRegained():
                self.quorum_lost_at = 0.0
            case RunFinished():
                self.finished_at = event.time.timestamp()
                self.final_bytes = (event.bytes_sent or 0, event.bytes_received or 0)

    def _on_evaluated(self, event: VersionEvaluated) -> None:
        self.evaluated = event
        if event.best_version == event.version:
            self.best_value = event.metrics.get(event.main_metric or "")

    def _on_resumed(self, event: CoordinatorResumed) -> None:
        self._opened_here = False
        self._longest_train_s = None
        for worker in self.workers.values():  # the round is opened again and needs new updates
            if worker.accepted_round is not None and worker.accepted_round >= event.round:
                worker.accepted_round = None

    def _worker(self, name: str) -> WorkerHistory:
        return self.workers.setdefault(name, WorkerHistory())

    def _on_round_opened(self, event: RoundOpened) -> list[Increment]:
        opened_at = event.time.timestamp()
        added = []
        # The overhead of the previous round is its time beyond the slowest training. It is unknown
        # across a restart.
        if self._opened_here and self._longest_train_s is not None:
            overhead = opened_at - self.round_opened_at - self._longest_train_s
            added.append(Increment(m.ROUND_OVERHEAD, value=max(overhead, 0.0)))
        self.round_opened_at = opened_at
        self._opened_here = True
        self._longest_train_s = None
        return added

    def _on_task_sent(self, event: TaskSent) -> list[Increment]:
        worker = self._worker(event.worker)
        if event.epochs is None:  # the job counts steps
            return []
        added = [Increment(m.ASSIGNED_EPOCHS, value=event.epochs)]
        # An order that is sent again within a round is no adjustment.
        is_new_round = worker.order_round < event.round
        if is_new_round and worker.epochs is not None and worker.epochs != event.epochs:
            direction = "increase" if event.epochs > worker.epochs else "decrease"
            added.append(Increment(m.ADJUSTMENTS, (direction,)))
        worker.epochs = event.epochs
        worker.order_round = event.round
        return added

    def _on_update_received(self, event: UpdateReceived) -> list[Increment]:
        """Note a received update in the state, and return the increments for its result."""
        result = event.result
        added = [Increment(m.UPDATES, (result,))]
        if result in _TIMED and event.round_trip_s is not None:
            added.append(self._observe_round_trip(event.worker, event.round_trip_s, result))
        if result is Result.ACCEPTED:
            self._worker(event.worker).accepted_round = event.round
            added.append(Increment(m.SAMPLES, value=event.samples or 0))
            if event.train_s is not None:
                self._longest_train_s = max(self._longest_train_s or 0.0, event.train_s)
        elif result is Result.STALE:
            added.append(Increment(m.STALENESS, value=event.staleness_rounds))
        elif result is Result.REJECTED:
            added.append(Increment(m.UPDATES_REJECTED, (event.reason,)))
        return added

    def _observe_round_trip(self, worker: str, seconds: float, result: str) -> Increment:
        self._worker(worker).round_trip_s = seconds
        return Increment(m.ROUND_TRIP, (result,), seconds)

    def _on_round_closed(self, event: RoundClosed) -> list[Increment]:
        added = [Increment(m.ROUNDS_ENDED, (event.outcome,))]
        if event.quorum_wait_s is not None:
            added.append(Increment(m.QUORUM_WAIT, value=event.quorum_wait_s))
        if event.outcome is not Outcome.ABORTED:
            self.closed = event
            self.closed_rounds += 1
            seconds = self.recent.closed[-1].seconds
            added.append(Increment(m.ROUND_DURATION, (event.outcome,), seconds))
            added.append(Increment(m.STRAGGLERS, value=event.stragglers))
        return added

    def _on_checkpoint_written(self, event: CheckpointWritten) -> list[Increment]:
        self.checkpoint_at = event.time.timestamp()
        self.model_bytes = event.bytes
        added = [Increment(m.CHECKPOINT, value=event.duration_s)]
        if event.version > 0:  # version 0 is not aggregated
            added.append(Increment(m.AGGREGATION, value=event.aggregation_s))
        return added


def _count_occurrence(event: Event) -> Iterable[Increment]:
    """Return the increment of an event that is only counted, if it is one."""
    match event:
        case WorkerRegistered():
            return (Increment(m.REGISTRATIONS, (event.kind,)),)
        case WorkerLost():
            return (Increment(m.WORKERS_LOST),)
        case RoundDeadlineMissed():
            return (Increment(m.DEADLINES_MISSED),)
        case _:
            return ()


READ_COUNTERS = {m.PAYLOAD, m.TRACKER_ERRORS}
"""Counters whose values are not derived from events. They are read at each scrape, like gauges."""


class Counters:
    """Counters and histograms of one process.

    Parameters
    ----------
    past : iterable of events
        Events of earlier processes. They change the state, but not the counters.
    """

    def __init__(self, past: Iterable[Event] = ()) -> None:
        self.registry = CollectorRegistry()
        definitions = [
            metric
            for metric in m.CATALOGUE
            if metric.kind is not Kind.GAUGE and metric not in READ_COUNTERS
        ]
        self._metrics = build(definitions, self.registry)
        ProcessCollector(registry=self.registry)
        self._adders: dict[tuple[MetricDefinition, tuple[str, ...]], Callable[[float], None]] = {}
        self.history = MetricsState()
        for event in past:
            self.history.feed(event)

    def take(self, event: Event) -> None:
        """Count an event."""
        for metric, labels, value in self.history.feed(event):
            self._add(metric, labels, value)

    def answered(self, method: str, code: str, seconds: float) -> None:
        """Count a handled request."""
        self._add(m.RPC_REQUESTS, (method, code), 1)
        self._add(m.RPC_DURATION, (method,), seconds)

    def refused(self, reason: str) -> None:
        """Count a request that was refused early, or aborted."""
        self._add(m.REQUESTS_REFUSED, (reason,), 1)

    def _add(self, metric: MetricDefinition, labels: tuple[str, ...], value: float) -> None:
        add = self._adders.get((metric, labels))
        if add is None:  # cached, because looking up a child costs more than adding to it
            add = self._find_adder(metric, labels)
            self._adders[metric, labels] = add
        add(value)

    def _find_adder(
        self, metric: MetricDefinition, labels: tuple[str, ...]
    ) -> Callable[[float], None]:
        """Return the function that adds a value to one series of a counter or histogram."""
        if metric.kind is Kind.COUNTER:
            counter = self._metrics.counter(metric)
            return counter.labels(*labels).inc if labels else counter.inc
        histogram = self._metrics.histogram(metric)
        return histogram.labels(*labels).observe if labels else histogram.observe
