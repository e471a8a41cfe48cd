"""The history of a run for its report, built from events: rounds, each worker's participation, and
incidents.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.text import count, first_names, natural_order
from fedcore.protocol.events import (
    BaselineMissing,
    ClientStateLost,
    CodeChanged,
    CoordinatorResumed,
    Event,
    FileDamaged,
    FinishFailed,
    PrecisionLost,
    QuorumLost,
    QuorumRegained,
    RolledBack,
    RoundClosed,
    RoundDeadlineMissed,
    RoundOpened,
    RunContinued,
    RunFinished,
    RunStarted,
    SiteEvaluated,
    SpecChanged,
    SumBlocked,
    TaskSent,
    UpdateCompared,
    UpdateDeclined,
    UpdateReceived,
    VersionEvaluated,
    WorkerLeft,
    WorkerLost,
    WorkerRegistered,
)
from fedcore.protocol.reasons import Phase, Result
from fedcore.reporting.site_names import SiteNames
from fedcore.runs.csv_tables import Tables, quantile, with_all_columns
from fedcore.runs.state import RunState
from fedcore.spec.main_metric import leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from fedcore.protocol.intervals import Uncertainty

FAULTS = {
    "coordinator_resumed": "coordinator restarted",
    "worker_restarted": "worker restarted",
    "worker_lost": "worker lost",
    "worker_left": "worker left",
    "update_rejected": "update rejected",
    "update_declined": "task declined",
    "deadline_missed": "deadline missed",
    "precision_lost": "precision lost",
    "quorum_lost": "quorum lost",
    "ended": "job failed",
}
"""Incident kinds that plots mark, with their labels, in order of increasing severity."""
_EXPECTED = {"stopped", "retired", "replaced"}
"""Exit reasons of workers that were asked to leave."""


@dataclass(slots=True)
class WorkerRound:
    """One worker in one round. Unknown values are None."""

    epochs: float | None = None
    trip_s: float | None = None
    """Round trip of the accepted update, otherwise of a late one."""
    accepted: bool = False
    late: bool = False
    pending: bool = False
    """Whether the round is still open, so that the update may still arrive."""
    compared: UpdateCompared | None = None

    @property
    def missing(self) -> bool:
        """Whether there was no update."""
        return not (self.accepted or self.late or self.pending)


class Incident(NamedTuple):
    """An event that the report lists."""

    time: datetime
    round: int
    """Current or last round, 0 before the first."""
    kind: str
    """A key of `FAULTS`, or another name for incidents that plots do not mark."""
    text: str


@dataclass(frozen=True, slots=True)
class WorkerTotals:
    """Totals of one worker over the whole run."""

    worker: str
    rounds: int
    """Number of rounds in which it was given a task."""
    accepted: int
    late: int
    missing: int
    """Number of rounds without an update."""
    trip_median_s: float | None
    trip_max_s: float | None
    epochs: tuple[float, float] | None
    """Smallest and largest task."""
    restarts: int

    @property
    def badness(self) -> tuple[int, float, float]:
        """Sort key with the worst worker highest: by missed rounds, then by round trips."""
        return self.late + self.missing, self.trip_median_s or 0.0, self.trip_max_s or 0.0


@dataclass(frozen=True)
class RunHistory:
    """The history of a run.

    ``rounds`` also has incomplete rows of rounds.csv, whose outcome may be None.
    """

    rounds: Sequence[Mapping[str, Any]] = ()
    entries: Mapping[str, Mapping[int, WorkerRound]] = field(default_factory=dict)
    """By worker and round. Workers are sorted by index."""
    measured: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    """Metrics of the global model by version. Version *n* is the global model after *n* rounds."""
    intervals: Mapping[int, Mapping[str, Uncertainty]] = field(default_factory=dict)
    """Their confidence intervals."""
    measured_at: Mapping[int, float] = field(default_factory=dict)
    """Seconds from the start of the run to each version."""
    incidents: Sequence[Incident] = ()
    outages: Mapping[int, float] = field(default_factory=dict)
    """Seconds lost to coordinator restarts: the time between the first and the last opening of a
    round."""
    declared: int | None = None
    restarts: Mapping[str, int] = field(default_factory=dict)
    """By worker."""
    trained: Mapping[str, Mapping[int, float]] = field(default_factory=dict)
    """Metrics of training, including the loss, by name and round."""
    latest: VersionEvaluated | None = None
    """The last evaluation."""
    detailed: VersionEvaluated | None = None
    """The last evaluation that has curves or a confusion matrix."""
    pooled: frozenset[str] | None = frozenset()
    """Names of the pooled metrics; None if they are unknown."""
    noisy: frozenset[str] = frozenset()
    """Names of the metrics that have the noise of differential privacy."""
    server: frozenset[str] = frozenset()
    """Names of the metrics that the strategy has computed."""
    evaluators: int = 0
    sites: Sequence[SiteEvaluated] = ()
    missing_baselines: Sequence[BaselineMissing] = ()

    @property
    def main_metric(self) -> str | None:
        """The job's main metric. If that was never reported, another one; None if there is none."""
        names = {name for metrics in self.measured.values() for name in metrics}
        return leading_metric(names, None if self.latest is None else self.latest.main_metric)

    @property
    def metric_names(self) -> list[str]:
        """Names of the metrics of the global model, the main metric first."""
        return main_first(
            {name for metrics in self.measured.values() for name in metrics}, self.main_metric
        )

    @property
    def best_round(self) -> int | None:
        """The version with the best value of the main metric, if it is known."""
        return None if self.latest is None else self.latest.best_version

    def curve(self, metric: str) -> dict[int, float]:
        """Return the values of a metric of the global model by version, in ascending order."""
        return {
            version: metrics[metric]
            for version, metrics in sorted(self.measured.items())
            if metric in metrics
        }

    def parts(self) -> list[WorkerTotals]:
        """Return the totals of each worker, worst first."""
        parts = [self._part(worker, entries) for worker, entries in self.entries.items()]
        # Stable, so equal workers stay sorted by index.
        return sorted(parts, key=lambda part: part.badness, reverse=True)

    def _part(self, worker: str, entries: Mapping[int, WorkerRound]) -> WorkerTotals:
        trips = sorted(one.trip_s for one in entries.values() if one.trip_s is not None)
        epochs = [one.epochs for one in entries.values() if one.epochs is not None]
        late = sum(one.late and not one.accepted for one in entries.values())
        return WorkerTotals(
            worker=worker,
            rounds=len(entries),
            accepted=sum(one.accepted for one in entries.values()),
            late=late,
            missing=sum(one.missing for one in entries.values()),
            trip_median_s=quantile(trips, 0.5),
            trip_max_s=trips[-1] if trips else None,
            epochs=(min(epochs), max(epochs)) if epochs else None,
            restarts=self.restarts.get(worker, 0),
        )

    def late_by_round(self) -> dict[int, int]:
        """Return the number of late updates by the round that they were for."""
        counts: dict[int, int] = {}
        for entries in self.entries.values():
            for number, entry in entries.items():
                counts[number] = counts.get(number, 0) + entry.late
        return counts

    def trips(self) -> list[float]:
        """Return the round trips of all accepted updates in ascending order."""
        found = (one for entries in self.entries.values() for one in entries.values())
        return sorted(one.trip_s for one in found if one.accepted and one.trip_s is not None)


def describe_incident(event: Event) -> tuple[str, str] | None:
    """Return the kind and description of an event that is an incident, otherwise None; see
    `Incident`.
    """
    match event:
        case CoordinatorResumed():
            return (
                "coordinator_resumed",
                f"the coordinator was restarted after round {event.version}",
            )
        case RunContinued():
            return (
                "run_continued",
                (
                    "the run was "
                    f"continued{f' after it ended ({event.reason})' if event.reason else ''}"
                ),
            )
        case CodeChanged():
            return (
                "code_changed",
                (
                    "the run has used different code since round "
                    f"{event.round}{f' ({event.code})' if event.code else ''}"
                ),
            )
        case RolledBack():
            return (
                "rolled_back",
                f"the run went back to the model of round {event.version or 0}: {event.problem}",
            )
        case ClientStateLost():
            return (
                "client_state_lost",
                f"{event.worker} lost its client state of round {event.round}",
            )
        case FileDamaged():
            return "file_damaged", event.problem
        case SpecChanged():
            return (
                "spec_changed",
                (
                    f"the job was changed, and now has {count(event.workers, 'worker')} and "
                    f"{count(event.rounds, 'round')}"
                ),
            )
        case WorkerRegistered(kind="restart"):
            return "worker_restarted", f"{event.worker} was restarted (attempt {event.attempt})"
        case WorkerLost():
            return "worker_lost", f"{event.worker} was silent for {event.silent_s:.0f} s"
        case WorkerLeft() if event.reason not in _EXPECTED:
            return "worker_left", f"{event.worker} left: {event.reason or 'no reason given'}"
        case UpdateReceived(result=Result.REJECTED):
            return (
                "update_rejected",
                (
                    f"{event.worker}: an update was "
                    f"rejected{f' ({event.reason})' if event.reason else ''}"
                ),
            )
        case UpdateDeclined():
            return "update_declined", f"{event.worker} declined its task: {event.reason}"
        case FinishFailed():
            return (
                "finish_failed",
                f"{event.worker} could not finish with the final model: {event.reason}",
            )
        case SumBlocked():
            return "sum_blocked", event.reason
        case PrecisionLost():
            return (
                "precision_lost",
                f"secure aggregation lost precision in {first_names(event.tensors, 5)}",
            )
        case RoundDeadlineMissed():
            return (
                "deadline_missed",
                f"the deadline passed with {event.accepted} of {count(event.required, 'update')}",
            )
        case QuorumLost():
            return (
                "quorum_lost",
                (
                    f"the quorum was lost: {count(event.live, 'worker')} live, {event.required} "
                    "required"
                ),
            )
        case QuorumRegained():
            return "quorum_regained", f"the quorum was regained after {event.lost_s:.1f} s"
        case RunFinished() if event.phase is not Phase.SUCCEEDED:
            return "ended", f"the job ended: {event.reason}"
        case _:
            return None


class RunHistoryBuilder:
    """Builds a history from events."""

    def __init__(self) -> None:
        self._state = RunState()
        self._names = SiteNames()
        self._tables = Tables()
        self._rows: list[dict[str, Any]] = []
        self._entries: dict[str, dict[int, WorkerRound]] = {}
        self._measured_at: dict[int, float] = {}
        self._incidents: list[Incident] = []
        self._first_opened: dict[int, datetime] = {}
        self._outages: dict[int, float] = {}
        self._restarts: dict[str, int] = {}
        self._round = 0
        self._trained: dict[str, dict[int, float]] = {}
        self._sites: list[SiteEvaluated] = []
        self._missing_baselines: list[BaselineMissing] = []

    def feed(self, event: Event) -> None:
        """Add the next event."""
        is_continuing = self._state.is_continuing(event)
        self._state.feed(event)
        event = self._names.apply(event)
        self._rows += (row.values for row in self._tables.feed(event) if row.table == "rounds")
        if not is_continuing and (found := describe_incident(event)) is not None:
            self._incidents.append(Incident(event.time, self._round, *found))
        match event:
            case RunStarted():
                self._measured_at[0] = 0.0
            case RunContinued():
                # They are about a model that is no longer the final one.
                self._sites, self._missing_baselines = [], []
            case WorkerRegistered(kind="restart") if not is_continuing:
                self._restarts[event.worker] = self._restarts.get(event.worker, 0) + 1
            case RoundOpened():
                self._open_round(event)
            case TaskSent():
                self._entry(event).epochs = event.epochs
            case UpdateReceived():
                self._receive_update(event)
            case UpdateCompared():
                self._entry(event).compared = event
            case SiteEvaluated():
                self._sites.append(event)
            case BaselineMissing():
                self._missing_baselines.append(event)
            case RoundClosed():
                self._close_round(event)
            case _:
                pass

    def history(self) -> RunHistory:
        """Return the history so far."""
        rows = with_all_columns([*self._rows, *(row.values for row in self._tables.incomplete())])
        still_open = {row["round"] for row in rows if row["outcome"] is None}
        for entries in self._entries.values():
            for number, entry in entries.items():
                entry.pending = number in still_open and not (entry.accepted or entry.late)
        state = self._state
        last_with = {name: event for event in state.evaluations for name in event.metrics}
        return RunHistory(
            rounds=rows,
            entries={
                worker: self._entries[worker] for worker in sorted(self._entries, key=natural_order)
            },
            measured=state.measured,
            intervals={event.version: event.intervals or {} for event in state.evaluations},
            measured_at=self._measured_at,
            incidents=self._incidents,
            outages=self._outages,
            declared=None if state.size is None else state.size.workers,
            restarts=self._restarts,
            trained=self._trained,
            latest=state.evaluations[-1] if state.evaluations else None,
            detailed=next((event for event in reversed(state.evaluations) if event.details), None),
            pooled=frozenset(
                name for name, event in last_with.items() if name in (event.pooled or ())
            ),
            noisy=frozenset(name for event in state.evaluations for name in event.noisy or ()),
            server=frozenset(
                name for name, event in last_with.items() if name in (event.server or ())
            ),
            evaluators=state.evaluators,
            sites=self._sites,
            missing_baselines=self._missing_baselines,
        )

    def _close_round(self, event: RoundClosed) -> None:
        self._measured_at[event.round] = self._state.seconds_until(event)
        for name, value in {**(event.train_metrics or {}), "loss": event.train_loss}.items():
            if value is not None:
                self._trained.setdefault(name, {})[event.round] = value

    def _open_round(self, event: RoundOpened) -> None:
        self._round = event.round
        if event.round not in self._first_opened:
            self._first_opened[event.round] = event.time
            return
        self._outages[event.round] = (event.time - self._first_opened[event.round]).total_seconds()
        for entries in self._entries.values():  # a reopened round collects its updates again
            entries.pop(event.round, None)

    def _entry(self, event: TaskSent | UpdateReceived | UpdateCompared) -> WorkerRound:
        return self._entries.setdefault(event.worker, {}).setdefault(event.round, WorkerRound())

    def _receive_update(self, event: UpdateReceived) -> None:
        if event.result is Result.ACCEPTED:
            entry = self._entry(event)
            entry.accepted, entry.trip_s = True, event.round_trip_s
            entry.epochs = event.epochs if entry.epochs is None else entry.epochs
        elif event.result is Result.STALE:
            entry = self._entry(event)
            entry.late = True
            entry.trip_s = event.round_trip_s if entry.trip_s is None else entry.trip_s
