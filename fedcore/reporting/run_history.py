"""The history of a run for its report: rounds, each worker's participation, and incidents."""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any

from fedcore._util.text import natural_order
from fedcore.protocol.events import (
    BaselineMissing,
    Event,
    RolledBack,
    RoundClosed,
    RoundOpened,
    RunContinued,
    SiteEvaluated,
    TaskSent,
    UpdateReceived,
    VersionEvaluated,
    WorkerRegistered,
)
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.protocol.reasons import Result
from fedcore.reporting.incidents import Incident, describe_incident
from fedcore.reporting.shared_phrases import metric_source
from fedcore.reporting.site_names import SiteNames
from fedcore.reporting.worker_rounds import WorkerRound, WorkerRounds
from fedcore.runs.csv_tables import Tables, quantile, with_all_columns
from fedcore.runs.evaluations import Evaluations
from fedcore.runs.state import RunState
from fedcore.spec.main_metric import leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from fedcore.protocol.interval_types import Uncertainty


_DETAILED_EVALUATIONS = 8
"""How many evaluations are kept with their curves, in case a rollback undoes the last ones."""


@dataclass(frozen=True, slots=True)
class WorkerTotals:
    """Totals of one worker over the whole run."""

    worker: str
    rounds: int
    """Number of rounds in which it was given an order."""
    accepted: int
    late: int
    missing: int
    """Number of rounds without an update."""
    trip_median_s: float | None
    trip_max_s: float | None
    epochs: tuple[float, float] | None
    """Smallest and largest order."""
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
    evaluations: Evaluations = field(default_factory=Evaluations)
    incidents: Sequence[Incident] = ()
    outages: Mapping[int, float] = field(default_factory=dict)
    """Seconds lost to coordinator restarts: the time between the first and the last opening of a
    round."""
    declared: int | None = None
    """Number of workers that the job declares."""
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
        configured = None if self.latest is None else self.latest.main_metric
        return leading_metric(self._measured_names(), configured)

    @property
    def metric_names(self) -> list[str]:
        """Names of the metrics of the global model, the main metric first."""
        return main_first(self._measured_names(), self.main_metric)

    def _measured_names(self) -> set[str]:
        return set(chain.from_iterable(self.measured.values()))

    @property
    def best_round(self) -> int | None:
        """The version with the best value of the main metric, if it is known."""
        return None if self.latest is None else self.latest.best_version

    @property
    def best_value(self) -> float | None:
        """The value of the main metric in `best_round`, if it is known."""
        if self.best_round is None:
            return None
        return self.curve(self.main_metric or "").get(self.best_round)

    def interval(self, version: int, metric: str) -> Uncertainty | None:
        """Return the confidence interval of a metric of the global model."""
        evaluations = self.evaluations.of_version(version)
        if not evaluations:
            return None
        return (evaluations[-1].intervals or {}).get(metric)

    def confidence_bands(self) -> dict[str, dict[int, tuple[float, float]]]:
        """Return the low and the high end of each confidence interval, by metric and version."""
        bands: dict[str, dict[int, tuple[float, float]]] = {}
        for event in self.evaluations:
            # Only the last evaluation of a version counts.
            for band in bands.values():
                band.pop(event.version, None)
            for name, interval in (event.intervals or {}).items():
                if isinstance(interval, ConfidenceInterval):
                    bands.setdefault(name, {})[event.version] = interval.low, interval.high
        return bands

    def describe_source(self, metric: str) -> str:
        """Say how a metric of the global model was computed."""
        return metric_source(metric, self.pooled, self.evaluators, self.noisy, self.server)

    def curve(self, metric: str) -> dict[int, float]:
        """Return the values of a metric of the global model by version, in ascending order."""
        return {
            version: metrics[metric]
            for version, metrics in sorted(self.measured.items())
            if metric in metrics
        }

    def worker_totals(self) -> list[WorkerTotals]:
        """Return the totals of each worker, worst first."""
        workers = [self._totals_of(worker) for worker in self.entries]
        # Stable, so equal workers stay sorted by index.
        return sorted(workers, key=lambda totals: totals.badness, reverse=True)

    def _totals_of(self, worker: str) -> WorkerTotals:
        entries = list(self.entries[worker].values())
        trips = sorted(entry.trip_s for entry in entries if entry.trip_s is not None)
        epochs = [entry.epochs for entry in entries if entry.epochs is not None]
        return WorkerTotals(
            worker=worker,
            rounds=len(entries),
            accepted=sum(1 for entry in entries if entry.accepted),
            late=sum(1 for entry in entries if entry.only_late),
            missing=sum(1 for entry in entries if entry.missing),
            trip_median_s=quantile(trips, 0.5),
            trip_max_s=max(trips, default=None),
            epochs=(min(epochs), max(epochs)) if epochs else None,
            restarts=self.restarts.get(worker, 0),
        )

    def late_by_round(self) -> dict[int, int]:
        """Return the number of late updates by the round that they were for."""
        counts: dict[int, int] = {}
        for entries in self.entries.values():
            for number, entry in entries.items():
                counts.setdefault(number, 0)
                if entry.late:
                    counts[number] += 1
        return counts


class RunHistoryBuilder:
    """Builds a history from events."""

    def __init__(self) -> None:
        """Start with an empty history. Most attributes become fields of `RunHistory`."""
        self._state = RunState()
        self._site_names = SiteNames()
        self._tables = Tables()
        self._rows: list[dict[str, Any]] = []
        self._entries: defaultdict[str, WorkerRounds] = defaultdict(WorkerRounds)
        self._incidents: list[Incident] = []
        self._first_opened: dict[int, datetime] = {}
        self._outages: dict[int, float] = {}
        self._restarts: dict[str, int] = {}
        self._round = 0
        self._trained: dict[str, dict[int, float]] = {}
        self._detailed: deque[VersionEvaluated] = deque(maxlen=_DETAILED_EVALUATIONS)
        self._sites: list[SiteEvaluated] = []
        self._missing_baselines: list[BaselineMissing] = []

    def feed(self, event: Event) -> None:
        """Add the next event."""
        # When a run is continued, its processes start again, and those starts must not be listed as
        # incidents. This has to be asked before the state has seen the event.
        is_continuing = self._state.is_continuing(event)
        self._state.feed(event)
        event = self._site_names.apply(event)  # gives its worker the name to show
        completed_rows = self._tables.feed(event)
        self._rows += (row.values for row in completed_rows if row.table == "rounds")
        if not is_continuing:
            self._note_incident(event)
        match event:
            case RoundOpened():
                self._open_round(event)
            case TaskSent():
                entries = self._entries[event.worker]
                entry = entries.get(event.round, WorkerRound())
                entries[event.round] = entry._replace(epochs=event.epochs)
            case UpdateReceived():
                self._receive_update(event)
            case RoundClosed():
                self._close_round(event)
            case _:
                self._collect_details(event)
                self._collect_site_results(event)

    def _collect_details(self, event: Event) -> None:
        if isinstance(event, VersionEvaluated) and event.details:
            self._detailed.append(event)
        elif isinstance(event, RolledBack):
            newest = -1 if event.version is None else event.version
            while self._detailed and self._detailed[-1].version > newest:
                self._detailed.pop()

    def _collect_site_results(self, event: Event) -> None:
        if isinstance(event, SiteEvaluated):
            self._sites.append(event)
        elif isinstance(event, BaselineMissing):
            self._missing_baselines.append(event)
        elif isinstance(event, RunContinued):
            # They are about a model that is no longer the final one.
            self._sites = []
            self._missing_baselines = []

    def history(self) -> RunHistory:
        """Return the history so far."""
        incomplete_rows = [row.values for row in self._tables.incomplete()]
        rows = with_all_columns(self._rows + incomplete_rows)
        # In a round that has not ended, an update that has not arrived is pending, not missing.
        self._mark_pending({row["round"] for row in rows if row["outcome"] is None})
        workers = sorted(self._entries, key=natural_order)
        state = self._state
        evaluations = state.evaluations

        # How a metric is computed may change during a run, so its last evaluation counts. But a
        # metric is noisy if any of its evaluations had noise.
        is_pooled: dict[str, bool] = {}
        is_from_strategy: dict[str, bool] = {}
        noisy: set[str] = set()
        measured: dict[int, Mapping[str, float]] = {}
        for event in evaluations:
            measured[event.version] = event.metrics
            for name in event.metrics:
                is_pooled[name] = name in (event.pooled or ())
                is_from_strategy[name] = name in (event.server or ())
            noisy.update(event.noisy or ())

        return RunHistory(
            rounds=rows,
            entries={worker: self._entries[worker] for worker in workers},
            measured=measured,
            evaluations=evaluations,
            incidents=self._incidents,
            outages=self._outages,
            declared=None if state.size is None else state.size.workers,
            restarts=self._restarts,
            trained=self._trained,
            latest=evaluations[-1] if evaluations else None,
            detailed=self._detailed[-1] if self._detailed else None,
            pooled=frozenset(name for name in is_pooled if is_pooled[name]),
            noisy=frozenset(noisy),
            server=frozenset(name for name in is_from_strategy if is_from_strategy[name]),
            evaluators=state.evaluators,
            sites=self._sites,
            missing_baselines=self._missing_baselines,
        )

    def _mark_pending(self, open_rounds: set[int]) -> None:
        for entries in self._entries.values():
            for number in open_rounds.intersection(entries):
                entry = entries[number]
                entries[number] = entry._replace(pending=not (entry.accepted or entry.late))

    def _note_incident(self, event: Event) -> None:
        description = describe_incident(event)
        if description is not None:
            kind, text = description
            self._incidents.append(Incident(event.time, self._round, kind, text))
        if isinstance(event, WorkerRegistered) and event.kind == "restart":
            self._restarts[event.worker] = self._restarts.get(event.worker, 0) + 1

    def _close_round(self, event: RoundClosed) -> None:
        metrics = {**(event.train_metrics or {}), "loss": event.train_loss}
        for name, value in metrics.items():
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

    def _receive_update(self, event: UpdateReceived) -> None:
        if event.result not in {Result.ACCEPTED, Result.STALE}:
            return
        entries = self._entries[event.worker]
        entry = entries.get(event.round, WorkerRound())
        if event.result is Result.ACCEPTED:
            entry = entry._replace(accepted=True, trip_s=event.round_trip_s)
            if entry.epochs is None or event.epochs:
                entry = entry._replace(epochs=event.epochs)
        else:
            entry = entry._replace(late=True)
            if entry.trip_s is None:
                entry = entry._replace(trip_s=event.round_trip_s)
        entries[event.round] = entry
