"""Read the gauges for a scrape, and choose which workers get per-worker series."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Literal, TypeAlias

from fedcore.coordinator.metrics import catalogue as m
from fedcore.coordinator.metrics.counters import WorkerHistory
from fedcore.coordinator.time_left import run_seconds_left
from fedcore.engine.outlook import round_outlook, worker_progress
from fedcore.spec.main_metric import leading_metric

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from fedcore._util.process.metrics import MetricDefinition
    from fedcore.coordinator.metrics.counters import MetricsState
    from fedcore.coordinator.metrics.recent_rounds import RecentRounds
    from fedcore.engine.engine import Engine
    from fedcore.engine.membership import Worker
    from fedcore.protocol.progress_response import RoundOutlook
    from fedcore.runs.participation import Participation


Policy: TypeAlias = Literal["auto", "always", "never"]

KEPT_SECONDS = 600.0
"""How long to keep the series of a lost worker, so that dashboards show it. A restart takes a few
minutes."""
_MAX_ALL = 200
"""The ``auto`` policy selects all workers up to this number."""
_SELECTED = 50
"""Number of workers that ``auto`` selects in larger jobs."""
_LAST_AWAITED = 10
"""Once a round waits for no more workers than this, they are selected too."""


@dataclass(frozen=True, slots=True)
class WorkerReading:
    """One worker's values at a scrape. A field is None until it is known."""

    name: str
    live: bool
    last_seen: float
    """Unix time."""
    round_trip_s: float | None
    accepted_round: int | None
    epochs: float | None
    samples: int


def choose(policy: Policy, workers: Sequence[WorkerReading]) -> Collection[str]:
    """Return the names of the workers that get series.

    If there are more than 200, ``auto`` selects 50: up to half are lost workers (longest lost
    first), and the rest are the slowest live workers.
    """
    if policy == "never":
        return frozenset()
    if policy == "always" or len(workers) <= _MAX_ALL:
        return frozenset(worker.name for worker in workers)
    lost = [worker for worker in workers if not worker.live]
    lost.sort(key=lambda worker: worker.last_seen)
    live = [worker for worker in workers if worker.live]
    live.sort(key=lambda worker: worker.round_trip_s or 0.0, reverse=True)
    # Lost workers get more than half of the places only if live ones cannot fill the rest.
    places_for_lost = max(_SELECTED // 2, _SELECTED - len(live))
    selected = lost[:places_for_lost]
    selected += live[: _SELECTED - len(selected)]
    return frozenset(worker.name for worker in selected)


class WorkerSelection:
    """Keeps the selection for a round: series that changed with each scrape would be useless."""

    def __init__(self) -> None:
        self._names: Collection[str] = frozenset()
        self._chosen_at: int | None = None

    def choose_for_round(
        self, policy: Policy, workers: Sequence[WorkerReading], closed_rounds: int
    ) -> Collection[str]:
        """Return the names of the workers that get series. The choice is kept for a round."""
        if policy != "auto" or len(workers) <= _MAX_ALL:
            self._chosen_at = None
            return choose(policy, workers)
        if self._chosen_at != closed_rounds:
            self._names = choose(policy, workers)
            self._chosen_at = closed_rounds
        return self._names


Series: TypeAlias = "tuple[MetricDefinition, tuple[str, ...], float]"
"""A metric, the values of its labels, and the value."""

_MAX_TASK_METRICS = 64
"""Maximum number of task-defined metrics that get a series, from evaluation and from training."""
_MAX_NAME_CHARS = 64
"""Maximum length of such a metric's name."""


def job_series(engine: Engine, history: MetricsState, *, resumes: int) -> Iterator[Series]:
    """Yield the job-level series. Values that are not known yet are omitted."""
    yield from _state(engine, history)
    yield from _quorum(engine, history)
    yield from _last_round(history)
    yield from _recent_rounds(history.recent)
    yield from _round_trips(history)
    yield from _evaluation(engine)
    yield from _main_metric(history)
    yield m.RESTARTS, (), resumes
    yield from _privacy(engine)
    goodput = history.run.participation.goodput
    if goodput is not None:
        yield m.GOODPUT, (), goodput
    if history.model_bytes is not None:
        yield m.MODEL_BYTES, (), history.model_bytes


def _privacy(engine: Engine) -> Iterator[Series]:
    if engine.spec.privacy is None:
        return
    from fedcore.privacy.client_level.rounds import ClientPrivateRounds
    from fedcore.privacy.rounds import PrivateRounds

    private = engine.feature(PrivateRounds) or engine.feature(ClientPrivateRounds)
    if private is not None:
        yield m.EPSILON_SPENT, (), private.epsilon or 0.0
        yield m.EPSILON_BUDGET, (), engine.spec.privacy.epsilon


def _state(engine: Engine, history: MetricsState) -> Iterator[Series]:
    """Yield the gauges for the job's phase, times and rounds."""
    spec = engine.spec
    end_reason = None if engine.end is None else engine.end.reason
    round_opened_at = 0.0
    extension_seconds = 0.0
    open_round = engine.state.open_round
    if open_round is not None:
        # A restart opens the round again, with a new time limit. It is still the same round.
        earlier_seconds = history.recent.seconds_before_restart
        round_opened_at = history.round_opened_at - earlier_seconds
        extension_seconds = open_round.extension_seconds + earlier_seconds
    yield from _one_of(m.PHASE, engine.phase)
    yield from _one_of(m.FINISHED, end_reason)
    yield m.RUN_START, (), history.started_at
    yield m.RUN_END, (), history.finished_at
    yield m.CHECKPOINT_TIME, (), history.checkpoint_at
    yield m.CURRENT_ROUND, (), engine.current_round
    yield m.TARGET_ROUNDS, (), spec.rounds
    yield m.ROUND_START, (), round_opened_at
    yield m.ROUND_TIMEOUT, (), spec.quorum.timeout_seconds + extension_seconds
    yield m.DECLARED_WORKERS, (), spec.workers.trainers


def _one_of(metric: MetricDefinition, value: str | None) -> Iterator[Series]:
    """Yield a series for each value of the metric's label: 1 for ``value``, and 0 for the rest."""
    for candidate in metric.labels[0].values:
        yield metric, (candidate,), float(candidate == value)


def _quorum(engine: Engine, history: MetricsState) -> Iterator[Series]:
    # Between rounds, the count of the last round stays.
    accepted = 0
    if engine.round is not None:
        accepted = engine.round.accepted
    elif history.closed is not None:
        accepted = history.closed.accepted
    lost_at = 0.0 if engine.quorum.met else history.quorum_lost_at
    yield m.REQUIRED_UPDATES, (), engine.required
    yield m.ACCEPTED_UPDATES, (), accepted
    yield m.QUORUM_MET, (), engine.quorum.met
    yield m.QUORUM_LOST_TIME, (), lost_at
    yield m.LOSS_GRACE, (), engine.state.loss_grace_seconds


def _last_round(history: MetricsState) -> Iterator[Series]:
    closed = history.closed
    if closed is None:
        return
    yield m.LAST_ACCEPTED, (), closed.accepted
    yield m.LAST_PARTICIPANTS, (), closed.participants or 0
    yield m.LAST_STRAGGLERS, (), closed.stragglers
    yield m.LAST_SAMPLES, (), closed.samples or 0
    if closed.train_loss is not None:
        yield m.TRAIN_LOSS, (), closed.train_loss
    trained = closed.train_metrics or {}
    for name in _as_labels(trained):
        yield m.TRAIN_METRIC, (name,), trained[name]


def _recent_rounds(recent: RecentRounds) -> Iterator[Series]:
    if recent.closed:
        yield m.LAST_DURATION, (), recent.closed[-1].seconds
    if recent.usual_seconds is not None:
        yield m.USUAL_DURATION, (), recent.usual_seconds
    if recent.stale_share is not None:
        yield m.RECENT_STALE, (), recent.stale_share
    rejected = recent.rejected
    for reason in m.RECENT_REJECTED.labels[0].values:
        yield m.RECENT_REJECTED, (reason,), rejected[reason]


def _round_trips(history: MetricsState) -> Iterator[Series]:
    """Yield the range of the last round trips, which also covers workers without series."""
    workers = history.workers.values()
    trips = [worker.round_trip_s for worker in workers if worker.round_trip_s is not None]
    if not trips:
        return
    yield m.LAST_ROUND_TRIPS, ("fastest",), min(trips)
    yield m.LAST_ROUND_TRIPS, ("median",), median(trips)
    yield m.LAST_ROUND_TRIPS, ("slowest",), max(trips)


def _evaluation(engine: Engine) -> Iterator[Series]:
    if engine.state.metrics_version is None:
        return
    yield m.EVAL_VERSION, (), engine.state.metrics_version
    named = {"accuracy": m.EVAL_ACCURACY, "loss": m.EVAL_LOSS}
    for name, metric in named.items():
        if name in engine.metrics:
            yield metric, (), engine.metrics[name]
    for name in _as_labels(engine.metrics.keys() - named.keys()):
        yield m.EVAL_METRIC, (name,), engine.metrics[name]


def _main_metric(history: MetricsState) -> Iterator[Series]:
    event = history.evaluated
    if event is None:
        return
    name = event.main_metric or leading_metric(_as_labels(event.metrics), None)
    if name is None:
        return
    if name in event.metrics:
        yield m.EVAL_MAIN, (name,), event.metrics[name]
    if event.best_version is not None and history.best_value is not None:
        yield m.EVAL_BEST, (name,), history.best_value
        yield m.EVAL_BEST_VERSION, (), event.best_version


def _as_labels(names: Iterable[str]) -> list[str]:
    """Return the names of the task's metrics that get a series."""
    usable = [name for name in names if len(name) <= _MAX_NAME_CHARS and name.isprintable()]
    return sorted(usable)[:_MAX_TASK_METRICS]


def timed_series(
    engine: Engine, history: MetricsState, selection: WorkerSelection, now: float, unix_now: float
) -> Iterator[Series]:
    """Yield the series that depend on the time: those of the workers, and the round's outlook.

    ``now`` is the engine's time, and ``unix_now`` the same moment as Unix time.
    """
    outlook = round_outlook(engine.state, now)
    yield from _outlook(engine, history, outlook)
    readings, counts = read_workers(engine, history, now, unix_now)
    yield from counts

    # Only some workers may get their own series. The last few that a round waits for always do.
    policy = engine.spec.metrics.per_worker
    selected = set(selection.choose_for_round(policy, readings, history.closed_rounds))
    if policy != "never" and outlook is not None and outlook.awaited <= _LAST_AWAITED:
        selected.update(worker.worker for worker in outlook.workers)
    yield from worker_series(readings, selected)
    yield from _progress_series(engine, selected, now)
    yield from participation_series(history.run.participation, policy, selected)


def _outlook(
    engine: Engine, history: MetricsState, outlook: RoundOutlook | None
) -> Iterator[Series]:
    run_left = run_seconds_left(engine, outlook, history.recent)
    if run_left is not None:
        yield m.RUN_REMAINING, (), run_left
    if outlook is not None:
        yield m.ROUND_PROGRESS, (), outlook.done
        yield m.ROUND_AWAITED, (), outlook.awaited
        if outlook.left_s is not None:
            yield m.ROUND_REMAINING, (), outlook.left_s
    elif engine.current_round > 0:  # the last round has its updates
        yield m.ROUND_PROGRESS, (), 1
        yield m.ROUND_AWAITED, (), 0
        yield m.ROUND_REMAINING, (), 0


def _progress_series(engine: Engine, selected: Collection[str], now: float) -> Iterator[Series]:
    """Yield each participant's progress; in a large job, that of the selected ones.

    A lost worker keeps these series for the whole round, because the round may wait for it.
    """
    shows_all = _shows_all(engine.spec.metrics.per_worker, engine.spec.workers.replicas)
    workers = worker_progress(engine.state, now)
    # A name has one series. If several workers have had it, a live one wins.
    lost_first = sorted(workers, key=lambda worker: not worker.lost)
    by_name = {worker.worker: worker for worker in lost_first}
    for name, worker in by_name.items():
        if not shows_all and name not in selected:
            continue
        yield m.WORKER_PROGRESS, (name,), worker.done
        yield m.WORKER_AWAITED, (name,), float(worker.awaited)
        if worker.left_s is not None:
            yield m.WORKER_REMAINING, (name,), worker.left_s


def _shows_all(policy: Policy, workers: int) -> bool:
    return policy == "always" or (policy == "auto" and workers <= _MAX_ALL)


def read_workers(
    engine: Engine, history: MetricsState, now: float, unix_now: float
) -> tuple[list[WorkerReading], list[Series]]:
    """Return the candidates for per-worker series, and the number of workers in each state.

    ``now`` is the engine's time, and ``unix_now`` the same moment as Unix time.
    """
    workers = [worker for worker in engine.members.registered() if not worker.preparing]
    readings: dict[str, WorkerReading] = {}
    for worker in workers:
        # A worker that was lost long ago no longer has a series.
        if not worker.live and now >= worker.silence_deadline + KEPT_SECONDS:
            continue
        # A name has one series. If several workers have had it, a live one wins.
        if worker.name in readings and readings[worker.name].live:
            continue
        readings[worker.name] = _reading(worker, history, unix_now - now)
    return list(readings.values()), _count_states(engine, workers)


def _count_states(engine: Engine, workers: Sequence[Worker]) -> list[Series]:
    """Return the numbers of lost, training and idle workers, without the evaluators."""
    training = _training(engine)
    evaluators = range(engine.spec.workers.trainers, engine.spec.workers.replicas)
    # The metric's only label is the state. Each of its values gets a series, even if that is 0.
    counts = dict.fromkeys(m.WORKERS.labels[0].values, 0)
    for worker in workers:
        if worker.index in evaluators:  # alerts compare these counts with the quorum
            continue
        if not worker.live:
            counts["lost"] += 1
        elif worker.index in training:
            counts["training"] += 1
        else:
            counts["idle"] += 1
    return [(m.WORKERS, (state,), count) for state, count in counts.items()]


def _training(engine: Engine) -> frozenset[int]:
    """Return the indexes of the workers that have the open round's order and have not answered."""
    if not engine.round_open or engine.round is None:
        return frozenset()
    participants = engine.round.participants.items()
    return frozenset(
        index
        for index, participant in participants
        if participant.sent_at is not None and participant.answered is None
    )


def _reading(worker: Worker, history: MetricsState, unix_offset: float) -> WorkerReading:
    past = history.workers.get(worker.name) or WorkerHistory()
    return WorkerReading(
        name=worker.name,
        live=worker.live,
        last_seen=round(unix_offset + worker.last_heard, 3),
        round_trip_s=past.round_trip_s,
        accepted_round=past.accepted_round,
        epochs=past.epochs,
        samples=worker.samples,
    )


def worker_series(workers: Sequence[WorkerReading], shown: Iterable[str]) -> Iterator[Series]:
    """Yield the series of the selected workers, and the number of the others."""
    names = frozenset(shown)
    dropped = 0
    for worker in workers:
        if worker.name not in names:
            dropped += 1
            continue
        labels = (worker.name,)
        yield m.WORKER_UP, labels, float(worker.live)
        yield m.WORKER_LAST_SEEN, labels, worker.last_seen
        yield m.WORKER_SAMPLES, labels, worker.samples
        optional = {
            m.WORKER_ROUND_TRIP: worker.round_trip_s,
            m.WORKER_LAST_ROUND: worker.accepted_round,
            m.WORKER_EPOCHS: worker.epochs,
        }
        for metric, value in optional.items():
            if value is not None:
                yield metric, labels, value
    yield m.SERIES_DROPPED, (), dropped


def participation_series(
    participation: Participation, policy: Policy, selected: Collection[str]
) -> Iterator[Series]:
    """Yield each worker's part in the model; in a large job, that of the selected ones.

    A worker that has left keeps these series, because it goes on missing rounds.
    """
    shows_all = _shows_all(policy, len(participation.workers))
    data_shares = participation.data_shares()
    for name, share in participation.workers.items():
        is_shown = shows_all or name in selected
        if not is_shown or not share.rounds_selected:
            continue
        yield m.WORKER_DATA, (name,), data_shares[name]
        yield m.WORKER_COUNTED, (name,), share.rounds_counted / share.rounds_selected
        yield m.WORKER_COUNTED_EPOCHS, (name,), share.epochs
        for activity, seconds in share.seconds.items():
            yield m.WORKER_TIME, (name, activity), seconds
