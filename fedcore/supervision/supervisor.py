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
from fedcore.supervision.restart_backoff import Cause, GaveUp, Record, RestartPolicy, after_end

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
_BLAMELESS_EXIT_CODES = frozenset({0, 3, 4})
"""A worker was asked to leave or was replaced (0), the quorum was lost (3), or the coordinator was
unreachable (4)."""


class _State(Enum):
    WAITING = auto()
    RUNNING = auto()
    ENDED = auto()


@dataclass(slots=True)
class _Managed:
    """What the supervisor knows about one process, across its attempts."""

    name: str
    index: int | None
    """None for the coordinator."""
    record: Record
    policy: RestartPolicy
    state: _State = _State.WAITING
    started_at: float | None = None
    is_wanted: bool = True
    last_started_attempt: int = 0

    @property
    def restarts(self) -> int:
        return max(self.last_started_attempt - 1, 0)


def worker_cause(exited: Exited, non_retryable: frozenset[int]) -> Cause:
    """Classify the end of a worker."""
    if exited.reason in {"stopped", "retired"}:
        return Cause.FINISHED
    if exited.exit_code in _BLAMELESS_EXIT_CODES:
        return Cause.DISRUPTED
    if exited.exit_code in non_retryable:
        return Cause.FATAL
    return Cause.FAILED


def _notice_fields(process: _Managed, exited: Exited) -> dict[str, Any]:
    """Return what every `ProcessExited` notice says about the attempt that has ended."""
    return {
        "attempt": process.record.attempt,
        "exit_code": exited.exit_code,
        "reason": exited.reason or None,
        "message": exited.message or None,
    }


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
        """Register the coordinator and the workers, which `start` then starts."""
        attempts = attempts or {}
        self._processes: dict[str, _Managed] = {}
        if coordinator is not None:
            self._add(COORDINATOR, None, coordinator, attempts.get(COORDINATOR, 0))
        for index in range(replicas):
            name = worker_name(index)
            self._add(name, index, workers, attempts.get(name, 0))
        self._coordinator = self._processes.get(COORDINATOR)
        self._worker_policy = workers
        self._drain_seconds = drain_seconds
        self._non_retryable = non_retryable
        self._gone: set[int] = set()
        """Indexes of the workers that will not be restarted."""
        self._sigterm_due_at: float | None = None
        """When the remaining processes get SIGTERM. None before the end, and once it is sent."""
        self._sigkill_due_at: float | None = None
        """The same for SIGKILL."""
        self._coordinator_alone_seconds = COORDINATOR_ALONE_SECONDS
        """How long the coordinator may outlive the last worker after the end."""
        self._starts_paused = False
        self._is_job_over = False
        """Whether the job is over, so that nothing is started anymore."""
        self.interrupted = False
        """Whether a stop request has interrupted the run."""
        self.end: End | None = None
        """Result of the job if the supervisor decided it, otherwise None."""

    # -- state for the runner ----------------------------------------------------------------------

    @property
    def done(self) -> bool:
        """Whether the job and all its processes have ended."""
        return self._is_job_over and not self._running

    @property
    def running_workers(self) -> dict[int, float]:
        """Start time of each running worker, by index."""
        return {
            process.index: process.started_at or 0.0
            for process in self._running
            if process.index is not None
        }

    @property
    def worker_restarts(self) -> int:
        """Number of restarted workers."""
        return sum(
            process.restarts for process in self._processes.values() if process.index is not None
        )

    @property
    def coordinator_restarts(self) -> int:
        """Number of restarted coordinators."""
        return 0 if self._coordinator is None else self._coordinator.restarts

    def next_deadline(self) -> float | None:
        """Return the time of the next `TimePassed`."""
        times = [self._sigterm_due_at, self._sigkill_due_at]
        if not self._is_job_over:
            times += [process.record.not_before for process in self._waiting]
        return min((time for time in times if time is not None), default=None)

    def start(self, now: float) -> list[Action]:
        """Start the coordinator and the workers."""
        return self._start_due_processes(now)

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process an event and return the actions to execute."""
        actions: list[Action] = []
        match event:
            case Exited():
                actions = self._on_exit(event, now)
            case JobFinished():
                self._on_job_finished(event, now)
            case StopRequested():
                actions = self._on_stop_request(now)
            case WorkersWanted():
                self._on_workers_wanted(event.indexes)
            case StartsPaused():
                self._starts_paused = True
            case TimePassed():
                pass
            case _:
                assert_never(event)
        # Any event may have made a signal or a start due.
        actions += self._send_due_signals(now)
        actions += self._start_due_processes(now)
        return actions

    # -- the end of a process ----------------------------------------------------------------------

    def _on_exit(self, exited: Exited, now: float) -> list[Action]:
        """Decide whether a process that has ended is restarted, given up, or simply done."""
        process = self._processes[exited.name]
        process.state = _State.ENDED
        is_coordinator = process is self._coordinator

        # Once the job is over, nothing is restarted. If the coordinator has gone, it can no longer
        # dismiss the workers, so they get SIGTERM sooner.
        if self._is_job_over:
            if is_coordinator and self._sigterm_due_at is not None:
                self._sigterm_due_at = min(self._sigterm_due_at, now + WORKERS_ALONE_SECONDS)
            return []
        # The coordinator has ended the job, but `JobFinished` has not arrived.
        if is_coordinator and exited.end is not None:
            self._end_job(exited.end, now)
            return []

        if is_coordinator:
            cause = self._coordinator_cause(exited)
        else:
            cause = worker_cause(exited, self._non_retryable)
        if cause is Cause.FINISHED:
            return []
        # The restart policy returns the record of the next attempt, or says that it gives up.
        verdict = after_end(process.record, cause, process.started_at, now, process.policy)
        if isinstance(verdict, Record):
            return [self._schedule_restart(process, exited, cause, verdict, now)]
        return self._give_up(process, exited, verdict, now)

    def _coordinator_cause(self, exited: Exited) -> Cause:
        """Classify the end of a coordinator that has not ended the job."""
        # A locked run directory is free again after a restart.
        if exited.exit_code in self._non_retryable and exited.reason != RUN_DIRECTORY_LOCKED:
            return Cause.FATAL
        return Cause.FAILED

    def _schedule_restart(
        self, process: _Managed, exited: Exited, cause: Cause, next_record: Record, now: float
    ) -> Notice:
        """Let a process wait for its next attempt, and return the notice that says so."""
        fields = _notice_fields(process, exited)
        fields["in_s"] = round(next_record.not_before - now, 3)
        # Only failures count against the budget.
        if cause is Cause.FAILED:
            fields["restart"] = next_record.restarts
            fields["of"] = process.policy.max_restarts
        else:
            fields["disruption"] = next_record.disruptions

        process.record = next_record
        process.state = _State.WAITING
        if process.index is None:
            return CoordinatorExited(**fields)
        return WorkerExited(worker=process.name, **fields)

    def _give_up(
        self, process: _Managed, exited: Exited, verdict: GaveUp, now: float
    ) -> list[Action]:
        """Handle a process that will not be restarted."""
        fields = _notice_fields(process, exited)
        is_fatal = verdict.cause is Cause.FATAL
        message = f"{process.name} ended with exit code {exited.exit_code}"
        if exited.message:
            message += f": {exited.message}"
        if not is_fatal:
            budget = count(process.policy.max_restarts, "restart is", "restarts are")
            message += f"; {verdict.record.restarts} of {budget} used up"

        # Only the coordinator has no index. Without it, the job is over.
        if process.index is None:
            reason = EndReason.NON_RETRYABLE_EXIT if is_fatal else EndReason.COORDINATOR_FAILED
            self._end_job(End(Phase.FAILED, reason, message), now)
            return [CoordinatorGaveUp(**fields)]

        # Whether the job can go on without this worker is for the coordinator to decide. The `End`
        # below only tells it why the worker is gone.
        self._gone.add(process.index)
        reason = EndReason.NON_RETRYABLE_EXIT if is_fatal else EndReason.QUORUM_UNREACHABLE
        job_input = WriteJobInput(tuple(sorted(self._gone)), End(Phase.FAILED, reason, message))
        return [WorkerGaveUp(worker=process.name, **fields), job_input]

    # -- the end of the job ------------------------------------------------------------------------

    def _on_job_finished(self, event: JobFinished, now: float) -> None:
        if self._is_job_over:
            return
        # Leave the coordinator time to dismiss the workers, and to wait for its last scrape.
        self._coordinator_alone_seconds = event.linger_seconds + COORDINATOR_ALONE_SECONDS
        self._shut_down(term_at=now + max(DISMISSAL_SECONDS, self._coordinator_alone_seconds))

    def _on_stop_request(self, now: float) -> list[Action]:
        # A second Ctrl-C does not wait for the processes to stop by themselves.
        if self.interrupted:
            return self._signal_all(signal.SIGKILL)
        self.interrupted = True
        # A job that is already over keeps its result.
        if not self._is_job_over:
            message = "stopped by a signal; run it again with this run directory to resume"
            self.end = End(Phase.INTERRUPTED, EndReason.INTERRUPTED, message)
        self._shut_down(term_at=now)
        return []

    def _end_job(self, end: End, now: float) -> None:
        self.end = end
        self._shut_down(term_at=now)

    def _shut_down(self, term_at: float) -> None:
        self._is_job_over = True
        self._sigterm_due_at = term_at
        self._sigkill_due_at = term_at + self._drain_seconds

    def _send_due_signals(self, now: float) -> list[Action]:
        """Return SIGTERM or SIGKILL for all running processes, if its time has come."""
        # Once the workers are gone, the coordinator has nobody left to dismiss.
        if self._sigterm_due_at is not None and not self.running_workers:
            self._sigterm_due_at = min(self._sigterm_due_at, now + self._coordinator_alone_seconds)

        actions: list[Action] = []
        if self._sigterm_due_at is not None and now >= self._sigterm_due_at:
            self._sigterm_due_at = None
            actions += self._signal_all(signal.SIGTERM)
        if self._sigkill_due_at is not None and now >= self._sigkill_due_at:
            self._sigkill_due_at = None
            actions += self._signal_all(signal.SIGKILL)
        return actions

    def _signal_all(self, number: signal.Signals) -> list[Action]:
        return [SendSignal(process.name, number) for process in self._running]

    # -- starts ------------------------------------------------------------------------------------

    def _add(
        self, name: str, index: int | None, policy: RestartPolicy, last_attempt: int = 0
    ) -> None:
        self._processes[name] = _Managed(name, index, Record(attempt=last_attempt + 1), policy)

    def _start_due_processes(self, now: float) -> list[Action]:
        if self._is_job_over:
            return []
        actions: list[Action] = []
        for process in self._waiting:
            if now >= process.record.not_before:
                process.state = _State.RUNNING
                process.started_at = now
                process.last_started_attempt = process.record.attempt
                actions.append(StartProcess(process.name, process.record.attempt))
        return actions

    def _on_workers_wanted(self, indexes: tuple[int, ...]) -> None:
        for index in indexes:
            if worker_name(index) not in self._processes:
                self._add(worker_name(index), index, self._worker_policy)
        for process in list(self._processes.values()):
            process.is_wanted = process.index is None or process.index in indexes
            # One that still runs is kept, because its exit has yet to be handled.
            if not process.is_wanted and process.state is not _State.RUNNING:
                del self._processes[process.name]
        self._starts_paused = False

    @property
    def _running(self) -> list[_Managed]:
        return [process for process in self._processes.values() if process.state is _State.RUNNING]

    @property
    def _waiting(self) -> list[_Managed]:
        """The processes that start as soon as their delay is over."""
        if self._starts_paused:
            return []
        return [
            process
            for process in self._processes.values()
            if process.state is _State.WAITING and process.is_wanted
        ]
