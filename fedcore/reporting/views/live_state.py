"""The state of a job that the live views show, and the wording that they share."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore._util.text import count, printable
from fedcore.protocol.events import (
    CoordinatorExited,
    CoordinatorResumed,
    ErrorRepeated,
    Event,
    JobMessage,
    JobStatus,
    ProcessExited,
    ProgressMade,
    QuorumLost,
    QuorumRegained,
    RoundClosed,
    RoundDeadlineMissed,
    RoundOpened,
    RoundProgressed,
    RunFinished,
    RunStarted,
    SiteReported,
    SpecChanged,
    TaskSent,
    TaskSuperseded,
    UpdateDeclined,
    UpdateReceived,
    VersionEvaluated,
    WorkerExited,
    WorkerGaveUp,
    WorkerLeft,
    WorkerLost,
    WorkerRegistered,
    WorkerStarting,
    WorkerTimed,
    WorkerWaiting,
    WorkerWarned,
)
from fedcore.protocol.reasons import Outcome, Result
from fedcore.protocol.run_files import worker_name
from fedcore.reporting.views.durations import countdown, span, stopwatch
from fedcore.reporting.views.explanations import SIGNAL_EXITS, upper_first
from fedcore.reporting.views.round_outlook import describe_outlook
from fedcore.reporting.views.worker_status import WorkerState, WorkerStatus
from fedcore.runs.caveat_sentences import describe_worker_caveats
from fedcore.runs.caveats import describe_note
from fedcore.spec.main_metric import leading_metric
from fedcore.spec.quorum import required, sample_size

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import datetime

    from fedcore.protocol.caveats import Caveat
    from fedcore.spec import Quorum, Spec

_REMEMBERED_ROUNDS = 5
_STARTING = "starting"
_ENDED = "ended"
_NOT_CONNECTED = "it has not connected yet"


@dataclass(slots=True)
class LiveState:
    """State of a job. Unknown values are None."""

    rounds: int
    required: int
    workers: dict[str, WorkerStatus]
    round: int = 0
    opened: datetime | None = None
    """Start of the current round, or None between rounds."""
    accepted: int = 0
    completed: int = 0
    main_metric: str | None = None
    main_values: dict[int, float] = field(default_factory=dict)
    """Values of the main metric, keyed by round."""
    best_version: int | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    train_metrics: dict[str, float] = field(default_factory=dict)
    status: str = "starting"
    """State of the job between rounds."""
    loss_grace_seconds: float = 0.0
    """How long the job continues without a quorum; 0: forever."""
    quorum_lost: QuorumLost | None = None
    """The event, while there is no quorum."""
    deadlines_missed: int = 0
    """In the current round."""
    registered: WorkerState = WorkerState.IDLE
    """State of a registered worker without an order. On a cluster it is READY, because orders are
    unknown there."""
    notes: dict[str, str] = field(default_factory=dict)
    """The latest note of each site."""
    caveats: dict[Caveat, None] = field(default_factory=dict)
    """What workers have noticed, oldest first, with their labels."""
    repeated_error: str = ""
    """The exception that the coordinator keeps raising, if any."""
    _openings: deque[RoundOpened] = field(
        default_factory=lambda: deque(maxlen=_REMEMBERED_ROUNDS + 1)
    )
    _progressed: RoundProgressed | None = None
    """The latest report on the current round."""
    _participants: set[str] = field(default_factory=set)
    _counted: set[str] = field(default_factory=set)
    _closed: RoundClosed | None = None
    """The last round that has ended."""

    @classmethod
    def begin(
        cls,
        rounds: int,
        replicas: int,
        quorum: Quorum,
        registered: WorkerState = WorkerState.IDLE,
        evaluators: int = 0,
    ) -> LiveState:
        """Return the state of a job before its first event.

        The last ``evaluators`` of the ``replicas`` only evaluate.
        """
        trainers = replicas - evaluators
        workers = {
            name: WorkerStatus(
                name, WorkerState.WAITING, note=_STARTING, evaluates_only=index >= trainers
            )
            for index, name in enumerate(map(worker_name, range(replicas)))
        }
        grace = quorum.least_loss_grace_seconds
        return cls(
            rounds,
            required(quorum, trainers),
            workers,
            registered=registered,
            loss_grace_seconds=grace,
        )

    def feed(self, event: Event) -> None:
        """Update the state with the next event."""
        name = getattr(event, "worker", None)
        if name is None:
            # The event is not about a worker. At most one of these two calls handles it.
            self._feed_job(event)
            self._feed_round(event)
            return
        worker = self.workers.setdefault(name, WorkerStatus(name))
        match event:
            case TaskSent():
                worker.state = WorkerState.TRAINING
                worker.since = event.time
                worker.epochs = event.epochs
                worker.progress = None
                self._participants.add(name)
            case UpdateReceived():
                self._receive_update(event, worker)
            case UpdateDeclined():
                worker.change(WorkerState.IDLE, f"declined round {event.round}: {event.reason}")
                worker.progress = None
                self._participants.discard(name)
            case TaskSuperseded():
                worker.last_late_round = event.round
                worker.round_trip_s = event.round_trip_s
            case WorkerTimed():
                worker.round_trip_s = event.round_trip_s
            case WorkerWarned():
                self.caveats[event.caveat.model_copy(update={"worker": worker.label})] = None
            case _:
                self._feed_membership(event, worker)
                _feed_process(event, worker)

    def _feed_job(self, event: Event) -> None:
        """Handle the events about the job as a whole. Others are ignored."""
        match event:
            case RunStarted():
                self._name_sites(event.sites or {})
            case SiteReported():
                self._store_site_report(event)
            case CoordinatorResumed():
                self.status = "resumed"
                self.repeated_error = ""
            case ErrorRepeated():
                self.repeated_error = printable(event.error)
            case CoordinatorExited():
                self.status = (
                    f"coordinator ended: {_describe_cause(event)}, {_describe_restart(event)}"
                )
                self.opened = None  # no round is open any more
            case JobStatus() | JobMessage():
                self.status = f"{event.reason}: {event.message}"
                if not event.round_open:
                    self.opened = None
            case SpecChanged():
                self._resize(event)
            case RunFinished():
                self._finish()
            case _:
                pass

    def _feed_round(self, event: Event) -> None:
        """Handle the events about a round and its quorum. Others are ignored."""
        match event:
            case RoundOpened():
                self._open_round(event)
            case QuorumLost():
                self.quorum_lost = event
            case QuorumRegained():
                self.quorum_lost = None
            case RoundDeadlineMissed():
                self.deadlines_missed += 1
            # Progress counts only during a round. Between rounds, `opened` is None.
            case RoundProgressed() if self.opened is not None:
                self._store_progress(event)
            case ProgressMade() if self.opened is not None:
                self.accepted = event.accepted
            case RoundClosed():
                self._close_round(event)
            case VersionEvaluated():
                self._store_evaluation(event)
            case _:
                pass

    def _finish(self) -> None:
        self.opened = None
        self.status = _ENDED
        self.quorum_lost = None
        for worker in self.workers.values():
            if worker.state is WorkerState.TRAINING:
                worker.state = WorkerState.IDLE

    def _name_sites(self, names: Mapping[str, str]) -> None:
        for worker in self.workers.values():
            worker.site = names.get(worker.name, "")
            if worker.site and worker.note == _STARTING:
                worker.note = _NOT_CONNECTED

    def _store_site_report(self, event: SiteReported) -> None:
        """Store a site's note, and show its reason at those of its workers that are not there."""
        self.notes[event.site] = event.note
        for worker in self.workers.values():
            if worker.site_name != event.site:
                continue
            if worker.state is WorkerState.WAITING or (event.reason and worker.is_absent):
                worker.change(WorkerState.WAITING, printable(event.reason) or _STARTING)

    def remarks(self) -> list[str]:
        """Return a sentence for each site's note, kind of caveat, and repeated error."""
        remarks = [describe_note(site, note) for site, note in self.notes.items() if note]
        for _, sentence in describe_worker_caveats(self.caveats):
            # The name of a worker keeps its spelling.
            starts_with_name = any(sentence.startswith(caveat.worker) for caveat in self.caveats)
            remarks.append(sentence if starts_with_name else upper_first(sentence))
        if self.repeated_error:
            remarks.append(f"The coordinator keeps raising {self.repeated_error}; see its log")
        return remarks

    def _feed_membership(self, event: Event, worker: WorkerStatus) -> None:
        """Handle what the coordinator knows of a worker's presence. Other events are ignored."""
        match event:
            case WorkerRegistered():
                worker.is_absent = False
                worker.attempt = event.attempt
                worker.change(state=self.registered, note="")  # IDLE, or READY on a cluster
            case WorkerLost():
                worker.is_absent = True
                # A worker that is already shown as lost keeps its note, which has the exact cause.
                if not worker.is_lost:
                    worker.since = event.time
                    worker.change(WorkerState.LOST, f"silent for {event.silent_s:.0f} s")
            case WorkerLeft():
                worker.is_absent = True
                if not worker.is_lost:
                    worker.change(WorkerState.IDLE, event.reason or "left")
            case _:
                pass

    @property
    def done(self) -> float:
        """The number of completed rounds, plus the finished fraction of the current one."""
        if self.opened is None:
            return float(self.completed)
        updates = min(self.accepted / self.required, 1.0) if self.required else 0.0
        trained = 0.0 if self._progressed is None else self._progressed.done
        return self.completed + max(updates, trained)

    def progress(self, now: datetime) -> str:
        """Describe the progress of the current round, or what the job is doing between rounds."""
        if self.opened is None:
            return self.status
        elapsed = stopwatch((now - self.opened).total_seconds(), decimals=1)
        return f"{elapsed}, {count(self.accepted, 'update')} ({self.required} needed)"

    @property
    def labels(self) -> dict[str, str]:
        """The name to show for each worker."""
        return {name: worker.label for name, worker in self.workers.items()}

    def outlook(self) -> str:
        """Say how far a long round is and for whom it waits; empty if that is unknown."""
        if self.opened is None or self._progressed is None:
            return ""
        # Leave out the workers that have answered since the event.
        outlook = self._progressed.outlook
        waiting = [worker for worker in outlook.workers if worker.worker not in self._counted]
        answered = len(outlook.workers) - len(waiting)
        changes = {"workers": waiting, "awaited": outlook.awaited - answered}
        return describe_outlook(self.round, outlook.model_copy(update=changes), self.labels)

    def remaining(self, now: datetime) -> str:
        """Describe the remaining time.

        Empty if it is unknown, or if the current round is taking longer than earlier ones.
        """
        left = self.seconds_left(now)
        if not left:
            return ""
        return f"about {countdown(left)} left"

    def shown(self, limit: int, now: datetime) -> list[WorkerStatus]:
        """Return the workers by index.

        If there are more than ``limit``, return those in the worst state.
        """
        worst = sorted(
            self.workers.values(),
            key=lambda worker: (worker.state, _done(worker), worker.since or now, _index(worker)),
        )
        return worst[:limit] if len(worst) > limit else sorted(worst, key=_index)

    def problems(self, now: datetime, *, absent: bool = True) -> Iterator[str]:
        """Yield a sentence for each problem that blocks or slows down a running job.

        If ``absent`` is false, missing workers are not reported.
        """
        warning = self.warning(now)
        if warning:
            yield upper_first(warning)
        for worker in self.workers.values():
            if worker.is_missing and worker.note != _STARTING:
                if absent:
                    yield f"{worker.label} is missing: {worker.note}"
            elif worker.was_late_since(self.completed):
                late_round = worker.last_late_round
                yield f"{worker.label} was late in round {late_round}{self._late(worker)}"
        yield from self.remarks()

    def _late(self, worker: WorkerStatus) -> str:
        """Explain why a worker was late, if known."""
        if (
            worker.round_trip_s is None
            or self._closed is None
            or self._closed.round != worker.last_late_round
        ):
            return ""
        return (
            f": its task takes {worker.round_trip_s:.1f} s, and the round closed after "
            f"{self._closed.duration_s:.1f} s"
        )

    def warning(self, now: datetime) -> str:
        """Describe the quorum problem and when it will fail the job.

        Empty if there is no problem.
        """
        lost = self.quorum_lost
        if lost is None:
            return ""
        if lost.live < lost.required:
            workers_are = count(lost.required, "required worker is", "required workers are")
            text = f"no quorum: {lost.live} of {workers_are} live"
        else:  # there are enough workers, but they are too slow
            missed = count(self.deadlines_missed, "time")
            text = (
                f"no quorum: only {self.accepted} of {count(self.required, 'update')} at the "
                f"deadline, missed {missed}"
            )
        if not self.loss_grace_seconds:
            return text
        left = self.loss_grace_seconds - (now - lost.time).total_seconds()
        return f"{text}; the job fails in {span(round(max(left, 0)))}"

    def seconds_left(self, now: datetime) -> float | None:
        """Estimate the remaining seconds from the current round's progress and from recent rounds.

        None until two rounds have opened, or the end of the first one can be estimated.
        """
        if not self._openings or self.status == _ENDED:
            return None
        later_rounds = self.rounds - self.round
        spent = (now - self._openings[-1].time).total_seconds()
        seconds_per_round = self._seconds_per_round()
        left_in_round = self._seconds_left_in_round(now)
        if seconds_per_round is None:
            if left_in_round is None:
                return None
            seconds_per_round = spent + left_in_round
        if left_in_round is None:
            left_in_round = seconds_per_round - spent
        return max(left_in_round + later_rounds * seconds_per_round, 0.0)

    def _seconds_per_round(self) -> float | None:
        """Return the mean time between the recent openings of rounds, if there are two."""
        if len(self._openings) < 2:
            return None
        oldest = self._openings[0]
        newest = self._openings[-1]
        # Use the round numbers, because on a cluster, the view misses the opening of some rounds.
        rounds_between = max(newest.round - oldest.round, 1)
        return (newest.time - oldest.time).total_seconds() / rounds_between

    def _seconds_left_in_round(self, now: datetime) -> float | None:
        """Return the coordinator's estimate for the open round, less the time since it was made."""
        report = self._progressed
        if self.opened is None or report is None or report.left_s is None:
            return None
        age = (now - report.time).total_seconds()
        return max(report.left_s - age, 0.0)

    def _store_progress(self, event: RoundProgressed | None) -> None:
        """Replace the report on the current round, and each worker's part of it."""
        self._progressed = event
        awaited = {} if event is None else {worker.worker: worker for worker in event.workers}
        for name, worker in self.workers.items():
            worker.progress = awaited.get(name)

    def _open_round(self, event: RoundOpened) -> None:
        """Start showing a round, and reset everything that is counted per round."""
        # A round that is opened again keeps its first opening for the estimate of the time left.
        if event.round != self.round:
            self._openings.append(event)
        self.round = event.round
        self.opened = event.time
        self.required = event.required
        self.accepted = 0
        self.deadlines_missed = 0
        self._store_progress(None)
        self._participants = set()
        self._counted = set()
        self.status = ""
        # The state IN means that a worker's update was counted, which applied to the previous
        # round.
        for worker in self.workers.values():
            if worker.state is WorkerState.IN:
                worker.state = WorkerState.IDLE

    def _store_evaluation(self, event: VersionEvaluated) -> None:
        """Store the latest metrics, and extend the curve of the main metric."""
        self.metrics = dict(event.metrics)
        self.best_version = event.best_version

        # If the main metric has not changed but is missing from this evaluation, leave its curve as
        # it is, instead of switching to another metric.
        has_same_main_metric = event.main_metric is None or event.main_metric == self.main_metric
        lacks_main_metric = self.main_metric not in self.metrics
        if self.main_values and has_same_main_metric and lacks_main_metric:
            return
        name = leading_metric(self.metrics, event.main_metric or self.main_metric)
        if name is None:
            return
        # A different metric starts a new curve.
        if name != self.main_metric:
            self.main_metric = name
            self.main_values = {}
        self.main_values[event.version] = self.metrics[name]

    def _resize(self, event: SpecChanged) -> None:
        self.rounds = event.rounds
        self.required = event.required
        names = map(worker_name, range(event.workers))
        self.workers = {name: self.workers.get(name, WorkerStatus(name)) for name in names}
        self._name_sites(event.sites or {})

    def _receive_update(self, event: UpdateReceived, worker: WorkerStatus) -> None:
        worker.epsilon = event.epsilon or worker.epsilon
        is_for_open_round = event.round == self.round and self.opened is not None
        if event.result is Result.ACCEPTED and is_for_open_round:
            self.accepted += 1
            self._counted.add(worker.name)
            worker.state = WorkerState.IN
            worker.progress = None
            worker.round_trip_s = event.round_trip_s
            worker.epochs = event.epochs or worker.epochs
        elif event.result is Result.STALE:
            worker.last_late_round = event.round
            worker.round_trip_s = event.round_trip_s or worker.round_trip_s
        elif event.result is Result.REJECTED:
            worker.note = f"rejected: {event.reason}"

    def _close_round(self, event: RoundClosed) -> None:
        if event.outcome is not Outcome.ABORTED:
            self.completed = max(self.completed, event.round)
            self.train_metrics = dict(event.train_metrics or {})
        self.opened = None
        self._closed = event
        self.status = "closing" if event.round < self.rounds else "evaluating the final model"
        for name in self._participants - self._counted:
            worker = self.workers.get(name)  # it may have been removed by scaling down
            if worker is not None and not worker.is_lost:
                worker.last_late_round = event.round


def _feed_process(event: Event, worker: WorkerStatus) -> None:
    """Handle a supervisor's notices about a worker's process. Other events are ignored."""
    match event:
        case WorkerStarting():
            # After an exit, the note keeps saying why the worker is restarted.
            note = worker.note if worker.state is WorkerState.EXITED else _STARTING
            worker.change(WorkerState.WAITING, note)
        case WorkerWaiting():
            worker.change(WorkerState.WAITING, f"{event.reason}: {event.message}")
        # The exit of an earlier attempt is ignored once a later attempt has registered.
        case WorkerExited() if event.attempt >= worker.attempt:
            worker.since = event.time
            worker.change(WorkerState.EXITED, _describe_exit(event))
        case WorkerGaveUp():
            worker.change(WorkerState.GONE, _describe_exit(event))
        case _:
            pass


def describe_size(spec: Spec) -> list[str]:
    """Describe a job's workers, quorum, rounds and simulated clients."""
    trainers = spec.workers.trainers
    evaluators = spec.workers.evaluators
    quorum = spec.quorum
    if not trainers:
        return [count(evaluators, "evaluator"), "no training"]
    workers = count(trainers, "worker")
    if evaluators:
        workers += f" and {count(evaluators, 'evaluator')}"
    needed = required(quorum, trainers)
    selected = sample_size(quorum, trainers)
    # A percentage would hide that a quorum of 75 % needs all of three workers.
    updates = f"{needed} of {selected}" if needed < selected else f"all {selected}"
    parts = [workers, f"a round needs {updates}", count(spec.rounds, "round")]
    if spec.simulation is not None:
        clients = count(spec.simulation.clients, "simulated client", commas=True)
        parts.append(f"{clients}, {spec.simulation.sample_size:,} in a round")
    return parts


def _describe_exit(event: WorkerExited | WorkerGaveUp) -> str:
    """Describe how a worker's process exited, and whether it will be restarted."""
    if isinstance(event, WorkerGaveUp):
        message = f": {event.message}" if event.message else ""
        return f"{_describe_cause(event)}, not restarted again{message}"
    delay = f" in {event.in_s:.0f} s" if event.in_s else ""
    return f"{_describe_cause(event)}, {_describe_restart(event)}{delay}"


def _describe_cause(event: ProcessExited) -> str:
    """Describe how a process ended.

    On a cluster, there may be no exit code, or an additional reason.
    """
    if event.exit_code is None:
        return event.reason or "gone"
    how = f"exit {event.exit_code}"
    if event.reason == "OOMKilled":
        how += f" {event.reason}"
    if event.exit_code in SIGNAL_EXITS:
        return f"{SIGNAL_EXITS[event.exit_code]} ({how})"
    return how


def _done(worker: WorkerStatus) -> float:
    """Return a sort key that puts the workers that are furthest behind first."""
    return 1.0 if worker.progress is None else worker.progress.done


def _index(worker: WorkerStatus) -> tuple[int, str]:
    """Return a sort key that puts worker-9 before worker-10."""
    return len(worker.name), worker.name


def _describe_restart(event: ProcessExited) -> str:
    return "restarting" if event.restart is None else f"restart {event.restart} of {event.of}"
