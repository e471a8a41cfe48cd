"""Run a job on this machine: execute the supervisor's actions, and pass events to a view.

A single loop waits for events of the coordinator, for processes to end, for signals and for
deadlines.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from random import Random
from typing import TYPE_CHECKING, Protocol, assert_never

from fedcore._util.process.addresses import ALL_INTERFACES
from fedcore._util.process.notes import NOTES_VARIABLE
from fedcore._util.process.ports import LOOPBACK
from fedcore.jobs.local.code_identity import identify_code
from fedcore.jobs.local.credentials import RunCredentials
from fedcore.jobs.local.environment import choose_launcher
from fedcore.protocol.events import (
    Event,
    FaultInjected,
    FaultNotInjected,
    Notice,
    RunDirectoryIncomplete,
    RunFinished,
    RunInterrupted,
    current_time,
)
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import EVENTS, JOB_INPUT, JOIN, STATE, SUMMARY, worker_name
from fedcore.runs.continuation import reopen_run
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.directory import write_json
from fedcore.runs.event_reader import read_events
from fedcore.runs.event_tail import EventTail
from fedcore.runs.model_files import publish_best_version, publish_newest_version
from fedcore.runs.state import RunState
from fedcore.runs.summary import end_event, summarize_state
from fedcore.runs.worker_notes import NOTES_SUFFIX
from fedcore.spec import local_tls
from fedcore.supervision.fault_injection import COORDINATOR, Faults
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.restart_backoff import NON_RETRYABLE_EXIT_CODE, RestartPolicy
from fedcore.supervision.supervisor import (
    DISMISSAL_SECONDS,
    JobFinished,
    SendSignal,
    StartProcess,
    StopRequested,
    Supervisor,
    TimePassed,
    WriteJobInput,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from fedcore._util.process.launcher import Launcher
    from fedcore.protocol.start_model import ModelLocation
    from fedcore.runs.directory import RunDirectory
    from fedcore.runs.summary import End, RunSummary
    from fedcore.spec import FederatedJob
    from fedcore.supervision.fault_injection import Kill, Slow
    from fedcore.supervision.supervisor import Action, Exited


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
    has_remote_workers: bool = False
    """Whether the workers join from other machines, instead of being started by this run."""
    start_model: ModelLocation | None = None
    """The model of the earlier run that the job names."""

    @property
    def url(self) -> str:
        """Address of the coordinator for the workers."""
        scheme = "https" if self.tls else "http"
        return f"{scheme}://{LOOPBACK}:{self.port}"

    @property
    def tls(self) -> bool:
        """Whether the run uses TLS."""
        return self.has_remote_workers or local_tls(self.job)

    @property
    def coordinator_arguments(self) -> list[str]:
        """Command line of the coordinator."""
        path = self.directory.path
        credentials = self.credentials
        arguments = ["coordinator", "--job", str(path / JOB_INPUT), "--run-dir", str(path)]
        arguments += ["--host", ALL_INTERFACES if self.has_remote_workers else LOOPBACK]
        arguments += ["--port", str(self.port), "--metrics-port", str(self.metrics_port)]
        arguments += ["--token-key", str(credentials.token_key)]
        if self.tls:
            arguments += ["--tls-cert", str(credentials.certificate)]
            arguments += ["--tls-key", str(credentials.key)]
        for name in self.trackers:
            arguments += ["--tracker", name]
        return arguments

    def worker_arguments(self, name: str, attempt: int) -> list[str]:
        """Command line of a worker. Its token is created for this attempt."""
        index = int(name.removeprefix("worker-"))
        token_file = self.credentials.make_token(index, attempt)
        arguments = ["worker", "--coordinator", self.url]
        arguments += ["--index", str(index), "--attempt", str(attempt)]
        arguments += ["--token-file", str(token_file)]
        arguments += ["--entrypoint", self.job.spec.task.worker_entrypoint]
        arguments += ["--state-dir", str(self.directory.path / STATE)]
        if self.tls:
            arguments += ["--ca-file", str(self.credentials.authority)]
        return arguments

    @property
    def credentials(self) -> RunCredentials:
        """Tokens and certificates of this run."""
        if self.has_remote_workers:
            return RunCredentials(self.directory.path / JOIN)
        return RunCredentials(self.directory.private)


_STOP_SECONDS = 5
_STRATEGY = "strategy"


def run_job(
    plan: Plan, view: View, launcher: Launcher, on_stop: Callable[[], None] = lambda: None
) -> RunSummary:
    """Run a job until it and all its processes have ended.

    Return the summary, which is also written to the run directory. ``on_stop`` is called at the end
    if a signal has asked to stop, even if it came too late to interrupt the job.
    """
    runner = _Runner(plan, view, launcher)
    try:
        with runner.monitor:
            runner.loop()
            summary = runner.conclude()
            late_requests, _ = runner.monitor.wait(0)
            if runner.stop_requests or late_requests:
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
            replicas=0 if plan.has_remote_workers else spec.workers.replicas,
            workers=RestartPolicy(spec.workers.max_restarts_per_worker, backoff),
            coordinator=RestartPolicy(spec.coordinator.max_restarts, backoff),
            non_retryable=frozenset({NON_RETRYABLE_EXIT_CODE}),
            attempts=plan.directory.attempts,
        )
        evaluators = range(spec.workers.trainers, spec.workers.replicas)
        self._faults = Faults(plan.kills, Random(), evaluators)
        self._slowdowns = {worker_name(slow.index): slow.factor for slow in plan.slows}
        self._tail = EventTail(plan.directory.path)
        self.monitor = ProcessMonitor(launcher)
        # A pipe whose other end closes with the process that started this one.
        if lifeline := os.environ.get("FEDCORE_LIFELINE_FD"):
            self.monitor.watch(int(lifeline), lambda: self._stop_without_parent(int(lifeline)))
        self._event_pipe: int | None = None
        """Reading end of the pipe from `_open_event_pipe`."""
        self._strategy = ""
        """Name of the process that runs the strategy for the current coordinator."""
        self._in_bucket = spec.coordinator.checkpoint.url is not None
        """If so, the job has ended only when its coordinator has exited with a result. Until then,
        it may still be uploading."""
        self.stop_requests = 0
        self._generation = 0
        self._code = identify_code(plan.job.spec, plan.job_dir)
        self._gone: Sequence[int] = ()
        """Indexes of the workers that will not be restarted."""
        self._gone_cause: End | None = None
        # Remote workers already have their tokens, which must outlast this process.
        if not plan.has_remote_workers:
            plan.credentials.make_key()
            if plan.tls:
                plan.credentials.make_certificate(plan.job.metadata.name, datetime.now(UTC))
        self._write_job_input()

    # -- the loop ----------------------------------------------------------------------------------

    def loop(self) -> None:
        """Start the processes, and supervise them until all have ended."""
        self._perform(self._supervisor.start(time.monotonic()))
        while not self._supervisor.done:
            stop_requests, exits = self.monitor.wait(self._timeout())
            self.stop_requests += stop_requests
            for _ in range(stop_requests):
                self._supervise(StopRequested())
            for _, exited in exits:
                self._handle_exit(exited)
            self._take_events()
            self._inject(self._faults.tick(time.monotonic()))
            self._supervise(TimePassed())
            self._view.refresh()

    def _timeout(self) -> float | None:
        """Return the seconds until the next deadline or redraw, or None if there is neither."""
        now = time.monotonic()
        deadlines = (self._supervisor.next_deadline(), self._faults.next_deadline())
        waits = [max(0.0, deadline - now) for deadline in deadlines if deadline is not None]
        if self._view.refresh_seconds is not None:
            waits.append(self._view.refresh_seconds)
        return min(waits, default=None)

    def _handle_exit(self, exited: Exited) -> None:
        # The coordinator notices that its strategy has ended, and starts the next one itself.
        if exited.name.startswith(_STRATEGY):
            return
        if exited.name == COORDINATOR:
            self.monitor.send(self._strategy, signal.SIGKILL)
            self._take_events()  # they show whether the coordinator has ended the job
            if self._in_bucket and exited.end is not None:
                self._supervise(JobFinished(0))
        self._supervise(exited)

    def _take_events(self) -> None:
        """Pass the coordinator's new events to the faults, the supervisor and the view."""
        for event in self._tail.read():
            self._inject(self._faults.feed(event, time.monotonic()))
            if isinstance(event, RunFinished) and not self._in_bucket:
                # No process here shows whether remote workers have been dismissed yet.
                dismissal = DISMISSAL_SECONDS if self._plan.has_remote_workers else 0
                self._supervise(JobFinished((event.linger_s or 0) + dismissal))
            self._view.event(event)

    def _stop_without_parent(self, lifeline: int) -> None:
        """Stop the job, because the process that started this one has ended."""
        self.monitor.unwatch(lifeline)
        self._supervise(StopRequested())

    def _supervise(self, event: Exited | JobFinished | StopRequested | TimePassed) -> None:
        """Pass an event to the supervisor, and perform the actions that it decides on."""
        self._perform(self._supervisor.handle(event, time.monotonic()))

    def _inject(self, kills: Iterable[Kill]) -> None:
        for kill in kills:
            if self.monitor.send(kill.process, signal.SIGKILL):
                self._note(FaultInjected(kill=kill.process, round=kill.round))
            else:
                self._faults.missed(kill)

    def _perform(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case StartProcess():
                    self._start(action)
                case SendSignal():
                    self.monitor.send(action.name, action.signal)
                case WriteJobInput():
                    self._gone = action.gone
                    self._gone_cause = action.cause
                    self._write_job_input()
                case Notice():
                    self._note(action)
                case _:
                    assert_never(action)

    # -- actions -----------------------------------------------------------------------------------

    def _start(self, start: StartProcess) -> None:
        """Start the coordinator or a worker."""
        plan = self._plan
        name = start.name
        logs = plan.directory.logs
        self._faults.started(name)
        variables = {"FEDCORE_ATTEMPT": str(start.attempt), "FEDCORE_LOG_FORMAT": plan.log_format}
        if plan.job_dir is not None:
            variables["FEDCORE_JOB_DIR"] = str(plan.job_dir)

        descriptors = {}
        launcher = None
        if name == COORDINATOR:
            arguments = plan.coordinator_arguments
            strategy = plan.job.spec.strategy
            if strategy is not None:
                self._strategy = f"{_STRATEGY}-{start.attempt}"
                descriptors["FEDCORE_STRATEGY_FD"] = self.monitor.start_strategy(
                    self._strategy, strategy.entrypoint, variables, logs / f"{COORDINATOR}.log"
                )
            descriptors["FEDCORE_EVENTS_FD"] = self._open_event_pipe()
        else:
            arguments = plan.worker_arguments(name, start.attempt)
            launcher = choose_launcher(plan.job.spec, None)
            variables["FEDCORE_STOP_SECONDS"] = str(_STOP_SECONDS)
            variables["FEDCORE_LOCAL_WORKER"] = "1"  # it shares the GPUs with the other workers
            variables[NOTES_VARIABLE] = str(logs.absolute() / f"{name}{NOTES_SUFFIX}")
            # The coordinator refuses a worker that would start with edited code.
            arguments.append(f"--code={identify_code(plan.job.spec, plan.job_dir) or ''}")
            if name in self._slowdowns:
                variables["FEDCORE_SLOW"] = str(self._slowdowns[name])

        self.monitor.start(
            name,
            arguments,
            variables,
            log=logs / f"{name}.log",
            termination=plan.directory.private / f"{name}.end",
            descriptors=descriptors,
            launcher=launcher,
        )
        # The child has its copies now.
        for descriptor in descriptors.values():
            os.close(descriptor)

    def _open_event_pipe(self) -> int:
        """Create the pipe that wakes the loop after each event, and return its writing end.

        Events are read from the file, so the pipe's content is discarded, and it does not matter if
        the pipe is full.
        """
        self._close_event_pipe()
        reading, writing = os.pipe()
        os.set_blocking(reading, False)
        os.set_blocking(writing, False)
        self._event_pipe = reading
        self.monitor.watch(reading, self._empty_event_pipe)
        return writing

    def _close_event_pipe(self) -> None:
        if self._event_pipe is not None:
            self.monitor.unwatch(self._event_pipe)
            os.close(self._event_pipe)
            self._event_pipe = None

    def _empty_event_pipe(self) -> None:
        if self._event_pipe is None:
            return
        with suppress(BlockingIOError):
            content = os.read(self._event_pipe, 65536)
            if not content:  # the coordinator has exited
                self._close_event_pipe()

    def _write_job_input(self) -> None:
        """Tell the coordinator the job and the fate of its workers, as the operator would."""
        self._generation += 1
        job = self._plan.job
        gone_cause = None
        if cause := self._gone_cause:
            gone_cause = {"reason": str(cause.reason), "message": cause.message}
        job_input = {
            "apiVersion": job.api_version,
            "kind": job.kind,
            "name": job.metadata.name,
            "generation": self._generation,
            "spec": job.spec.model_dump(mode="json", by_alias=True, exclude_none=True),
            "gone": ",".join(map(str, self._gone)),
            "gone_cause": gone_cause,
            "code": self._code,
        }
        if self._plan.start_model is not None:
            job_input["start_model"] = self._plan.start_model.model_dump()
        with self._reporting_write_errors():
            write_json(self._plan.directory.path / JOB_INPUT, job_input)

    def _note(self, notice: Notice) -> None:
        notice = notice.model_copy(update={"time": current_time()})
        self._view.event(notice)

    # -- the end -----------------------------------------------------------------------------------

    def conclude(self) -> RunSummary:
        """Complete the run directory, and return the summary."""
        self._take_events()
        path = self._plan.directory.path
        end = self._supervisor.end
        # If the supervisor had to end the run, an end in the log has not reached the bucket.
        if self._in_bucket and end is not None:
            with self._reporting_write_errors():
                reopen_run(path)

        # Record the supervisor's end, unless the coordinator has logged one.
        state = RunState.of(read_events(path / EVENTS))
        if end is not None and state.finished is None:
            if end.reason is EndReason.INTERRUPTED:
                self._note(RunInterrupted(run_dir=str(path)))
            else:
                finished = end_event(end, state.last)
                state.feed(finished)
                self._view.event(finished)
                with self._reporting_write_errors():
                    self._tail.append_after(finished.to_line())

        # Usually the coordinator has already done both. Repeating them changes nothing.
        for complete in (rebuild_tables, publish_newest_version):
            with self._reporting_write_errors():
                complete(path)
        for kill in self._faults.unfired:
            self._note(FaultNotInjected(kill=kill.process, round=kill.round))
        # Only the events know of the restarts of remote workers.
        is_remote = self._plan.has_remote_workers
        summary = summarize_state(
            state,
            run_dir=path,
            job=self._plan.job.metadata.name,
            end=end,
            worker_restarts=None if is_remote else self._supervisor.worker_restarts,
            coordinator_restarts=self._supervisor.coordinator_restarts,
        )
        with self._reporting_write_errors():
            publish_best_version(path, summary)
        with self._reporting_write_errors():
            write_json(path / SUMMARY, summary.to_json())
        return summary

    @contextmanager
    def _reporting_write_errors(self) -> Iterator[None]:
        """Report a failed write and continue, so that a full disk does not hide the result."""
        try:
            yield
        except OSError as error:
            self._note(RunDirectoryIncomplete(error=str(error)))

    def close(self) -> None:
        """Kill remaining processes, in case of an exception, and release all resources."""
        self._close_event_pipe()
        self.monitor.close()
