"""Build the rows of rounds.csv and updates.csv from events.

They depend on nothing else, so a resumed run and ``fedcore report`` agree.

A row of rounds.csv is complete when the *next* round ends or the job ends, because the new global
model is evaluated one round later. A row of updates.csv is complete at once. Both tables have fixed
columns, followed by a column for each further metric that has appeared so far.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from statistics import median
from typing import TYPE_CHECKING, Any, Literal

from fedcore.protocol.events import (
    CheckpointWritten,
    ClockJumped,
    Event,
    RoundClosed,
    RoundDeadlineMissed,
    RoundOpened,
    RunContinued,
    RunFinished,
    SpecChanged,
    TaskSent,
    UpdateReceived,
    VersionEvaluated,
    WorkerLost,
)
from fedcore.protocol.reasons import Outcome, Result
from fedcore.runs.state import Traffic
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

ROUND_COLUMNS = (
    "round",
    "resume",
    "outcome",
    "opened_at",
    "duration_s",
    "overhead_s",
    "participants",
    "required",
    "accepted",
    "late",
    "duplicate",
    "rejected",
    "stragglers",
    "lost",
    "deadlines_missed",
    "quorum_wait_s",
    "round_trip_p50_s",
    "round_trip_p95_s",
    "round_trip_max_s",
    "slowest_worker",
    "aggregation_s",
    "checkpoint_s",
    "samples",
    "epochs_min",
    "epochs_median",
    "epochs_max",
    "bytes_sent",
    "bytes_received",
    "train_loss",
    "accuracy",
    "loss",
    "epsilon",
)
UPDATE_COLUMNS = (
    "time",
    "resume",
    "round",
    "worker",
    "attempt",
    "result",
    "reason",
    "round_trip_s",
    "train_s",
    "epochs",
    "samples",
    "bytes",
    "staleness_rounds",
    "base_version",
    "train_loss",
    "eval_accuracy",
    "eval_loss",
    "epsilon",
    "norm",
)
_COUNT_COLUMN_BY_RESULT = {
    Result.STALE: "late",
    Result.DUPLICATE: "duplicate",
    Result.REJECTED: "rejected",
}
_COUNT_COLUMNS = ("late", "duplicate", "rejected", "lost", "deadlines_missed")
_EVAL_PREFIX = "eval_"
MAX_METRIC_COLUMNS = 100
_MAX_NAME_CHARS = 128


@dataclass(frozen=True, slots=True)
class TableRow:
    """A row of one of the two tables, with its columns in order. Unknown values are None."""

    table: Literal["rounds", "updates"]
    values: dict[str, Any]


class _MetricColumns:
    """Assigns a column to each metric of a table, in the order of their appearance.

    Workers choose the names, so their number and length are limited, and no name can replace
    another column or start a formula in a spreadsheet. Metrics without a column are still in
    events.jsonl.

    Parameters
    ----------
    fixed : sequence of str
        The columns that the table always has.
    prefix : str
        Prefix of the columns of evaluation metrics.
    """

    def __init__(self, fixed: Sequence[str], prefix: str) -> None:
        self._prefix = prefix
        self._taken = set(fixed)
        self._limit = len(fixed) + MAX_METRIC_COLUMNS
        self._columns = {(False, name): prefix + name for name in ("accuracy", "loss")}
        """By whether the metric is from training, and its name."""
        self.has_overflowed = False
        """Whether a metric has found no room."""

    def add(self, names: Iterable[str], *, training: bool = False, main: str | None = None) -> None:
        """Add columns for new names. The main metric gets one even if the table is full."""
        new_names = [name for name in names if (training, name) not in self._columns]
        for name in main_first(new_names, main):
            is_valid = 0 < len(name) <= _MAX_NAME_CHARS and name.isprintable()
            has_room = len(self._taken) < self._limit or name == main
            if not is_valid:
                continue
            if not has_room:
                self.has_overflowed = True
                continue
            column = TRAIN_PREFIX + name if training else self._evaluation_column(name)
            while column in self._taken:
                column += "_"
            self._taken.add(column)
            self._columns[training, name] = column

    def _evaluation_column(self, name: str) -> str:
        could_start_formula = not name[0].isalnum()
        looks_like_other_column = name in self._taken or name.startswith(
            (TRAIN_PREFIX, _EVAL_PREFIX)
        )
        if could_start_formula or looks_like_other_column:
            return _EVAL_PREFIX + name
        return self._prefix + name

    def values(
        self, evaluated: Mapping[str, float], trained: Mapping[str, float] | None
    ) -> dict[str, float | None]:
        """Return the value of each column."""
        trained = trained or {}
        values = {}
        for (training, name), column in self._columns.items():
            metrics = trained if training else evaluated
            values[column] = metrics.get(name)
        return values


@dataclass(slots=True)
class _Round:
    """Data of a round so far."""

    number: int
    opened_at: datetime
    """Time of the last opening. A restarted coordinator opens the round again."""
    resume: int = 0
    participants: int | None = None
    required: int | None = None
    accepted: int = 0
    round_trips: list[tuple[float, str]] = field(default_factory=list)
    longest_train_s: float | None = None
    epochs: dict[str, float] = field(default_factory=dict)
    outcome: Outcome | None = None
    duration_s: float | None = None
    closed: RoundClosed | None = None
    next_opened_at: datetime | None = None
    skipped_s: float = 0.0
    """Seconds since the last opening in which the run had ended, or that the clock has skipped."""
    counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_COUNT_COLUMNS, 0))
    bytes_sent: int | None = None
    bytes_received: int | None = None
    checkpoint: CheckpointWritten | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)

    def start_collecting(self, event: RoundOpened) -> None:
        """Start with no updates, also if the round is opened again. The counts are kept."""
        self.resume = event.resume
        self.opened_at = event.time
        self.participants = event.participants
        self.required = event.required
        self.skipped_s = 0.0
        self.outcome = None
        self.closed = None
        self.accepted = 0
        self.round_trips = []
        self.longest_train_s = None
        self.epochs = {}

    def accept(self, event: UpdateReceived) -> None:
        """Count an accepted update, and note its times."""
        self.accepted += 1
        if event.round_trip_s is not None:
            self.round_trips.append((event.round_trip_s, event.worker))
        if event.train_s is not None:
            # A training may have begun before a restarted coordinator opened the round again.
            open_seconds = (event.time - self.opened_at).total_seconds() - self.skipped_s
            train_seconds = min(event.train_s, open_seconds)
            self.longest_train_s = max(self.longest_train_s or 0.0, train_seconds)

    def add_bytes(self, sent: int | None, received: int | None) -> None:
        """Add transferred bytes. The totals are None until they are known."""
        if sent is not None:
            self.bytes_sent = (self.bytes_sent or 0) + sent
        if received is not None:
            self.bytes_received = (self.bytes_received or 0) + received

    def row(self, columns: _MetricColumns) -> TableRow:
        """Return the row of rounds.csv, with None for unknown values."""
        values: dict[str, Any] = dict.fromkeys(ROUND_COLUMNS)
        values.update(
            self.counts,
            round=self.number,
            resume=self.resume,
            outcome=self.outcome,
            opened_at=self.opened_at,
            duration_s=self.duration_s,
            overhead_s=self._overhead_seconds(),
            participants=self.participants,
            required=self.required,
            accepted=self.accepted,
            bytes_sent=self.bytes_sent,
            bytes_received=self.bytes_received,
        )
        if self.round_trips:
            trips = sorted(seconds for seconds, _worker in self.round_trips)
            values["round_trip_p50_s"] = quantile(trips, 0.5)
            values["round_trip_p95_s"] = quantile(trips, 0.95)
            longest_seconds, slowest_worker = max(self.round_trips)
            values["round_trip_max_s"] = longest_seconds
            values["slowest_worker"] = slowest_worker
        if self.epochs:
            values["epochs_min"] = min(self.epochs.values())
            values["epochs_median"] = median(self.epochs.values())
            values["epochs_max"] = max(self.epochs.values())
        if self.checkpoint is not None:
            values["aggregation_s"] = self.checkpoint.aggregation_s
            values["checkpoint_s"] = self.checkpoint.duration_s

        train_metrics = None
        if self.closed is not None:
            # The numbers in the `RoundClosed` event replace those that were counted from other
            # events.
            if self.closed.participants is not None:
                values["participants"] = self.closed.participants
            values.update(
                required=self.closed.required,
                accepted=self.closed.accepted,
                stragglers=self.closed.stragglers,
                quorum_wait_s=self.closed.quorum_wait_s,
                samples=self.closed.samples,
                train_loss=self.closed.train_loss,
                epsilon=self.closed.epsilon,
            )
            train_metrics = self.closed.train_metrics
        return TableRow("rounds", values | columns.values(self.metrics, train_metrics))

    def _overhead_seconds(self) -> float | None:
        """Return the time until the next round that the slowest worker did not spend training."""
        if self.next_opened_at is None or self.longest_train_s is None:
            return None
        elapsed = (self.next_opened_at - self.opened_at).total_seconds()
        return round(elapsed - self.skipped_s - self.longest_train_s, 6)


class Tables:
    """Builds the rows of both tables from events."""

    def __init__(self) -> None:
        self._rounds: dict[int, _Round] = {}
        """Rounds whose row is incomplete: at most the last two."""
        self._latest: _Round | None = None
        self._before_first = _Round(0, datetime.fromtimestamp(0, UTC))
        """Counts from before round 1, which are added to its row."""
        self._traffic = Traffic()
        self._round_columns = _MetricColumns(ROUND_COLUMNS, "")
        self._update_columns = _MetricColumns(UPDATE_COLUMNS, _EVAL_PREFIX)
        self._main_metric: str | None = None

    def feed(self, event: Event) -> list[TableRow]:
        """Add the next event, and return the rows that it completes."""
        match event:
            case RoundOpened():
                self._count_traffic(event)
                return self._open_round(event)
            case TaskSent():
                if event.round in self._rounds and event.epochs is not None:
                    self._rounds[event.round].epochs[event.worker] = event.epochs
            case UpdateReceived():
                return [self._receive_update(event)]
            case RoundClosed():
                return self._close_round(event)
            case VersionEvaluated():
                self._add_evaluation(event)
            case CheckpointWritten():
                if event.version in self._rounds:
                    self._rounds[event.version].checkpoint = event
            case RunFinished():
                self._count_traffic(event)
                return self._finish(event)
            case _:
                self._note_disturbance(event)
        return []

    @property
    def has_overflowed(self) -> bool:
        """Whether a metric is missing from a table because of `MAX_METRIC_COLUMNS`."""
        return self._round_columns.has_overflowed or self._update_columns.has_overflowed

    def incomplete(self) -> list[TableRow]:
        """Return the rows that are not complete yet, for the report of a run that has not ended."""
        return [current.row(self._round_columns) for _, current in sorted(self._rounds.items())]

    @property
    def _current(self) -> _Round:
        """The round to which counts are added: the last one that was opened."""
        return self._latest or self._before_first

    def _count_traffic(self, event: RoundOpened | RunContinued | RunFinished) -> None:
        sent, received = self._traffic.add(event)
        self._current.add_bytes(sent, received)

    def _note_disturbance(self, event: Event) -> None:
        """Add a pause, a fault or a change of the quorum to the current round."""
        match event:
            case ClockJumped():
                self._current.skipped_s += event.seconds
            case RunContinued():
                self._current.skipped_s += event.paused_s
                self._count_traffic(event)
            case WorkerLost():
                self._current.counts["lost"] += 1
            case RoundDeadlineMissed():
                self._current.counts["deadlines_missed"] += 1
            case SpecChanged() if self._latest is not None and self._latest.outcome is None:
                self._latest.required = event.required
            case _:
                pass

    def _add_evaluation(self, event: VersionEvaluated) -> None:
        self._main_metric = event.main_metric
        self._round_columns.add(event.metrics, main=event.main_metric)
        if event.version in self._rounds:
            self._rounds[event.version].metrics = event.metrics

    def _open_round(self, event: RoundOpened) -> list[TableRow]:
        """Start a round, or start it again, and return the rows of rounds.csv that this completes.

        Rows are completed here only if the log lacks the end of the previous round.
        """
        if event.round in self._rounds:
            self._rounds[event.round].start_collecting(event)
            return []
        previous = self._latest
        current = _Round(event.round, event.time)
        current.start_collecting(event)
        self._rounds[event.round] = current
        self._latest = current
        if previous is None:
            # What happened before the first round is counted in the first round.
            current.counts = self._before_first.counts
            current.add_bytes(self._before_first.bytes_sent, self._before_first.bytes_received)
            return []
        previous.next_opened_at = current.opened_at
        if previous.outcome is not None:
            return []
        # The previous round has no outcome: the coordinator was killed after writing the checkpoint
        # and before logging the end of the round. Infer the outcome from the number of updates.
        had_all_updates = previous.accepted == previous.participants
        previous.outcome = Outcome.FULL if had_all_updates else Outcome.QUORUM
        return self._take_rows_before(previous.number)

    def _receive_update(self, event: UpdateReceived) -> TableRow:
        """Count an update in its round, and return its row of updates.csv."""
        if event.result is Result.ACCEPTED:
            update_round = self._rounds.get(event.round)
            # Count the update only if the coordinator process that last opened the round received
            # it, because a restarted coordinator collects the updates of a round again.
            if update_round is not None and event.resume == update_round.resume:
                update_round.accept(event)
        else:
            # Any other update counts in the round that was opened last, whichever round it is for.
            self._current.counts[_COUNT_COLUMN_BY_RESULT[event.result]] += 1
        # Add a column for each new metric. The number of columns is limited, so the metrics of a
        # rejected update get none.
        if event.result is not Result.REJECTED:
            self._update_columns.add(event.metrics, main=self._main_metric)
            self._update_columns.add(event.train_metrics or (), training=True)
        fields = vars(event)
        values = {column: fields.get(column) for column in UPDATE_COLUMNS}
        values |= self._update_columns.values(event.metrics, event.train_metrics)
        return TableRow("updates", values)

    def _close_round(self, event: RoundClosed) -> list[TableRow]:
        current = self._rounds.get(event.round)
        if current is None:
            return []
        self._round_columns.add(event.train_metrics or (), training=True)
        current.closed = event
        current.outcome = event.outcome
        current.duration_s = event.duration_s
        return [] if event.outcome is Outcome.ABORTED else self._take_rows_before(event.round)

    def _take_rows_before(self, closed_round: int) -> list[TableRow]:
        """Remove the rounds before one that has ended, and return their rows."""
        rows = []
        for number in sorted(self._rounds):
            if number < closed_round:
                complete = self._rounds.pop(number)
                rows.append(complete.row(self._round_columns))
        return rows

    def _finish(self, event: RunFinished) -> list[TableRow]:
        for current in self._rounds.values():
            if current.outcome is None:
                current.outcome = Outcome.ABORTED
                current.duration_s = round((event.time - current.opened_at).total_seconds(), 3)
        rows = self.incomplete()
        self._rounds = {}
        self._latest = None
        return rows


def with_all_columns(rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows of a table with None in the columns that were added after them."""
    # Only the rows that lack a column are copied, because a run may have very many.
    return [row if len(row) == len(rows[-1]) else dict.fromkeys(rows[-1]) | row for row in rows]


def metric_columns(rows: Sequence[Mapping[str, Any]], main: str | None) -> list[str]:
    """Return the columns of rounds.csv that have values of a metric.

    Those of evaluation come first, led by the main metric, and then those of training.
    """
    if not rows:
        return []
    names = ["accuracy", "loss", "train_loss"]
    names += [name for name in rows[-1] if name not in ROUND_COLUMNS]
    filled = [name for name in names if any(row.get(name) is not None for row in rows)]
    return sorted(main_first(filled, main), key=lambda name: name.startswith(TRAIN_PREFIX))


def quantile(ordered: Sequence[float], share: float) -> float | None:
    """Return a linearly interpolated quantile of an ascending sequence; None if that is empty."""
    if not ordered:
        return None
    position = share * (len(ordered) - 1)
    below = int(position)
    above = min(below + 1, len(ordered) - 1)
    return round(ordered[below] + (ordered[above] - ordered[below]) * (position - below), 6)
