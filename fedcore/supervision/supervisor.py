"""Decide what to do when a local process ends, as a pure function of (state, event, now).

Usually the coordinator ends the job. The supervisor restarts processes within their budgets, tells
the coordinator which workers will not return and whether to end the job, and ends the job itself
only if no coordinator is left.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, TypeAlias, assert_never

from fedcore._util.text import count
from fedcore.engine.restart_policy import Cause, GaveUp, Record, RestartPolicy, after_end
from fedcore.protocol.events import (
    CoordinatorExited,
    CoordinatorGaveUp,
    Notice,
    WorkerExited,
    WorkerGaveUp,
)
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import worker_name
from fedcore.runs.summary import End
from fedcore.supervision.fault_injection import COORDINATOR

if TYPE_CHECKING:
    from collections.abc import Mapping


@dataclass(frozen=True, slots=True)
class Exited:
    """A process has ended."""

    name: str
    exit_code: int
    """128 + n for signal n, as in a shell."""
    reason: str = ""
    """Reason in its termination message."""
    message: str = ""
    """Message in its termination message; for a coordinator without one the last line of its
    log."""
    end: End | None = None
    """Result of the job in a coordinator's termination message, which exists even if the event log
    could not be written."""
    cause: str = ""
    """Name of the `fedcore.client.exit_status.PublicCause` in a worker's termination message. The
    other fields come from there too; see `fedcore.client.exit_status.ExitStatus`."""
    specifics: str = ""
    detail: str = ""
    """It may quote the data, so only the workers of a site write it."""
    deviated: bool = False
    approval: str = ""
    first_repeated_round: int | None = None
    end_reason: str = ""


@dataclass(frozen=True, slots=True)
class JobFinished:
    """The coordinator has written ``run_finished``."""

    linger_seconds: float = 0.0
    """Maximum time that it waits for a last scrape of its metrics."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """Ctrl-C or SIGTERM."""


@dataclass(frozen=True, slots=True)
class TimePassed:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class WorkersWanted:
    """Run the workers with these indexes.

    Others are forgotten once they have exited. This also ends a pause.
    """

    indexes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StartsPaused:
    """Start no worker until the next `WorkersWanted`. Those that are running continue."""


@dataclass(frozen=True, slots=True)
class StartProcess:
    """Start an attempt of a process."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class SendSignal:
    """Send a signal to a running process."""

    name: str
    signal: signal.Signals


@dataclass(frozen=True, slots=True)
class WriteJobInput:
    """Tell the coordinator which workers will not return, and why the last of them will not."""

    gone: tuple[int, ...]
    cause: End | None


Event: TypeAlias = (
    "Exited | JobFinished | StopRequested | TimePassed | WorkersWanted | StartsPaused"
)
Action: TypeAlias = "StartProcess | SendSignal | WriteJobInput | Notice"

RUN_DIRECTORY_LOCKED = "RunDirectoryLocked"
DISMISSAL_SECONDS = 20.0
"""Time after the end of the job in which the coordinator tells the workers to stop. It takes up to
three heartbeats (15 s)."""
WORKERS_ALONE_SECONDS = 2.0
"""Time for workers to stop by themselves after the end, once the coordinator is gone."""
COORDINATOR_ALONE_SECONDS = 1.0
"""Time for the coordinator to stop after the end, once the workers are gone, in addition to the
wait for its last scrape."""
DRAIN_SECONDS = 10.0
"""Time between SIGTERM and SIGKILL."""


class _State(Enum):
    WAITING = auto()
    RUNNING = auto()
    ENDED = auto()


@dataclass(slots=True)
class _Managed:
    name: str
    index: int | None
    record: Record
    policy: RestartPolicy
    state: _State = _State.WAITING
    started_at: float | None = None
    wanted: bool = True
    started: int = 0
    """Highest attempt started."""


def worker_cause(exited: Exited, non_retryable: frozenset[int]) -> Cause:
    """Classify the end of a worker.

    Exit codes 3 (quorum lost) and 4 (coordinator unreachable) are not the worker's fault.
    """
    if exited.reason in {"stopped", "retired"}:
        return Cause.FINISHED
    if exited.exit_code in {0, 3, 4}:
        return Cause.DISRUPTED
    return Cause.FATAL if exited.exit_code in non_retryable else Cause.FAILED


class Supervisor:
    """Restarts the processes of a job.

    Parameters
    ----------
    replicas : int
        Number of workers.
    workers, coordinator : RestartPolicy
        Restart budgets and delays.
        ``coordinator`` is None at a site, because the coordinator runs elsewhere.
    non_retryable : frozenset of int
        Exit codes that end the job, because a restart would not help.
    attempts : Mapping
        Highest attempt of each process before the run was resumed.
    drain_seconds : float
        Time between SIGTERM and SIGKILL.
    """

    def __init__(
        self,
        replicas: int,
        workers: RestartPolicy,
        coordinator: RestartPolicy | None,
        non_retryable: frozenset[int],
        attempts: Mapping[str, int] | None = None,
        drain_seconds: float = DRAIN_SECONDS,
    ) -> None:
        used = attempts or {}
        names: list[tuple[str, int | None, RestartPolicy]] = (
            [] if coordinator is None else [(COORDINATOR, None, coordinator)]
        )
        names += [(worker_name(index), index, workers) for index in range(replicas)]
        self._processes = {
            name: _Managed(name, index, Record(attempt=used.get(name, 0) + 1), policy)
            for name, index, policy in names
        }
        self._coordinator = self._processes.get(COORDINATOR)
        self._worker_policy = workers
        self._drain_seconds = drain_seconds
        self._non_retryable = non_retryable
        self._gone: set[int] = set()
        self._term_at: float | None = None
        self._kill_at: float | None = None
        self._alone_seconds = COORDINATOR_ALONE_SECONDS
        self._paused = False
        self._over = False
        """Whether the job is over, so that nothing is started anymore."""
        self.interrupted = False
        self.end: End | None = None
        """Result of the job if the supervisor decided it, otherwise None."""

    # -- state for the runner ----------------------------------------------------------------------

    @property
    def done(self) -> bool:
        """Whether the job and all its processes have ended."""
        return self._over and not any(
            process.state is _State.RUNNING for process in self._processes.values()
        )

    @property
    def running_workers(self) -> dict[int, float]:
        """Start time of each running worker, by index."""
        running = (
            process for process in self._processes.values() if process.state is _State.RUNNING
        )
        return {
            process.index: process.started_at or 0.0
            for process in running
            if process.index is not None
        }

    @property
    def worker_restarts(self) -> int:
        """Number of restarted workers."""
        return sum(
            max(process.started - 1, 0)
            for process in self._processes.values()
            if process.index is not None
        )

    @property
    def coordinator_restarts(self) -> int:
        """Number of restarted coordinators."""
        return 0 if self._coordinator is None else max(self._coordinator.started - 1, 0)

    def next_deadline(self) -> float | None:
        """Return the time of the next `TimePassed`."""
        times = [self._term_at, self._kill_at]
        if not self._over:
            times += [process.record.not_before for process in self._waiting]
        return min((time for time in times if time is not None), default=None)

    def start(self, now: float) -> list[Action]:
        """Start the coordinator and the workers."""
        return self._starts(now)

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process an event and return the actions to execute."""
        match event:
            case Exited():
                actions = self._exited(event, now)
            case JobFinished():
                if not self._over:
                    self._alone_seconds = event.linger_seconds + COORDINATOR_ALONE_SECONDS
                    self._finish(term_at=now + max(DISMISSAL_SECONDS, self._alone_seconds))
                actions = []
            case StopRequested():
                actions = self._stop(now)
            case WorkersWanted():
                self._want(event.indexes)
                actions = []
            case StartsPaused():
                self._paused = True
                actions = []
            case TimePassed():
                actions = []
            case _:
                assert_never(event)
        return actions + self._tick(now)

    # -- ends --------------------------------------------------------------------------------------

    def _exited(self, exited: Exited, now: float) -> list[Action]:
        process = self._processes[exited.name]
        process.state = _State.ENDED
        if self._over:
            if process is self._coordinator and self._term_at is not None:
                self._term_at = min(self._term_at, now + WORKERS_ALONE_SECONDS)
            return []
        if process is self._coordinator and exited.end is not None:
            return self._decide(exited.end, now)
        cause = (
            self._coordinator_cause(exited)
            if process.index is None
            else worker_cause(exited, self._non_retryable)
        )
        after = after_end(process.record, cause, process.started_at, now, process.policy)
        how: dict[str, Any] = {
            "exit_code": exited.exit_code,
            "reason": exited.reason or None,
            "message": exited.message or None,
        }
        how["attempt"] = process.record.attempt
        if cause is Cause.FINISHED:
            return []
        if isinstance(after, Record):
            process.record, process.state = after, _State.WAITING
            how["in_s"] = round(after.not_before - now, 3)
            how |= (
                {"restart": after.restarts, "of": process.policy.max_restarts}
                if cause is Cause.FAILED
                else {"disruption": after.disruptions}
            )
            return [
                CoordinatorExited(**how)
                if process.index is None
                else WorkerExited(worker=process.name, **how)
            ]
        gave_up = (
            CoordinatorGaveUp(**how)
            if process.index is None
            else WorkerGaveUp(worker=process.name, **how)
        )
        return [gave_up, *self._gave_up(process, after, exited, now)]

    def _gave_up(
        self, process: _Managed, after: GaveUp, exited: Exited, now: float
    ) -> list[Action]:
        message = (
            f"{process.name} ended with exit code "
            f"{exited.exit_code}{f': {exited.message}' if exited.message else ''}"
        )
        fatal = after.cause is Cause.FATAL
        if not fatal:
            message += (
                f"; {after.record.restarts} of "
                f"{count(process.policy.max_restarts, 'restart is', 'restarts are')} used up"
            )
        if process.index is None:
            return self._decide(
                End(
                    Phase.FAILED,
                    EndReason.NON_RETRYABLE_EXIT if fatal else EndReason.COORDINATOR_FAILED,
                    message,
                ),
                now,
            )
        self._gone.add(process.index)
        reason = EndReason.NON_RETRYABLE_EXIT if fatal else EndReason.QUORUM_UNREACHABLE
        return [WriteJobInput(tuple(sorted(self._gone)), End(Phase.FAILED, reason, message))]

    def _coordinator_cause(self, exited: Exited) -> Cause:
        """Classify the end of a coordinator that has not ended the job.

        A locked run directory is free again after a restart.
        """
        fatal = exited.exit_code in self._non_retryable and exited.reason != RUN_DIRECTORY_LOCKED
        return Cause.FATAL if fatal else Cause.FAILED

    def _decide(self, end: End, now: float) -> list[Action]:
        self.end = end
        self._finish(term_at=now)
        return []

    def _finish(self, term_at: float) -> None:
        self._over = True
        self._term_at = term_at
        self._kill_at = term_at + self._drain_seconds

    def _stop(self, now: float) -> list[Action]:
        if self.interrupted:
            return self._send(signal.SIGKILL)
        if not self._over:
            self.end = End(
                Phase.INTERRUPTED,
                EndReason.INTERRUPTED,
                "stopped by a signal; run it again with this run directory to resume",
            )
        self.interrupted = True
        self._finish(term_at=now)
        return []

    # -- time --------------------------------------------------------------------------------------

    def _tick(self, now: float) -> list[Action]:
        actions: list[Action] = []
        if self._term_at is not None and not self.running_workers:
            self._term_at = min(self._term_at, now + self._alone_seconds)
        if self._term_at is not None and now >= self._term_at:
            self._term_at = None
            actions += self._send(signal.SIGTERM)
        if self._kill_at is not None and now >= self._kill_at:
            self._kill_at = None
            actions += self._send(signal.SIGKILL)
        return actions + self._starts(now)

    def _starts(self, now: float) -> list[Action]:
        if self._over:
            return []
        actions: list[Action] = []
        for process in self._waiting:
            if now >= process.record.not_before:
                process.state, process.started_at, process.started = (
                    _State.RUNNING,
                    now,
                    process.record.attempt,
                )
                actions.append(StartProcess(process.name, process.record.attempt))
        return actions

    def _want(self, indexes: tuple[int, ...]) -> None:
        for index in indexes:
            self._processes.setdefault(
                worker_name(index),
                _Managed(worker_name(index), index, Record(), self._worker_policy),
            )
        for process in list(self._processes.values()):
            process.wanted = process.index is None or process.index in indexes
            if not process.wanted and process.state is not _State.RUNNING:
                del self._processes[process.name]
        self._paused = False

    @property
    def _waiting(self) -> list[_Managed]:
        return [
            process
            for process in self._processes.values()
            if process.state is _State.WAITING and process.wanted and not self._paused
        ]

    def _send(self, number: signal.Signals) -> list[Action]:
        return [
            SendSignal(process.name, number)
            for process in self._processes.values()
            if process.state is _State.RUNNING
        ]
