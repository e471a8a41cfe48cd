"""Read the gauges for a scrape, and choose which workers get per-worker series."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeAlias

from fedcore.coordinator.metrics import catalogue as m
from fedcore.privacy.client_level.rounds import ClientPrivateRounds
from fedcore.privacy.rounds import PrivateRounds
from fedcore.spec.main_metric import leading_metric

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from fedcore._util.process.metrics import MetricDefinition
    from fedcore.coordinator.metrics.counters import MetricsState
    from fedcore.engine.engine import Engine
    from fedcore.engine.membership import Worker
    from fedcore.protocol.events import UpdateCompared


Policy: TypeAlias = Literal["auto", "always", "never"]

KEPT_SECONDS = 600.0
"""How long to keep the series of a lost worker, so that dashboards show it. A restart takes a few
minutes."""
_MAX_ALL = 200
"""The ``auto`` policy selects all workers up to this number."""
_SELECTED = 50
"""Number of workers that ``auto`` selects in larger jobs."""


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
    compared: UpdateCompared | None = None


def choose(policy: Policy, workers: Sequence[WorkerReading]) -> Collection[str]:
    """Return the names of the workers that get series.

    If there are more than 200, ``auto`` selects 50: up to half are lost workers (longest lost
    first), and the rest are the slowest live workers.
    """
    if policy == "never":
        return frozenset()
    if policy == "always" or len(workers) <= _MAX_ALL:
        return frozenset(worker.name for worker in workers)
    lost = sorted(
        (worker for worker in workers if not worker.live), key=lambda worker: worker.last_seen
    )
    live = sorted(
        (worker for worker in workers if worker.live),
        key=lambda worker: -(worker.round_trip_s or 0.0),
    )
    shown = lost[: max(_SELECTED // 2, _SELECTED - len(live))]
    return frozenset(worker.name for worker in (*shown, *live[: _SELECTED - len(shown)]))


class WorkerSelection:
    """Keeps the selection for a whole round, because series that change with each scrape would be
    useless.
    """

    def __init__(self) -> None:
        self._names: Collection[str] = frozenset()
        self._chosen_at: int | None = None

    def among(
        self, policy: Policy, workers: Sequence[WorkerReading], closes: int
    ) -> Collection[str]:
        """Return the names of the workers that get series; ``closes`` is the number of closed
        rounds.
        """
        if policy != "auto" or len(workers) <= _MAX_ALL:
            self._chosen_at = None
            return choose(policy, workers)
        if self._chosen_at != closes:
            self._names, self._chosen_at = choose(policy, workers), closes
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
    yield from _evaluation(engine)
    yield from _main_metric(history)
    yield m.RESTARTS, (), resumes
    if (
        engine.spec.privacy is not None
        and (private := engine.feature(PrivateRounds) or engine.feature(ClientPrivateRounds))
        is not None
    ):
        yield m.EPSILON_SPENT, (), private.epsilon or 0.0
        yield m.EPSILON_BUDGET, (), engine.spec.privacy.epsilon
    if history.model_bytes is not None:
        yield m.MODEL_BYTES, (), history.model_bytes


def _state(engine: Engine, history: MetricsState) -> Iterator[Series]:
    spec, end = engine.spec, engine.end
    yield from _one_of(m.PHASE, engine.phase)
    yield from _one_of(m.FINISHED, None if end is None else end.reason)
    yield m.RUN_START, (), history.started_at
    yield m.RUN_END, (), history.finished_at
    yield m.CHECKPOINT_TIME, (), history.checkpoint_at
    yield m.CURRENT_ROUND, (), engine.current_round
    yield m.TARGET_ROUNDS, (), spec.rounds
    yield m.ROUND_START, (), history.round_opened_at if engine.round_open else 0.0
    yield m.ROUND_TIMEOUT, (), spec.quorum.round_timeout_seconds
    yield m.DECLARED_WORKERS, (), spec.workers.trainers


def _one_of(metric: MetricDefinition, value: str | None) -> Iterator[Series]:
    for known in metric.labels[0].values:
        yield metric, (known,), float(known == value)


def _quorum(engine: Engine, history: MetricsState) -> Iterator[Series]:
    yield m.REQUIRED_UPDATES, (), engine.required
    if engine.round is not None:
        yield m.ACCEPTED_UPDATES, (), engine.round.accepted
    else:
        yield m.ACCEPTED_UPDATES, (), 0 if history.closed is None else history.closed.accepted
    yield m.QUORUM_MET, (), engine.quorum.met
    yield m.QUORUM_LOST_TIME, (), 0.0 if engine.quorum.met else history.quorum_lost_at
    yield m.LOSS_GRACE, (), engine.spec.quorum.loss_grace_period_seconds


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
    if name is not None and name in event.metrics:
        yield m.EVAL_MAIN, (name,), event.metrics[name]
    if name is not None and event.best_version is not None and history.best_value is not None:
        yield m.EVAL_BEST, (name,), history.best_value
        yield m.EVAL_BEST_VERSION, (), event.best_version


def _as_labels(names: Iterable[str]) -> list[str]:
    """Return the names of the task's metrics that get a series."""
    return [name for name in sorted(names) if len(name) <= _MAX_NAME_CHARS and name.isprintable()][
        :_MAX_TASK_METRICS
    ]


def read_workers(
    engine: Engine, history: MetricsState, now: float, unix_now: float
) -> tuple[list[WorkerReading], list[Series]]:
    """Return the candidates for per-worker series, one for each name, and the series that count the
    workers in each state.
    """
    training, evaluators = (
        _training(engine),
        range(engine.spec.workers.trainers, engine.spec.workers.replicas),
    )
    counts = dict.fromkeys(m.WORKERS.labels[0].values, 0)
    readings: dict[str, WorkerReading] = {}
    for worker in engine.members.registered():
        if worker.preparing:
            continue
        if worker.index not in evaluators:  # alerts compare these counts with the quorum
            counts[
                "lost" if not worker.live else "training" if worker.index in training else "idle"
            ] += 1
        known = readings.get(worker.name)
        if (worker.live or now < worker.silent_at + KEPT_SECONDS) and not (
            known is not None and known.live
        ):
            readings[worker.name] = _reading(worker, history, unix_now - now)
    return list(readings.values()), [
        (m.WORKERS, (state,), count) for state, count in counts.items()
    ]


def _training(engine: Engine) -> frozenset[int]:
    if not engine.round_open or engine.round is None:
        return frozenset()
    participants = engine.round.participants.items()
    return frozenset(
        index
        for index, participant in participants
        if participant.sent_at is not None and participant.answered is None
    )


def _reading(worker: Worker, history: MetricsState, unix_offset: float) -> WorkerReading:
    known = history.workers.get(worker.name)
    return WorkerReading(
        worker.name,
        worker.live,
        round(unix_offset + worker.last_heard, 3),
        None if known is None else known.round_trip_s,
        None if known is None else known.accepted_round,
        None if known is None else known.epochs,
        worker.samples,
        None if known is None else known.compared,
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
        for metric, value in (
            (m.WORKER_ROUND_TRIP, worker.round_trip_s),
            (m.WORKER_LAST_ROUND, worker.accepted_round),
            (m.WORKER_EPOCHS, worker.epochs),
            (m.WORKER_NORM, None if worker.compared is None else worker.compared.norm),
            (m.WORKER_COSINE, None if worker.compared is None else worker.compared.cosine),
        ):
            if value is not None:
                yield metric, labels, value
    yield m.SERIES_DROPPED, (), dropped
