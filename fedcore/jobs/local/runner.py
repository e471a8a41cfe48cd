"""Run a job on this machine: execute the supervisor's actions, and pass events to a view.

A single loop waits for events of the coordinator, for processes to end, for signals and for
deadlines.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from random import Random
from typing import TYPE_CHECKING, Protocol, assert_never

from fedcore._util.files.project import project_digest
from fedcore._util.process.notes import NOTES_VARIABLE
from fedcore._util.process.ports import LOOPBACK
from fedcore.jobs.local.credentials import RunCredentials
from fedcore.protocol.events import (
    Event,
    FaultInjected,
    FaultNotInjected,
    Notice,
    RunDirectoryIncomplete,
    RunFinished,
    RunInterrupted,
    WorkerExited,
    WorkerGaveUp,
    current_time,
)
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import EVENTS, JOB_INPUT, STATE, SUMMARY, worker_name
from fedcore.runs.continuation import reopen_run
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.directory import write_json
from fedcore.runs.event_reader import read_events
from fedcore.runs.event_tail import EventTail
from fedcore.runs.model_files import publish_best_version, publish_newest_version
from fedcore.runs.summary import end_event, summarize
from fedcore.runs.worker_notes import NOTES_SUFFIX
from fedcore.spec import local_tls
from fedcore.supervision.fault_injection import COORDINATOR, Faults
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.restart_backoff import NON_RETRYABLE_EXIT_CODE, RestartPolicy
from fedcore.supervision.supervisor import (
    JobFinished,
    SendSignal,
    StartProcess,
    StopRequested,
    Supervisor,
    TimePassed,
    WriteJobInput,
)
from fedcore.tasks.code_digest import hash_code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore._util.process.launcher import Launcher
    from fedcore.runs.directory import RunDirectory
    from fedcore.runs.summary import End, RunSummary
    from fedcore.spec import FederatedJob
    from fedcore.supervision.fault_injection import Kill, Slow
    from fedcore.supervision.supervisor import Action


class View(Protocol):
    """Shows a run to the user."""

    refresh_seconds: float | None
    """Interval for calls of `refresh`, or None for no calls."""

    def event(self, event: Event) -> None:
        """Show an event of events.jsonl or a notice of the supervisor."""

    def refresh(self) -> None:
        """Redraw the view."""


@dataclass(frozen=True, slots=True)
class Plan:
    """All settings of a run."""

    job: FederatedJob
    job_dir: Path | None
    """Directory of the job file, from which the task can be imported."""
    directory: RunDirectory
    port: int
    metrics_port: int
    kills: Sequence[Kill] = ()
    slows: Sequence[Slow] = ()
    trackers: Sequence[str] = ()
    """Names of the trackers that receive metrics."""
    log_format: str = "text"
    """Format of the processes' logs."""

    @property
    def url(self) -> str:
        """Address of the coordinator for the workers."""
        return f"http{'s' if self.tls else ''}://{LOOPBACK}:{self.port}"

    @property
    def tls(self) -> bool:
        """Whether the run uses TLS."""
        return local_tls(self.job)

    @property
    def page_url(self) -> str:
        """Address of the live page. The same port has the metrics."""
        return f"http://{LOOPBACK}:{self.metrics_port}/"

    @property
    def coordinator_arguments(self) -> list[str]:
        """Command line of the coordinator."""
        path = self.directory.path
        paths = ["--job", str(path / JOB_INPUT), "--run-dir", str(path), "--host", LOOPBACK]
        ports = ["--port", str(self.port), "--metrics-port", str(self.metrics_port)]
        tls = (
            [
                "--tls-cert",
                str(self.credentials.certificate),
                "--tls-key",
                str(self.credentials.key),
            ]
            if self.tls
            else []
        )
        trackers = [part for name in self.trackers for part in ("--tracker", name)]
        return [
            "coordinator",
            *paths,
            *ports,
            "--token-key",
            str(self.credentials.token_key),
            *tls,
            *trackers,
        ]

    def worker_arguments(self, name: str, attempt: int) -> list[str]:
        """Command line of a worker. Its token is created for this attempt."""
        index = int(name.removeprefix("worker-"))
        identity = ["--coordinator", self.url, "--index", str(index), "--attempt", str(attempt)]
        identity += ["--token-file", str(self.credentials.make_token(index, attempt))]
        state = ["--state-dir", str(self.directory.path / STATE)]
        tls = ["--ca-file", str(self.credentials.authority)] if self.tls else []
        return [
            "worker",
            *identity,
            "--entrypoint",
            self.job.spec.task.worker_entrypoint,
            *state,
            *tls,
        ]

    @property
    def credentials(self) -> RunCredentials:
        """Tokens and certificates of this run."""
        return RunCredentials(self.directory.private)


_DRAIN_SECONDS = 5
_STRATEGY = "strategy"


def run_job(
    plan: Plan, view: View, launcher: Launcher, *, on_stop: Callable[[], None] = lambda: None
) -> RunSummary:
    """Run a job until it and all its processes have ended.

    Return the summary, which is also written to the run directory.

    ``on_stop`` is called at the end if SIGINT or SIGTERM has arrived, even if that was too late to
    interrupt the job.
    """
    runner = _Runner(plan, view, launcher)
    try:
        with runner.monitor:
            runner.loop()
            summary = runner.conclude()
        if runner.stop_requests or runner.monitor.wait(0).stop_requests:
            on_stop()
        return summary
    finally:
        runner.close()


class _Runner:
    def __init__(self, plan: Plan, view: View, launcher: Launcher) -> None:
        self._plan = plan
        self._view = view
        spec = plan.job.spec
        backoff = spec.failure_policy.restart_backoff_seconds
        self._supervisor = Supervisor(
            replicas=spec.workers.replicas,
            workers=RestartPolicy(spec.workers.max_restarts_per_worker, backoff),
            coordinator=RestartPolicy(spec.coordinator.max_restarts, backoff),
            non_retryable=frozenset({NON_RETRYABLE_EXIT_CODE}),
            attempts=plan.directory.attempts,
        )
        self._faults = Faults(
            plan.kills,
            Random(),
            range(plan.job.spec.workers.trainers, plan.job.spec.workers.replicas),
        )
        self._slow = {worker_name(slow.index): slow.factor for slow in plan.slows}
        self._tail = EventTail(plan.directory.path)
        self.monitor = ProcessMonitor(launcher)
        # A pipe whose other end closes with the process that started this one.
        if starter := os.environ.get("FEDCORE_LIFELINE_FD"):
            self.monitor.watch(int(starter), lambda: self._starter_is_gone(int(starter)))
        self._events: int | None = None
        self._strategy = ""
        """Name of the process that runs the strategy for the current coordinator."""
        self._in_bucket = spec.coordinator.checkpoint.url is not None
        """If so, the job has ended only when its coordinator has exited with a result. Until then,
        it may still be uploading."""
        self.stop_requests = 0
        self._generation = 0
        self._code = _identify_code(plan)
        self._gone: tuple[Sequence[int], End | None] = ((), None)
        self._exits: dict[str, WorkerExited | WorkerGaveUp] = {}
        """How the last process of each worker ended."""
        plan.credentials.make_key()
        if plan.tls:
            plan.credentials.make_certificate(plan.job.metadata.name, datetime.now(UTC))
        self._write_job_input()

    # -- the loop ----------------------------------------------------------------------------------

    def loop(self) -> None:
        self._perform(self._supervisor.start(time.monotonic()))
        while not self._supervisor.done:
            stop_requests, exits = self.monitor.wait(self._timeout())
            self.stop_requests += stop_requests
            for _ in range(stop_requests):
                self._perform(self._supervisor.handle(StopRequested(), time.monotonic()))
            for _, exited in exits:
                # The coordinator notices, and starts the next one itself.
                if exited.name.startswith(_STRATEGY):
                    continue
                if exited.name == COORDINATOR:
                    self.monitor.send(self._strategy, signal.SIGKILL)
                    self._take_events()  # they show whether the coordinator has ended the job
                    if self._in_bucket and exited.end is not None:
                        self._perform(self._supervisor.handle(JobFinished(0), time.monotonic()))
                self._perform(self._supervisor.handle(exited, time.monotonic()))
            self._take_events()
            now = time.monotonic()
            self._inject(self._faults.tick(now))
            self._perform(self._supervisor.handle(TimePassed(), now))
            self._view.refresh()

    def _timeout(self) -> float | None:
        deadlines = [
            d
            for d in (self._supervisor.next_deadline(), self._faults.next_deadline())
            if d is not None
        ]
        waits = [max(0.0, min(deadlines) - time.monotonic())] if deadlines else []
        if self._view.refresh_seconds is not None:
            waits.append(self._view.refresh_seconds)
        return min(waits, default=None)

    def _take_events(self) -> None:
        for event in self._tail.read():
            now = time.monotonic()
            self._inject(self._faults.feed(event, now))
            if isinstance(event, RunFinished) and not self._in_bucket:
                self._perform(self._supervisor.handle(JobFinished(event.linger_s or 0), now))
            self._view.event(event)

    def _starter_is_gone(self, lifeline: int) -> None:
        self.monitor.unwatch(lifeline)
        self._perform(self._supervisor.handle(StopRequested(), time.monotonic()))

    def _inject(self, kills: Iterable[Kill]) -> None:
        for kill in kills:
            if self.monitor.send(kill.process, signal.SIGKILL):
                self._note(FaultInjected(kill=kill.process, round=kill.round))
            else:
                self._faults.missed(kill)

    def _perform(self, actions: Sequence[Action]) -> None:
        waiting = deque(actions)
        while waiting:
            action = waiting.popleft()
            match action:
                case StartProcess():
                    self._start(action)
                case SendSignal():
                    self.monitor.send(action.name, action.signal)
                case WriteJobInput():
                    self._gone = (action.gone, action.cause)
                    self._write_job_input()
                case Notice():
                    self._note(action)
                case _:
                    assert_never(action)

    # -- actions -----------------------------------------------------------------------------------

    def _start(self, start: StartProcess) -> None:
        self._faults.started(start.name)
        directory = self._plan.directory
        own = {"FEDCORE_ATTEMPT": str(start.attempt), "FEDCORE_LOG_FORMAT": self._plan.log_format}
        if self._plan.job_dir is not None:
            own["FEDCORE_JOB_DIR"] = str(self._plan.job_dir)
        descriptors = {}
        if start.name == COORDINATOR:
            arguments = self._plan.coordinator_arguments
            if (strategy := self._plan.job.spec.strategy) is not None:
                descriptors["FEDCORE_STRATEGY_FD"] = self._start_strategy(
                    strategy.entrypoint, start.attempt, own
                )
            descriptors["FEDCORE_EVENTS_FD"] = self._open_events()
        else:
            arguments = self._plan.worker_arguments(start.name, start.attempt)
            own["FEDCORE_DRAIN_SECONDS"] = str(_DRAIN_SECONDS)
            own[NOTES_VARIABLE] = str((directory.logs / f"{start.name}{NOTES_SUFFIX}").absolute())
            if start.name in self._slow:
                own["FEDCORE_SLOW"] = str(self._slow[start.name])
        log, termination = (
            directory.logs / f"{start.name}.log",
            directory.private / f"{start.name}.end",
        )
        self.monitor.start(
            start.name, arguments, own, log=log, termination=termination, descriptors=descriptors
        )
        for descriptor in descriptors.values():
            os.close(descriptor)

    def _start_strategy(self, entrypoint: str, attempt: int, variables: Mapping[str, str]) -> int:
        """Start the strategy's process, which is faster from the fork server than from the
        coordinator.

        Return a socket to it.
        """
        directory, (own, other), self._strategy = (
            self._plan.directory,
            socket.socketpair(),
            f"{_STRATEGY}-{attempt}",
        )
        with other:
            log, termination = (
                directory.logs / f"{COORDINATOR}.log",
                directory.private / f"{_STRATEGY}.end",
            )
            descriptors = {"FEDCORE_STRATEGY_FD": other.fileno()}
            self.monitor.start(
                self._strategy,
                [_STRATEGY, entrypoint],
                variables,
                log=log,
                termination=termination,
                descriptors=descriptors,
            )
        return own.detach()

    def _open_events(self) -> int:
        """Create the pipe that wakes the loop when the coordinator writes an event, and return its
        writing end.

        Events are read from the file, so the pipe's content is discarded, and it does not matter if
        the pipe is full.
        """
        self._close_events()
        self._events, writing = os.pipe()
        os.set_blocking(self._events, False)
        os.set_blocking(writing, False)
        self.monitor.watch(self._events, self._empty_pipe)
        return writing

    def _close_events(self) -> None:
        if self._events is not None:
            self.monitor.unwatch(self._events)
            os.close(self._events)
            self._events = None

    def _empty_pipe(self) -> None:
        try:
            if self._events is not None and not os.read(self._events, 65536):
                self._close_events()
        except BlockingIOError:
            pass

    def _write_job_input(self) -> None:
        self._generation += 1
        job, (gone, cause) = self._plan.job, self._gone
        value = {
            "apiVersion": job.api_version,
            "kind": job.kind,
            "name": job.metadata.name,
            "namespace": "",
            "uid": "",
            "generation": self._generation,
            "spec": job.spec.model_dump(mode="json", by_alias=True, exclude_none=True),
            "gone": ",".join(str(index) for index in gone),
            "gone_cause": None
            if cause is None
            else {"reason": str(cause.reason), "message": cause.message},
            "exits": [exited.to_json() for exited in self._exits.values()],
            "code": self._code,
        }
        with self._reporting_write_errors():
            write_json(self._plan.directory.path / JOB_INPUT, value)

    def _note(self, notice: Notice) -> None:
        notice = notice.model_copy(update={"time": current_time()})
        self._view.event(notice)
        if isinstance(notice, (WorkerExited, WorkerGaveUp)):
            self._exits[notice.worker] = notice
            self._write_job_input()

    # -- the end -----------------------------------------------------------------------------------

    def conclude(self) -> RunSummary:
        """Complete the run directory, and return the summary."""
        self._take_events()
        path = self._plan.directory.path
        end = self._supervisor.end
        if self._in_bucket and end is not None:  # an end in the log has not reached the bucket
            with self._reporting_write_errors():
                reopen_run(path)
        events = list(read_events(path / EVENTS))
        if end is not None and not any(isinstance(event, RunFinished) for event in events):
            if end.reason is EndReason.INTERRUPTED:
                self._note(RunInterrupted(run_dir=str(path)))
            else:
                events.append(end_event(end, events[-1] if events else None))
                self._view.event(events[-1])
                with self._reporting_write_errors():
                    self._tail.append_after(events[-1].to_line())
        # Usually the coordinator has already done both. Repeating them changes nothing.
        for complete in (rebuild_tables, publish_newest_version):
            with self._reporting_write_errors():
                complete(path)
        for kill in self._faults.unfired:
            self._note(FaultNotInjected(kill=kill.process, round=kill.round))
        summary = summarize(
            events,
            run_dir=path,
            job=self._plan.job.metadata.name,
            end=end,
            worker_restarts=self._supervisor.worker_restarts,
            coordinator_restarts=self._supervisor.coordinator_restarts,
        )
        with self._reporting_write_errors():
            publish_best_version(path, summary)
        with self._reporting_write_errors():
            write_json(path / SUMMARY, summary.to_json())
        return summary

    @contextmanager
    def _reporting_write_errors(self) -> Iterator[None]:
        """Report a file that cannot be written, and continue, so that a full disk does not hide the
        result of the run.
        """
        try:
            yield
        except OSError as error:
            self._note(RunDirectoryIncomplete(error=str(error)))

    def close(self) -> None:
        """Kill remaining processes, in case of an exception, and release all resources."""
        self._close_events()
        self.monitor.close()


def _identify_code(plan: Plan) -> str | None:
    """Return a short digest of the project's modules that the task and the strategy import; None if
    they cannot be read.
    """
    spec = plan.job.spec
    entrypoints = [
        spec.task.worker_entrypoint,
        *([] if spec.strategy is None else [spec.strategy.entrypoint]),
    ]
    try:
        files = {
            name: digest
            for entrypoint in entrypoints
            for name, digest in hash_code(entrypoint, plan.job_dir).items()
        }
    except ValueError:  # the process that imports them reports it
        return None
    return f"modules={project_digest(files)[:12]}"
