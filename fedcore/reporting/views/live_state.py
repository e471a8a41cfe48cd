"""The job state shown by the views, updated from events, and its wording, which the terminal and
the live page share.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING

from fedcore._util.text import count, printable
from fedcore.protocol.events import (
    CoordinatorExited,
    CoordinatorResumed,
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
)
from fedcore.protocol.reasons import Outcome, Result
from fedcore.protocol.run_files import worker_name
from fedcore.reporting.caveats import describe_note
from fedcore.reporting.views.explanations import EXIT_CODES
from fedcore.spec.main_metric import leading_metric
from fedcore.spec.quorum import required, sample_size

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import datetime

    from fedcore.spec import Quorum, Simulation

_REMEMBERED_ROUNDS = 5
_STARTING = "starting"
_NOT_CONNECTED = "it has not connected yet"


class WorkerState(IntEnum):
    """State of a worker, worst first."""

    GONE = 0
    EXITED = 1
    LOST = 2
    WAITING = 3
    TRAINING = 4
    IDLE = 5
    READY = 6
    IN = 7


SIGNS = {
    WorkerState.GONE: ("✕", "gone", "red"),
    WorkerState.EXITED: ("✕", "lost", "red"),
    WorkerState.LOST: ("✕", "lost", "red"),
    WorkerState.WAITING: ("◌", "waiting", "yellow"),
    WorkerState.TRAINING: ("◐", "training", "cyan"),
    WorkerState.IDLE: ("○", "idle", "dim"),
    WorkerState.READY: ("●", "ready", "green"),
    WorkerState.IN: ("●", "done", "green"),
}
"""Symbol, label and color of each state. The color names are built into the terminal and defined by
the live page."""


@dataclass(slots=True)
class WorkerStatus:
    """What a view shows of one worker."""

    name: str
    state: WorkerState = WorkerState.IDLE
    since: datetime | None = None
    """Time at which the state began."""
    trip_s: float | None = None
    epochs: float | None = None
    epsilon: float | None = None
    late_in: int | None = None
    note: str = ""
    attempt: int = 0
    """The worker's latest registered incarnation. A supervisor may still report the exit of an
    older one."""
    evaluates_only: bool = False
    is_absent: bool = True
    site: str = ""
    """Its name as a site's worker (`fedcore.spec.Workers.display_name`), or empty."""

    @property
    def label(self) -> str:
        """The name to show."""
        return self.site or self.name

    def work(self, now: datetime) -> list[str]:
        """Return the duration and size of the latest task and the privacy budget spent, where
        known.

        Empty if the worker is missing.
        """
        if self.state <= WorkerState.WAITING:
            return []
        if self.evaluates_only:
            return ["only evaluates"]
        seconds = (
            (now - self.since).total_seconds()
            if self.state is WorkerState.TRAINING and self.since is not None
            else self.trip_s
        )
        parts = {"{:.2f} s": seconds, "{:.2f} epochs": self.epochs, "epsilon {:.2f}": self.epsilon}
        return [form.format(value) for form, value in parts.items() if value is not None]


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
    metrics_version: int | None = None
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
    """State of a registered worker without a task. On a cluster it is READY, because tasks are
    unknown there."""
    notes: dict[str, str] = field(default_factory=dict)
    """The latest note of each site."""
    _openings: deque[tuple[int, datetime]] = field(
        default_factory=lambda: deque(maxlen=_REMEMBERED_ROUNDS + 1)
    )
    _share: float = 0.0
    """Fraction of the current round's simulated clients that have finished training."""
    _first_pace: float | None = None
    """Round duration in seconds, extrapolated from that fraction."""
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
        grace = quorum.loss_grace_period_seconds
        return cls(
            rounds,
            required(quorum, trainers),
            workers,
            registered=registered,
            loss_grace_seconds=grace,
        )

    def feed(self, event: Event) -> None:
        """Update the state with the next event."""
        if (name := getattr(event, "worker", None)) is not None:  # most are about workers
            self._feed_worker(event, self.workers.setdefault(name, WorkerStatus(name)))
            return
        match event:
            case RunStarted():
                self._name_sites(event.sites or {})
            case SiteReported():
                self._hear_site(event)
            case CoordinatorResumed():
                self.status = "resumed"
            case CoordinatorExited():
                self.status = f"coordinator ended: {_how(event)}, {_restart(event)}"
                self.opened = None
            case JobStatus() | JobMessage():
                self.status = f"{event.reason}: {event.message}"
                self.opened = self.opened if event.round_open else None
            case SpecChanged():
                self._resize(event)
            case RoundOpened():
                self._open_round(event)
            case QuorumLost():
                self.quorum_lost = event
            case QuorumRegained():
                self.quorum_lost = None
            case RoundDeadlineMissed():
                self.deadlines_missed += 1
            case RoundProgressed() if self.opened is not None and event.done:
                self._share = event.done
                self._first_pace = (event.time - self.opened).total_seconds() / event.done
            case ProgressMade() if self.opened is not None:
                self.accepted = event.accepted
            case RoundClosed():
                self._close_round(event)
            case VersionEvaluated():
                self._evaluate(event)
            case RunFinished():
                self.opened, self.status, self.quorum_lost = None, "ended", None
                for worker in self.workers.values():
                    worker.state = (
                        max(worker.state, WorkerState.IDLE)
                        if worker.state > WorkerState.WAITING
                        else worker.state
                    )
            case _:
                pass

    def _name_sites(self, names: Mapping[str, str]) -> None:
        for worker in self.workers.values():
            worker.site = names.get(worker.name, "")
            if worker.site and worker.note == _STARTING:
                worker.note = _NOT_CONNECTED

    def _hear_site(self, event: SiteReported) -> None:
        self.notes[event.site] = event.note
        for worker in self.workers.values():
            if worker.site.partition(" ")[0] == event.site and (
                worker.state is WorkerState.WAITING or (event.reason and worker.is_absent)
            ):
                worker.state, worker.note = (
                    WorkerState.WAITING,
                    printable(event.reason) or _STARTING,
                )

    def site_notes(self) -> list[str]:
        """Return a sentence for each site that has sent a note."""
        return [describe_note(site, note) for site, note in self.notes.items() if note]

    def _feed_worker(self, event: Event, worker: WorkerStatus) -> None:
        if isinstance(event, WorkerRegistered | WorkerLeft | WorkerLost):
            worker.is_absent = not isinstance(event, WorkerRegistered)
        match event:
            case TaskSent():
                worker.state, worker.since, worker.epochs = (
                    WorkerState.TRAINING,
                    event.time,
                    event.epochs,
                )
                self._participants.add(worker.name)
            case UpdateReceived():
                self._receive_update(event, worker)
            case UpdateDeclined():
                worker.state, worker.note = (
                    WorkerState.IDLE,
                    f"declined round {event.round}: {event.reason}",
                )
                self._participants.discard(worker.name)
            case WorkerRegistered():
                worker.state, worker.note, worker.attempt = self.registered, "", event.attempt
            case WorkerStarting():
                worker.state, worker.note = (
                    WorkerState.WAITING,
                    worker.note if worker.state is WorkerState.EXITED else _STARTING,
                )
            case WorkerWaiting():
                worker.state, worker.note = WorkerState.WAITING, f"{event.reason}: {event.message}"
            case WorkerTimed():
                worker.trip_s = event.round_trip_s
            case WorkerLost() if worker.state > WorkerState.LOST:
                worker.state, worker.since, worker.note = (
                    WorkerState.LOST,
                    event.time,
                    f"silent for {event.silent_s:.0f} s",
                )
            case WorkerLeft() if worker.state > WorkerState.LOST:
                worker.state, worker.note = WorkerState.IDLE, event.reason or "left"
            case WorkerExited() if event.attempt >= worker.attempt:
                worker.state, worker.since = WorkerState.EXITED, event.time
                worker.note = describe_exit(event)
            case WorkerGaveUp():
                worker.state, worker.note = WorkerState.GONE, describe_exit(event)
            case TaskSuperseded():
                worker.late_in, worker.trip_s = event.round, event.round_trip_s
            case _:
                pass

    @property
    def done(self) -> float:
        """Return the number of completed rounds, plus the fraction of updates received in the
        current round.
        """
        updates = min(self.accepted / self.required, 1.0) if self.required else 0.0
        return self.completed + (max(updates, self._share) if self.opened is not None else 0.0)

    def progress(self, now: datetime) -> str:
        """Describe the progress of the current round, or what the job is doing between rounds."""
        if self.opened is None:
            return self.status
        return (
            f"{(now - self.opened).total_seconds():.1f} s, {self.accepted} of "
            f"{count(self.required, 'update')}"
        )

    def remaining(self, now: datetime) -> str:
        """Describe the remaining time.

        Empty if it is unknown, or if the current round is taking longer than earlier ones.
        """
        left = self.seconds_left(now)
        return f"about {int(left) // 60}:{int(left) % 60:02d} left" if left else ""

    def shown(self, limit: int, now: datetime) -> list[WorkerStatus]:
        """Return the workers by index.

        If there are more than ``limit``, return those in the worst state.
        """
        worst = sorted(
            self.workers.values(),
            key=lambda worker: (worker.state, worker.since or now, _index(worker)),
        )
        return worst[:limit] if len(worst) > limit else sorted(worst, key=_index)

    def problems(self, now: datetime, *, absent: bool = True) -> Iterator[str]:
        """Yield a sentence for each problem that blocks or slows down a running job; without
        ``absent``, none about missing workers.
        """
        if warning := self.warning(now):
            yield warning[0].upper() + warning[1:]
        for worker in self.workers.values():
            if worker.state <= WorkerState.WAITING and worker.note != _STARTING:
                if absent:
                    yield f"{worker.label} is missing: {worker.note}"
            elif worker.late_in is not None and worker.late_in >= self.completed:
                yield f"{worker.label} was late in round {worker.late_in}{self._late(worker)}"
        yield from self.site_notes()

    def _late(self, worker: WorkerStatus) -> str:
        """Explain why a worker was late, if known."""
        if worker.trip_s is None or self._closed is None or self._closed.round != worker.late_in:
            return ""
        return (
            f": its task takes {worker.trip_s:.1f} s, and the round closed after "
            f"{self._closed.duration_s:.1f} s"
        )

    def warning(self, now: datetime) -> str:
        """Describe the quorum problem and when it will fail the job.

        Empty if there is no problem.
        """
        lost = self.quorum_lost
        if lost is None:
            return ""
        text = (
            f"no quorum: {lost.live} of "
            f"{count(lost.required, 'required worker is', 'required workers are')} live"
        )
        if lost.live >= lost.required:
            missed = count(self.deadlines_missed, "time")
            text = (
                f"no quorum: only {self.accepted} of {count(self.required, 'update')} at the "
                f"deadline, missed {missed}"
            )
        left = self.loss_grace_seconds - (now - lost.time).total_seconds()
        return f"{text}; the job fails in {max(left, 0):.0f} s" if self.loss_grace_seconds else text

    def seconds_left(self, now: datetime) -> float | None:
        """Estimate the remaining seconds from recent rounds.

        None until two rounds have completed or the first one reports its progress.
        """
        pace = self._first_pace
        if len(self._openings) > 1:
            (first, began), (last, latest) = self._openings[0], self._openings[-1]
            # On a cluster, the start of some rounds is missed.
            pace = (latest - began).total_seconds() / max(last - first, 1)
        if pace is None or self.status == "ended":
            return None
        ahead = (self.rounds - self.round + 1) * pace
        return max(ahead - (now - self._openings[-1][1]).total_seconds(), 0.0)

    def _open_round(self, event: RoundOpened) -> None:
        if event.round != self.round:
            self._openings.append((event.round, event.time))
        self.round, self.opened, self.required = event.round, event.time, event.required
        self.accepted, self.deadlines_missed, self._share, self._participants, self._counted = (
            0,
            0,
            0.0,
            set(),
            set(),
        )
        self.status = ""
        for worker in self.workers.values():
            if worker.state is WorkerState.IN:
                worker.state = WorkerState.IDLE

    def _evaluate(self, event: VersionEvaluated) -> None:
        self.metrics, self.metrics_version, self.best_version = (
            dict(event.metrics),
            event.version,
            event.best_version,
        )
        if (
            self.main_values
            and event.main_metric in {None, self.main_metric}
            and self.main_metric not in self.metrics
        ):
            return  # only this evaluation lacks it
        if (
            name := leading_metric(self.metrics, event.main_metric or self.main_metric)
        ) is not None:
            if name != self.main_metric:
                self.main_metric, self.main_values = name, {}
            self.main_values[event.version] = self.metrics[name]

    def _resize(self, event: SpecChanged) -> None:
        self.rounds, self.required = event.rounds, event.required
        declared = {
            f"worker-{index}": WorkerStatus(f"worker-{index}") for index in range(event.workers)
        }
        self.workers = {name: self.workers.get(name, new) for name, new in declared.items()}
        self._name_sites(event.sites or {})

    def _receive_update(self, event: UpdateReceived, worker: WorkerStatus) -> None:
        worker.epsilon = event.epsilon or worker.epsilon
        if (
            event.result is Result.ACCEPTED
            and event.round == self.round
            and self.opened is not None
        ):
            self.accepted += 1
            self._counted.add(worker.name)
            worker.state, worker.trip_s = WorkerState.IN, event.round_trip_s
            worker.epochs = event.epochs or worker.epochs
        elif event.result is Result.STALE:
            worker.late_in, worker.trip_s = event.round, event.round_trip_s or worker.trip_s
        elif event.result is Result.REJECTED:
            worker.note = f"rejected: {event.reason}"

    def _close_round(self, event: RoundClosed) -> None:
        if event.outcome is not Outcome.ABORTED:
            self.completed, self.train_metrics = (
                max(self.completed, event.round),
                dict(event.train_metrics or {}),
            )
        self.opened, self._closed = None, event
        self.status = "closing" if event.round < self.rounds else "evaluating the final model"
        # Some may have been removed by scaling down.
        for name in self._participants & self.workers.keys() - self._counted:
            if self.workers[name].state > WorkerState.LOST:
                self.workers[name].late_in = event.round


def describe_size(rounds: int, replicas: int, quorum: Quorum, evaluators: int = 0) -> list[str]:
    """Describe a job's workers, quorum and rounds."""
    if not (trainers := replicas - evaluators):
        return [count(evaluators, "evaluator"), "no training"]
    return [
        count(trainers, "worker")
        + (f" and {count(evaluators, 'evaluator')}" if evaluators else ""),
        (
            f"quorum {required(quorum, trainers)} of {sample_size(quorum, trainers)} "
            f"({quorum.percent} %)"
        ),
        count(rounds, "round"),
    ]


def describe_clients(simulation: Simulation | None) -> list[str]:
    """Describe the number of simulated clients, if any."""
    return (
        []
        if simulation is None
        else [
            f"{count(simulation.clients, 'simulated client', commas=True)}, "
            f"{simulation.sample_size:,} in a round"
        ]
    )


def describe_exit(event: WorkerExited | WorkerGaveUp) -> str:
    """Describe how a worker's process exited, and whether it will be restarted."""
    if isinstance(event, WorkerGaveUp):
        return f"{_how(event)}, not restarted again" + (
            f": {event.message}" if event.message else ""
        )
    return f"{_how(event)}, {_restart(event)}" + (f" in {event.in_s:.0f} s" if event.in_s else "")


def _how(event: ProcessExited) -> str:
    """Describe how a process ended.

    On a cluster, there may be no exit code, or an additional reason.
    """
    if event.exit_code is None:
        return event.reason or "gone"
    how = f"exit {event.exit_code}" + (f" {event.reason}" if event.reason == "OOMKilled" else "")
    return (
        f"{EXIT_CODES[event.exit_code].partition(' (')[0]} ({how})"
        if event.exit_code > 128 and event.exit_code in EXIT_CODES
        else how
    )


def _index(worker: WorkerStatus) -> tuple[int, str]:
    return len(worker.name), worker.name


def _restart(event: ProcessExited) -> str:
    return "restarting" if event.restart is None else f"restart {event.restart} of {event.of}"
