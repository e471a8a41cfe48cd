"""Run a hub's approved jobs one after another, each with a coordinator process on loopback.

`HubRunner.step` compares the directory, the sites' reports and the processes, and acts on the
difference. Whatever must survive a crash is on disk, so starting is the same as recovering.
"""

from __future__ import annotations

import math
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.ports import LOOPBACK
from fedcore._util.text import one_line
from fedcore.coordinator.main import EXIT_TERMINATED, EXIT_USAGE
from fedcore.federation.code_reports import CodeReports
from fedcore.federation.final_model import FinalModel
from fedcore.federation.hub.directory import HubDirectory, HubSite, ServerState
from fedcore.federation.hub.jobs import HubJobStatus, SiteAnswer, list_jobs
from fedcore.federation.hub.readiness import Readiness
from fedcore.federation.offers import DELIVERING, MAX_JOBS, Offer
from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.auth.tokens import read_or_create_key
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.events import Listening
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import JOB_INPUT, LOGS, worker_name
from fedcore.runs.directory import write_json
from fedcore.runs.event_reader import count_continuations, find_undelivered, read_end
from fedcore.runs.event_tail import EventTail
from fedcore.runs.locks import RunDirectoryLockedError
from fedcore.runs.summary import End
from fedcore.supervision.fault_injection import COORDINATOR
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.restart_backoff import RestartPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from fedcore._util.files.fingerprint import Fingerprint
    from fedcore.federation.hub.jobs import HubJob, HubJobRequest
    from fedcore.federation.offers import SiteReport
    from fedcore.protocol.progress_response import Progress
    from fedcore.runs.state import RunState
    from fedcore.spec import FederatedJob, Site, Spec
    from fedcore.supervision.supervisor import Exited

AWAY_SECONDS = 30.0
"""A site counts as not connected after six missed polls."""
BLOCKED_SECONDS = 60.0
"""How long a job keeps its turn while the sites that it needs are not ready. This outlasts the
restart of a site."""
STALLED_SECONDS = 600.0
"""Likewise if they are ready, but their workers are missing. It doubles each time, because they may
be loading a large dataset."""
_NOTES_SECONDS = 7 * 86_400.0
"""How long a failed job stays on offer, so that stewards can release their errors."""
_RETRY_SECONDS = 5.0
_KILL_SECONDS = 20.0
_STOPPED = End(Phase.FAILED, EndReason.INTERRUPTED, "the organizer has stopped the job")


@dataclass(slots=True)
class CoordinatorProcess:
    """The coordinator of a job. Times are monotonic seconds."""

    events: EventTail
    job_input: dict[str, Any]
    ready_at: float
    """When enough sites were last ready."""
    working_at: float
    """When enough workers were last connected."""
    listening: Listening | None = None
    kill_at: float = math.inf
    """Finite once it has been asked to exit."""


@dataclass(slots=True)
class ServedJob:
    """A job's files, and what does not have to survive a restart."""

    folder: HubJob
    request: HubJobRequest
    parsed: FederatedJob
    status: HubJobStatus
    challenger: Challenger
    is_over: bool
    """Whether its event log has an end."""
    written: HubJobStatus | None = None
    code: CodeReports = field(default_factory=CodeReports)
    process: CoordinatorProcess | None = None
    conclusion: Future[RunState] | None = None
    final_model: FinalModel | None = None
    crashes: int = 0
    failure: End | None = None
    not_before: float = -math.inf

    @property
    def is_open(self) -> bool:
        """Whether it still has to train."""
        return not (
            self.status.has_ended
            or self.is_over
            or self.request.stopped
            or self.failure
            or self.conclusion
            or self.is_resumed
        )

    @property
    def is_resumed(self) -> bool:
        """Whether its status is from before the organizer resumed it."""
        return self.request.continuations > self.status.continuations


class HubRunner:
    """The jobs of a running hub.

    Parameters
    ----------
    directory : HubDirectory
    clock : callable
        Returns monotonic seconds.
    """

    def __init__(
        self, directory: HubDirectory, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.directory, self._clock = HubDirectory(directory.path.absolute()), clock
        self.federation = directory.read()
        self.jobs: dict[str, ServedJob] = {}
        """By their ID, which is the name of their folder."""
        self.page = ""
        self._seen: dict[Path, Fingerprint] = {}
        self._heard: dict[str, float] = {}
        self._published = ServerState()
        self._problems: dict[str, str] = {}
        self._monitor = ProcessMonitor()
        # One thread, because matplotlib is not thread-safe.
        self._writer = ThreadPoolExecutor(1, "results")

    @property
    def state(self) -> ServerState:
        """The address of the live page, and the sites that are connected."""
        since = self._clock() - AWAY_SECONDS
        return ServerState(
            page=self.page,
            connected=tuple(
                name for name in self.federation.keys if self._heard.get(name, since) > since
            ),
        )

    # -- sites -------------------------------------------------------------------------------------

    def answer(self, site: str, report: SiteReport) -> list[Offer]:
        """Take the report of an authenticated site, and return its offers."""
        self._heard[site] = self._clock()
        offers = []
        for job in self.jobs.values():
            if any(one.name == site for one in job.parsed.spec.workers.sites):
                self._take_report(job, site, report)
                status = job.status
                is_done = (
                    status.has_ended
                    and site in status.answers
                    and status.answers[site].state == "done"
                )
                if not is_done or (
                    status.phase == "Failed"
                    and site in status.participants
                    and time.time() < status.since + _NOTES_SECONDS
                ):
                    offers.append(self._offer(job, site, report))
        return offers[:MAX_JOBS]

    def _take_report(self, job: ServedJob, site: str, report: SiteReport) -> None:
        uid, status = job.request.uid, job.status
        if (state := report.states.get(uid)) is None:
            return
        # It does not know yet that the job was resumed.
        state = "waiting" if state == "done" and not status.has_ended else state
        before, note = status.answers.get(site), one_line(report.notes.get(uid, ""))
        if status.has_ended and before is not None:
            note = note or before.note
        answer = status.answers[site] = SiteAnswer(
            state=state, reason=one_line(report.refused.get(uid, "")), note=note
        )
        if answer != before:
            log_event(
                "site",
                name=site,
                job=job.folder.id,
                state=state,
                why=answer.reason or None,
                note=note or None,
            )
        if site in status.undelivered and state in {"done", "declined"}:
            status.undelivered.remove(site)
            if state == "done":
                self._writer.submit(
                    job.folder.record_delivery, job.parsed.name, self._find_site(job, site)
                )

    def sign_model(
        self, job: ServedJob, site: str, token: str, index: int, part: int
    ) -> dict[str, Any]:
        """Return a signed part of the final model to an authenticated site that is owed it.

        Raise `RpcFaultError` or OSError otherwise.
        """
        if site not in job.status.undelivered or job.is_resumed:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this site is not owed the final model")
        try:
            job.final_model = job.final_model or FinalModel(job.folder.path)
        except ValueError as error:
            raise OSError(str(error)) from None
        return job.final_model.sign_part(
            job.challenger,
            token,
            self._spec(job),
            self._find_site(job, site),
            index=index,
            part=part,
        )

    def _find_site(self, job: ServedJob, name: str) -> Site:
        return next(site for site in job.parsed.spec.workers.sites if site.name == name)

    def _offer(self, job: ServedJob, site: str, report: SiteReport) -> Offer:
        spec, request, status = self._spec(job), job.request, job.status
        return Offer.of(
            spec,
            next(one for one in spec.workers.sites if one.name == site),
            uid=request.uid,
            name=job.parsed.name,
            path=f"/jobs/{job.folder.id}",
            coordinator_key=job.challenger.public,
            project=request.project,
            code=None
            if request.project
            else job.code.answer(spec, site, report.code.get(request.uid, "")),
            submitted=request.submitted,
            pending=() if status.has_ended else tuple(self._readiness(job).pending),
            phase=DELIVERING if site in status.undelivered else status.phase,
            stopped=request.stopped and status.phase == "Failed",
            restarts=status.continuations,
        )

    def _spec(self, job: ServedJob, skipped: Collection[str] = ()) -> Spec:
        """Return a job's spec with the sites' current keys."""
        spec, sites = job.parsed.spec, []
        for site in spec.workers.sites:
            member = self.federation.sites.get(site.name, HubSite())
            sites.append(
                site.model_copy(
                    update={
                        "public_key": member.key,
                        "suspended": member.state != "joined" or site.name in skipped,
                    }
                )
            )
        return spec.model_copy(
            update={"workers": spec.workers.model_copy(update={"sites": tuple(sites)})}
        )

    def _readiness(self, job: ServedJob) -> Readiness:
        return Readiness.of(job.parsed.spec, job.status, self.federation.keys, self.state.connected)

    # -- the loop ----------------------------------------------------------------------------------

    def step(self) -> None:
        """Act on whatever has changed.

        A problem with one job is logged, and does not affect the others.
        """
        self._read_directory()
        for name, exited in self._monitor.wait(0).exits:
            if name in self.jobs:
                with self._surviving(name):
                    self._take_exit(self.jobs[name], exited)
        self._schedule()
        for name, job in self.jobs.items():
            if job.process is not None or self._clock() >= job.not_before:
                with self._surviving(name):
                    self._advance(job)
            if job.status != job.written:
                with self._surviving(name):
                    job.folder.write_status(job.status)
                    job.written = job.status.model_copy(deep=True)
        if (state := self.state) != self._published:
            with self._surviving(self.directory.server_state.name):
                write_atomically(self.directory.server_state, state.model_dump_json())
                log_event("sites_connected", names=",".join(state.connected) or "none")
                self._published = state

    def take_progress(self, job: ServedJob, progress: Progress) -> None:
        """Note whether a job's coordinator has the workers that it needs."""
        present = [
            site.name
            for site in job.parsed.spec.workers.sites
            if not site.slots.isdisjoint(progress.sites)
        ]
        if (
            job.process is not None
            and progress.quorum_met
            and self._readiness(job).are_enough(present)
        ):
            job.process.working_at = self._clock()

    def close(self) -> None:
        """Stop the coordinators. Their jobs continue when the hub is started again."""
        running = {
            name for name in self.jobs if self._monitor.send(COORDINATOR, signal.SIGTERM, name)
        }
        deadline = time.monotonic() + _KILL_SECONDS
        while running and time.monotonic() < deadline:
            running -= {name for name, _ in self._monitor.wait(0.05).exits}
        self._monitor.close()
        self._writer.shutdown(cancel_futures=True)

    @contextmanager
    def _surviving(self, subject: str) -> Iterator[None]:
        """Log an error once, and pause the job that it is about."""
        try:
            yield
        except RunDirectoryLockedError:  # the coordinator of a killed hub is about to exit
            pass
        except Exception as error:  # noqa: BLE001 - the hub outlasts its jobs
            if subject in self.jobs:
                self.jobs[subject].not_before = self._clock() + _RETRY_SECONDS
            if self._problems.get(subject) != str(error):
                self._problems[subject] = str(error)
                if isinstance(error, OSError | ValueError):
                    log_event("hub_problem", at="error", subject=subject, error=str(error))
                else:
                    log_failure("hub_problem", error, subject=subject)

    def _read_directory(self) -> None:
        record = self.directory.record
        with self._surviving(record.name):
            if (now := fingerprint(record)) != self._seen.get(record):
                self.federation, self._seen[record] = self.directory.read(), now
        with self._surviving(self.directory.jobs.name):
            folders = list_jobs(self.directory.jobs)
            for name in self.jobs.keys() - {folder.id for folder in folders}:
                self._monitor.send(COORDINATOR, signal.SIGKILL, name)
                del self.jobs[name]
            for folder in folders:
                with self._surviving(folder.id):
                    if (now := fingerprint(folder.request_file)) != self._seen.get(
                        folder.path
                    ) or folder.id not in self.jobs:
                        self._read_job(folder)
                        self._seen[folder.path] = now

    def _read_job(self, folder: HubJob) -> None:
        request = folder.read_request()
        if (job := self.jobs.get(folder.id)) is not None:
            job.request, job.parsed, job.not_before = request, request.parse(), -math.inf
            return
        status, challenger = (
            folder.read_status(),
            Challenger(read_or_create_key(self._key_file(request))),
        )
        written, is_over = (
            status.model_copy(deep=True),
            status.has_ended or read_end(folder.path) is not None,
        )
        self.jobs[folder.id] = ServedJob(
            folder, request, request.parse(), status, challenger, is_over, written
        )
        if not status.has_ended:
            log_event("job_queued", job=folder.id)

    def _key_file(self, request: HubJobRequest) -> Path:
        return self.directory.keys / f"{request.uid}.key"

    def _schedule(self) -> None:
        """Give the turn to the oldest job that can run, and take it from one that is stuck while
        another could run.
        """
        now, jobs = self._clock(), [job for job in self.jobs.values() if job.is_open]
        ready = [
            job
            for job in jobs
            if job.status.phase == "Queued" and now >= job.not_before and self._can_run(job)
        ]
        for job in [job for job in jobs if job.status.phase == "Running"]:
            if (process := job.process) is None:
                is_stuck = now < job.not_before
            else:
                process.ready_at = now if self._readiness(job).can_continue else process.ready_at
                patience = STALLED_SECONDS * 2 ** min(job.status.yields, 8)
                is_stuck = now > min(
                    max(process.ready_at, process.working_at) + BLOCKED_SECONDS,
                    process.working_at + patience,
                )
            if not (is_stuck and ready):
                return
            job.status.phase, job.status.since = "Queued", time.time()
            job.status.yields += 1
            log_event(
                "job_set_aside",
                at="warning",
                job=job.folder.id,
                message="it is stuck, and will continue from its last round",
            )
        if ready and not any(job.process for job in self.jobs.values() if not job.status.has_ended):
            first = min(ready, key=lambda job: job.status.since or job.request.submitted)
            first.status.phase = "Running"
            log_event("job_started", job=first.folder.id)

    def _can_run(self, job: ServedJob) -> bool:
        readiness = self._readiness(job)
        return readiness.can_continue if job.status.yields else readiness.can_start

    def _advance(self, job: ServedJob) -> None:
        if job.process is not None:
            self._supervise(job, job.process)
        elif job.conclusion is not None:
            if job.conclusion.done():
                conclusion, job.conclusion = job.conclusion, None
                self._end(job, conclusion.result())
        elif job.is_resumed:
            if job.request.continuations > count_continuations(job.folder.path):
                job.folder.reopen(job.request.continuations)
            job.is_over, job.failure, job.crashes = read_end(job.folder.path) is not None, None, 0
            job.final_model = None
            job.status = HubJobStatus(continuations=job.request.continuations, since=time.time())
        elif not job.is_open and not job.status.has_ended:
            job.conclusion = self._writer.submit(
                job.folder.conclude,
                job.parsed.name,
                _STOPPED if job.request.stopped else job.failure,
            )
        elif self._needs_coordinator(job):
            self._start(job)

    def _end(self, job: ServedJob, run: RunState) -> None:
        assert run.finished is not None
        status, sites = job.status, job.parsed.spec.workers.sites
        present = {
            site.name
            for site in sites
            if any(worker_name(index) in run.attempts for index in site.slots)
        }
        status.undelivered = sorted(
            find_undelivered(job.folder.path) - (set(self._readiness(job).out) - present)
        )
        status.participants = sorted({*present, *status.undelivered})
        status.phase, status.since = (
            "Succeeded" if run.finished.phase is Phase.SUCCEEDED else "Failed",
            time.time(),
        )
        log_event(
            "job_ended",
            job=job.folder.id,
            phase=status.phase,
            reason=run.finished.reason,
            folder=str(job.folder.path),
        )

    # -- coordinators ------------------------------------------------------------------------------

    def _needs_coordinator(self, job: ServedJob) -> bool:
        return job.is_open and job.status.phase == "Running"

    def _job_input(self, job: ServedJob) -> dict[str, Any]:
        """Return the content of `fedcore.coordinator.job_file`."""
        spec, project = self._spec(job, self._readiness(job).skipped), job.request.project
        return {
            "name": job.parsed.name,
            "uid": job.request.uid,
            "spec": spec.model_dump(mode="json", by_alias=True, exclude_none=True),
            "code": project and f"project={project.sha256[:12]}",
            "on_hub": True,
        }

    def _start(self, job: ServedJob) -> None:
        path, job_input, now = job.folder.path, self._job_input(job), self._clock()
        write_json(path / JOB_INPUT, job_input)
        (path / LOGS).mkdir(exist_ok=True)
        options = {
            "job": path / JOB_INPUT,
            "run-dir": path,
            "token-key": self._key_file(job.request),
            "host": LOOPBACK,
        }
        options |= {"port": 0, "metrics-port": 0, "results-seconds": 0, "delivery-seconds": 0}
        process = CoordinatorProcess(EventTail(path), job_input, now, now)
        self._monitor.start(
            COORDINATOR,
            [COORDINATOR, *(f"--{name}={value}" for name, value in options.items())],
            {"FEDCORE_JOB_DIR": str(job.folder.project)},
            log=path / LOGS / f"{COORDINATOR}.log",
            termination=path / f".{COORDINATOR}.end",
            job=job.folder.id,
        )
        job.process = process

    def _supervise(self, job: ServedJob, process: CoordinatorProcess) -> None:
        if process.kill_at == math.inf and not self._needs_coordinator(job):
            process.kill_at = self._clock() + _KILL_SECONDS
            self._monitor.send(COORDINATOR, signal.SIGTERM, job.folder.id)
        elif self._clock() > process.kill_at:
            self._monitor.send(COORDINATOR, signal.SIGKILL, job.folder.id)
        for event in process.events.read():
            if isinstance(event, Listening):
                process.listening = event
        if process.kill_at == math.inf and (job_input := self._job_input(job)) != process.job_input:
            write_json(job.folder.path / JOB_INPUT, job_input)
            process.job_input = job_input

    def _take_exit(self, job: ServedJob, exited: Exited) -> None:
        process = job.process
        job.process = None
        spec = job.parsed.spec
        job.is_over = read_end(job.folder.path) is not None
        was_stopped = (
            process is None or process.kill_at < math.inf or exited.exit_code == EXIT_TERMINATED
        )
        if was_stopped or exited.reason == "RunDirectoryLocked" or job.is_over:
            return
        policy = RestartPolicy(
            spec.coordinator.max_restarts, spec.failure_policy.restart_backoff_seconds
        )
        job.crashes += 1
        log_event(
            "coordinator_exited",
            at="warning",
            job=job.folder.id,
            exit_code=exited.exit_code,
            message=exited.message or None,
        )
        if exited.exit_code == EXIT_USAGE or job.crashes > policy.max_restarts:
            job.failure = End(
                Phase.FAILED,
                EndReason.COORDINATOR_FAILED,
                exited.message or f"exit code {exited.exit_code}",
            )
        else:
            job.not_before = self._clock() + policy.backoff(job.crashes)
