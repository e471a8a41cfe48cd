"""Run a hub's approved jobs one after another, each with a coordinator process on loopback.

`HubRunner.step` compares the directory, the sites' reports and the processes, and acts on the
difference. Whatever must survive a crash is on disk, so starting is the same as recovering.
"""

from __future__ import annotations

import math
import os
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.sync import write_atomically
from fedcore._util.installation import is_analysis
from fedcore._util.process.log import log_event, log_failure, log_repeated
from fedcore._util.process.ports import LOOPBACK
from fedcore._util.text import first_names, one_line
from fedcore.coordinator.main import EXIT_FAILED, EXIT_TERMINATED, EXIT_USAGE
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
from fedcore.spec.needed_sites import OTHER_SITES_SECONDS, describe_refusals
from fedcore.supervision.fault_injection import COORDINATOR
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.restart_backoff import Cause, GaveUp, Record, RestartPolicy, after_end
from fedcore.supervision.supervisor import RUN_DIRECTORY_LOCKED
from fedcore_studies.federation.final_model import FinalModel
from fedcore_studies.federation.hub.directory import HubDirectory, HubSite, ServerState
from fedcore_studies.federation.hub.jobs import HubJobStatus, list_jobs
from fedcore_studies.federation.hub.readiness import Readiness
from fedcore_studies.federation.hub.studies import list_studies
from fedcore_studies.federation.offering import (
    LongPolls,
    OfferQuota,
    make_offer,
    make_study_request,
)
from fedcore_studies.federation.offers import DELIVERING, MAX_JOBS, MAX_RESULTS_BYTES, Offer
from fedcore_studies.federation.standing import SiteAnswer, Standing

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from fedcore._util.files.fingerprint import Fingerprint
    from fedcore.protocol.progress_response import Progress
    from fedcore.runs.state import RunState
    from fedcore.spec import FederatedJob, Site, Spec
    from fedcore.supervision.supervisor import Exited
    from fedcore_studies.federation.hub.jobs import HubJob, HubJobRequest
    from fedcore_studies.federation.hub.studies import HubStudy, HubStudyRequest, HubStudyStatus
    from fedcore_studies.federation.offers import SiteReport, StudyRequest

AWAY_SECONDS = 30.0
"""A site counts as not connected after six missed polls."""
BLOCKED_SECONDS = 60.0
"""How long a job keeps its turn while the sites that it needs are not ready. This outlasts the
restart of a site."""
STALLED_SECONDS = 600.0
"""Likewise if they are ready, but their workers are missing. It doubles each time, because they may
be loading a large dataset."""
_MAX_DOUBLINGS = 8
_NOTES_SECONDS = 7 * 86_400.0
"""How long a failed job stays on offer, so that stewards can release their errors."""
_RETRY_SECONDS = 5.0
_KILL_SECONDS = 20.0
_STARTING_SECONDS = 0.02
"""How often to check whether a new coordinator is listening."""
_RUNNING_SECONDS = 0.5
_IDLE_SECONDS = 5.0
_STOPPED = End(Phase.FAILED, EndReason.INTERRUPTED, "the organizer has stopped the job")


@dataclass(slots=True)
class CoordinatorProcess:
    """The coordinator of a job. Times are monotonic seconds."""

    events: EventTail
    job_input: dict[str, Any]
    started_at: float
    ready_at: float
    """When enough sites were last ready."""
    working_at: float
    """When enough workers were last connected."""
    listening: Listening | None = None
    stop_requested_at: float | None = None

    @property
    def is_stopping(self) -> bool:
        """Whether the hub has asked it to exit."""
        return self.stop_requested_at is not None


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
    """The status as it is on disk."""
    done_since: dict[str, float] = field(default_factory=dict)
    """When each site first reported ``done`` although the job has not ended."""
    refused_since: float | None = None
    """Since when final refusals have kept it from running, in monotonic seconds."""
    process: CoordinatorProcess | None = None
    conclusion: Future[RunState] | None = None
    """The writing of its final files."""
    drawing: Future[None] | None = None
    """The writing of its report."""
    final_model: FinalModel | None = None
    restart_record: Record = field(default_factory=Record)
    failure: End | None = None
    """Why the hub gives up on it."""
    not_before: float = -math.inf
    """The end of its backoff after a crash or an error, in monotonic seconds."""

    @property
    def sites(self) -> dict[str, Site]:
        """Its sites by name."""
        return {site.name: site for site in self.parsed.spec.workers.sites}

    @property
    def listening(self) -> Listening | None:
        """The addresses of its coordinator, once that has any."""
        return None if self.process is None else self.process.listening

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
    def queued_at(self) -> float:
        """When a waiting job last entered the queue, in seconds since 1970."""
        return self.status.since or self.request.submitted

    @property
    def is_resumed(self) -> bool:
        """Whether its status is from before the organizer resumed it."""
        return self.request.continuations > self.status.continuations


@dataclass(slots=True)
class ServedStudy:
    """A study's request, and the sites' answers to it."""

    folder: HubStudy
    request: HubStudyRequest
    status: HubStudyStatus
    is_status_written: bool = True


class HubRunner:
    """The jobs and studies of a running hub.

    Parameters
    ----------
    directory : HubDirectory
    clock : callable
        Returns monotonic seconds.
    """

    def __init__(
        self, directory: HubDirectory, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.directory = HubDirectory(directory.path.absolute())
        self._clock = clock
        self.federation = directory.read()
        self.jobs: dict[str, ServedJob] = {}
        """By their ID, which is the name of their folder."""
        self._studies: dict[str, ServedStudy] = {}
        self.page = ""
        self.polls = LongPolls()
        self.wake: Callable[[], object] = lambda: None
        """Asks for a `step`. Any thread may call it."""
        self.on_sites_changed: Callable[[], object] = lambda: None
        self._versions: dict[str, str] = {}
        self._data: dict[str, dict[str, str]] = {}
        self._seen: dict[Path, Fingerprint] = {}
        self._heard: dict[str, float] = {}
        self._published = ServerState()
        self._problems: dict[str, str] = {}
        self.monitor = ProcessMonitor()
        # One thread, because matplotlib is not thread-safe.
        self._writer = ThreadPoolExecutor(1, "results")

    @property
    def state(self) -> ServerState:
        """The address of the hub's page, and the sites that are connected."""
        since = self._clock() - AWAY_SECONDS
        connected = tuple(
            name for name in self.federation.keys if self._heard.get(name, since) > since
        )
        return ServerState(
            page=self.page,
            connected=connected,
            versions=dict(self._versions),
            data=dict(self._data),
        )

    @property
    def pause_seconds(self) -> float:
        """How long the next `step` can wait if nothing happens."""
        jobs = self.jobs.values()
        if any(job.process and not job.listening for job in jobs):
            return _STARTING_SECONDS
        if any(job.status.phase == "Running" or job.is_resumed for job in jobs):
            return _RUNNING_SECONDS
        return _IDLE_SECONDS

    # -- sites -------------------------------------------------------------------------------------

    def is_revoked(self, public_key: str) -> bool:
        """Return whether a key belongs to none of the sites that have joined."""
        return public_key not in self.federation.keys.values()

    def take_report(self, site: str, report: SiteReport) -> None:
        """Take the report of an authenticated site."""
        self._heard[site] = self._clock()
        self._versions[site] = one_line(report.version)
        self._data[site] = report.studies
        if self.state != self._published:
            self.wake()
        for job in self.jobs.values():
            if job.request.uid in report.states and site in job.sites:
                self._take_answer(job, site, report)
        for study in self._studies.values():
            if study.request.uid in report.states and site in study.request.terms.all_sites:
                self._take_study_answer(study, site, SiteAnswer.of(report, study.request.uid))

    def offers(self, site: str) -> list[Offer | StudyRequest]:
        """Return the offers for a site."""
        jobs = [job for job in self.jobs.values() if self._is_offered(job, site)]
        # If not all fit, leave out those first that the site is done with.
        jobs.sort(key=lambda job: job.status.is_done(site))
        quota = OfferQuota(MAX_JOBS)
        for job in jobs:
            with self._surviving(f"offer of {job.folder.id}"):
                quota.add(self._offer(job, site))
            if quota.is_exceeded:
                break

        keys = {name: member.key for name, member in self.federation.sites.items() if member.key}
        for name, study in self._studies.items():
            request = study.request
            if site in request.terms.all_sites and time.time() < request.terms.ends_at:
                with self._surviving(f"study {name}"):
                    quota.add(make_study_request(request.study, site, keys, uid=request.uid))
        if quota.is_exceeded:
            limit = f"a site gets at most {MAX_JOBS} offers, of {MAX_RESULTS_BYTES // 2**20} MiB"
            log_repeated("offers_waiting", site, problem=f"{limit} in all")
        return quota.offers

    def _is_offered(self, job: ServedJob, site: str) -> bool:
        status = job.status
        if site not in job.sites:
            return False
        if not status.has_ended or not status.is_done(site):
            return True
        # After a failure, the site's steward may still want to send a note.
        is_recent = time.time() < status.since + _NOTES_SECONDS
        return status.phase == "Failed" and site in status.participants and is_recent

    def _take_study_answer(self, study: ServedStudy, site: str, answer: SiteAnswer) -> None:
        if answer != study.status.answers.get(site):
            study.status.answers[site] = answer
            study.is_status_written = False
            reason = answer.reason or None
            log_event("site", name=site, study=study.folder.name, state=answer.state, why=reason)
            self.wake()

    def _is_outdated(self, job: ServedJob, site: str, report: SiteReport) -> bool:
        """Return whether a site has answered before it learned that the job was resumed."""
        uid = job.request.uid
        status = job.status
        if status.has_ended or not status.continuations:
            return False
        if report.states[uid] == "refused":
            return report.restarts.get(uid, 0) < status.restarts
        # A site that stays done knows more than the hub, which may have been restored.
        if report.states[uid] == "done":
            done_since = job.done_since.setdefault(site, self._clock())
            return self._clock() < done_since + AWAY_SECONDS
        return False

    def _take_answer(self, job: ServedJob, site: str, report: SiteReport) -> None:
        status = job.status
        if self._is_outdated(job, site, report):
            status.answers.pop(site, None)
            return
        answer = SiteAnswer.of(report, job.request.uid)
        state = answer.state

        # After the end, a note and a final refusal stay even if the site no longer repeats them.
        before = status.answers.get(site)
        if status.has_ended and before is not None:
            kept = before if before.is_final else answer
            answer = kept.model_copy(update={"state": state, "note": answer.note or before.note})
        if answer != before:
            status.answers[site] = answer
            # Without the note, because others may be able to read a service's log.
            log_event("site", name=site, job=job.folder.id, state=state, why=answer.reason or None)
            self.wake()

        # The site has received the final model, or does not want it.
        if site in status.undelivered and state in {"done", "declined"}:
            status.undelivered.remove(site)
            if state == "done":
                self._writer.submit(job.folder.record_delivery, job.parsed.name, job.sites[site])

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
            job.challenger, token, self._spec(job), job.sites[site], index=index, part=part
        )

    def _offer(self, job: ServedJob, site: str) -> Offer:
        request = job.request
        status = job.status
        return make_offer(
            self._spec(job),
            site,
            answered=job.sites.keys() - self._readiness(job).pending,
            has_ended=status.has_ended,
            uid=request.uid,
            name=job.parsed.name,
            path=f"/jobs/{job.folder.id}",
            coordinator_key=job.challenger.public,
            project=request.project,
            submitted=request.submitted,
            phase=DELIVERING if site in status.undelivered else status.phase,
            stopped=request.stopped and status.phase == "Failed",
            restarts=status.restarts,
        )

    def _spec(self, job: ServedJob, skipped: Collection[str] = ()) -> Spec:
        """Return a job's spec with the sites' current keys."""
        spec = job.parsed.spec
        sites = []
        for site in spec.workers.sites:
            member = self.federation.sites.get(site.name, HubSite())
            suspended = member.state != "joined" or site.name in skipped
            sites.append(site.model_copy(update={"public_key": member.key, "suspended": suspended}))
        workers = spec.workers.model_copy(update={"sites": tuple(sites)})
        return spec.model_copy(update={"workers": workers})

    def _readiness(self, job: ServedJob) -> Readiness:
        return Readiness.of(job.parsed.spec, job.status, self.federation.keys, self.state.connected)

    # -- the loop ----------------------------------------------------------------------------------

    def step(self) -> None:
        """Act on whatever has changed.

        A problem with one job is logged, and does not affect the others.
        """
        self._read_directory()
        for name, exited in self.monitor.wait(0).exits:
            # A coordinator replaces the process of its strategy by itself.
            if name in self.jobs and exited.name == COORDINATOR:
                with self._surviving(name):
                    self._take_exit(self.jobs[name], exited)
        self._schedule()
        for name, job in self.jobs.items():
            if job.process is not None or self._clock() >= job.not_before:
                with self._surviving(name):
                    self._advance(job)
            with self._surviving(name):
                self._publish_status(job)
        for name, study in self._studies.items():
            if not study.is_status_written:
                with self._surviving(f"study {name}"):
                    study.folder.write_status(study.status)
                    study.is_status_written = True
        self._publish_state()
        self.polls.notify()

    def _publish_status(self, job: ServedJob) -> None:
        if job.status != job.written:
            job.folder.write_status(job.status)
            job.written = job.status.model_copy(deep=True)
            self.wake()  # the next step may follow from this one

    def _publish_state(self) -> None:
        state = self.state
        if state != self._published:
            with self._surviving(self.directory.server_state.name):
                write_atomically(
                    self.directory.server_state, state.model_dump_json(), durable=False
                )
                log_event("sites_connected", names=",".join(state.connected) or "none")
                self._published = state

    def take_progress(self, job: ServedJob, progress: Progress) -> None:
        """Note whether a job's coordinator has the workers that it needs."""
        present = [
            site.name
            for site in job.parsed.spec.workers.sites
            if not site.slots.isdisjoint(progress.sites)
        ]
        has_workers = progress.quorum_met and self._readiness(job).are_enough(present)
        if job.process is not None and has_workers:
            job.process.working_at = self._clock()

    def close(self) -> None:
        """Stop the coordinators. Their jobs continue when the hub is started again."""
        running = {
            name for name in self.jobs if self.monitor.send(COORDINATOR, signal.SIGTERM, name)
        }
        deadline = time.monotonic() + _KILL_SECONDS
        while running and time.monotonic() < deadline:
            running -= {
                name for name, exited in self.monitor.wait(0.05).exits if exited.name == COORDINATOR
            }
        self.monitor.close()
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
            current = fingerprint(record)
            if current != self._seen.get(record):
                self.federation = self.directory.read()
                self._seen[record] = current
                self.on_sites_changed()
        with self._surviving(self.directory.jobs.name):
            folders = list_jobs(self.directory.jobs)
            for name in self.jobs.keys() - {folder.id for folder in folders}:
                self.monitor.send(COORDINATOR, signal.SIGKILL, name)
                del self.jobs[name]
            for folder in folders:
                with self._surviving(folder.id):
                    current = fingerprint(folder.request_file)
                    if current != self._seen.get(folder.path) or folder.id not in self.jobs:
                        self._read_job(folder)
                        self._seen[folder.path] = current
        with self._surviving(self.directory.studies.name):
            self._read_studies()

    def _read_studies(self) -> None:
        studies = {}
        for folder in list_studies(self.directory):
            with self._surviving(f"study {folder.name}"):
                study = self._studies.get(folder.name)
                current = fingerprint(folder.request_file)
                if study is None or current != self._seen.get(folder.path):
                    request = folder.read_request()
                    study = ServedStudy(folder, request, folder.read_status(request.uid))
                    self._seen[folder.path] = current
                studies[folder.name] = study
        self._studies = studies

    def _read_job(self, folder: HubJob) -> None:
        """Load a new job, or take the changed request of a known one and end its backoff."""
        request = folder.read_request()
        parsed = request.parse()
        if folder.id in self.jobs:
            job = self.jobs[folder.id]
            job.request = request
            job.parsed = parsed
            job.not_before = -math.inf
            return
        status = folder.read_status()
        challenger = Challenger(read_or_create_key(self._key_file(request)))
        is_over = status.has_ended or read_end(folder.path) is not None
        written = status.model_copy(deep=True)
        self.jobs[folder.id] = ServedJob(
            folder, request, parsed, status, challenger, is_over, written
        )
        if not status.has_ended:
            log_event("job_queued", job=folder.id)

    def _key_file(self, request: HubJobRequest) -> Path:
        return self.directory.keys / f"{request.uid}.key"

    def _schedule(self) -> None:
        """Give the turn to the oldest job that can run, unless a running job is making progress."""
        jobs = [job for job in self.jobs.values() if job.is_open]
        running = [job for job in jobs if job.status.phase == "Running"]
        ready = [job for job in jobs if job.status.phase == "Queued" and self._can_run(job)]

        # A running job keeps its turn, unless it is stuck while another could run.
        for job in running:
            if job.process is not None and self._readiness(job).can_continue:
                job.process.ready_at = self._clock()
            if not ready or not self._is_stuck(job):
                return
            self._set_aside(job)

        # The next job waits until the previous coordinator has exited.
        is_busy = any(job.process for job in self.jobs.values() if not job.status.has_ended)
        if ready and not is_busy:
            first = min(ready, key=lambda job: job.queued_at)
            first.status.phase = "Running"
            log_event("job_started", job=first.folder.id)

    def _set_aside(self, job: ServedJob) -> None:
        """Move a running job to the end of the queue."""
        job.status.phase = "Queued"
        job.status.since = time.time()
        job.status.yields += 1
        log_event(
            "job_set_aside",
            at="warning",
            job=job.folder.id,
            message="it is stuck, and will continue from its last round",
        )

    def _can_run(self, job: ServedJob) -> bool:
        return self._clock() >= job.not_before and self._readiness(job).can_run(job.status)

    def _is_stuck(self, job: ServedJob) -> bool:
        process = job.process
        if process is None:  # it is stuck if it waits for a restart
            return self._clock() < job.not_before
        blocked_at = max(process.ready_at, process.working_at) + BLOCKED_SECONDS
        doublings = min(job.status.yields, _MAX_DOUBLINGS)
        stalled_at = process.working_at + STALLED_SECONDS * 2.0**doublings
        return self._clock() > min(blocked_at, stalled_at)

    def _advance(self, job: ServedJob) -> None:
        """Take a job's next step: start, supervise, conclude, end, and draw the report."""
        if job.is_open:
            job.failure = self._find_lost_end(job) or self._find_refusal(job)
        if job.process is not None:
            self._supervise(job, job.process)
        elif job.conclusion is not None:
            conclusion = job.conclusion
            if conclusion.done():
                job.conclusion = None
                self._end(job, conclusion.result())
        elif job.is_resumed:
            self._reopen(job)
        elif job.status.has_ended:
            # The report comes last, so that nobody waits for its plots.
            job.drawing = job.drawing or self._writer.submit(job.folder.draw_report)
        elif not job.is_open:
            self._conclude(job)
        elif self._needs_coordinator(job):
            self._start(job)

    def _find_lost_end(self, job: ServedJob) -> End | None:
        """Return a failure if the job would wait for ever for sites that have finished it."""
        readiness = self._readiness(job)
        finished = readiness.having(Standing.FINISHED)
        if not (finished and readiness.obstacle):
            return None
        message = (
            f"the job has already ended at {first_names(finished, 8)}, so this hub was probably "
            "restored from an older backup; ask a site for its copy of the results, or run a "
            "new job"
        )
        return End(Phase.FAILED, EndReason.INTERRUPTED, message)

    def _find_refusal(self, job: ServedJob) -> End | None:
        """Return a failure if the job needs sites whose refusals will not change."""
        refusals = job.status.final_refusals
        if not refusals or self._readiness(job).can_do_without(refusals):
            job.refused_since = None
            return None

        # Wait for the other sites, or the organizer would spend a job on finding each refusal.
        if job.refused_since is None:
            job.refused_since = self._clock()
        pending = self._readiness(job).pending
        if pending and self._clock() < job.refused_since + OTHER_SITES_SECONDS:
            return None

        message = describe_refusals(refusals)
        if pending:
            message += f". The job was still waiting for {first_names(pending, 8)}"
        return End(Phase.FAILED, EndReason.SITE_REFUSED, message)

    def _reopen(self, job: ServedJob) -> None:
        """Queue a resumed job again, once its earlier report is written."""
        if job.drawing is not None and not job.drawing.done():
            return
        continuations = job.request.continuations
        # Before a crash, the hub may already have reopened the run.
        if continuations > count_continuations(job.folder.path):
            job.folder.reopen(continuations)
        job.is_over = read_end(job.folder.path) is not None
        job.failure = None
        job.restart_record = Record()
        job.final_model = None
        job.drawing = None
        job.done_since.clear()
        job.refused_since = None
        job.status = HubJobStatus(
            continuations=continuations, lost_ends=job.status.lost_ends, since=time.time()
        )

    def _conclude(self, job: ServedJob) -> None:
        """Start writing a job's final files in the background."""
        end = _STOPPED if job.request.stopped else job.failure
        notes = {site: answer.note for site, answer in job.status.answers.items() if answer.note}
        job.conclusion = self._writer.submit(job.folder.conclude, job.parsed.name, end, notes)
        job.conclusion.add_done_callback(lambda _: self.wake())

    def _end(self, job: ServedJob, run: RunState) -> None:
        """Record the outcome of a concluded job, and which sites get its results."""
        assert run.finished is not None
        status = job.status
        present = {
            name
            for name, site in job.sites.items()
            if any(worker_name(index) in run.attempts for index in site.slots)
        }
        # A site that was only away is owed the model, unlike one that has kept out of the job.
        stayed_out = set(self._readiness(job).out) - present
        status.undelivered = sorted(find_undelivered(job.folder.path) - stayed_out)
        status.participants = sorted({*present, *status.undelivered})
        status.phase = "Succeeded" if run.finished.phase is Phase.SUCCEEDED else "Failed"
        status.since = time.time()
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
        spec = self._spec(job, self._readiness(job).skipped)
        project = job.request.project
        return {
            "name": job.parsed.name,
            "uid": job.request.uid,
            "spec": spec.model_dump(mode="json", by_alias=True, exclude_none=True),
            "code": project and f"project={project.sha256[:12]}",
        }

    def _start(self, job: ServedJob) -> None:
        """Start a job's coordinator, and for a built-in analysis, the process of its strategy."""
        path = job.folder.path
        job_input = self._job_input(job)
        now = self._clock()
        write_json(path / JOB_INPUT, job_input)
        (path / LOGS).mkdir(exist_ok=True)
        options = {
            "job": path / JOB_INPUT,
            "run-dir": path,
            "token-key": self._key_file(job.request),
            "host": LOOPBACK,
            "port": 0,
            "metrics-port": 0,
            # The hub delivers the results and the model, so the coordinator need not wait.
            "results-seconds": 0,
            "delivery-seconds": 0,
        }
        process = CoordinatorProcess(
            EventTail(path), job_input, started_at=now, ready_at=now, working_at=now
        )
        variables = {"FEDCORE_JOB_DIR": str(job.folder.project)}
        log = path / LOGS / f"{COORDINATOR}.log"
        strategy = job.parsed.spec.strategy
        descriptors = {}
        with ExitStack() as stack:
            # The coordinator starts any other strategy itself, in a new interpreter.
            if strategy is not None and is_analysis(strategy.entrypoint):
                socket = self.monitor.start_strategy(
                    f"strategy-{now}", strategy.entrypoint, variables, log, job.folder.id
                )
                stack.callback(os.close, socket)
                descriptors["FEDCORE_STRATEGY_FD"] = socket
            self.monitor.start(
                COORDINATOR,
                [COORDINATOR, *(f"--{name}={value}" for name, value in options.items())],
                variables,
                log=log,
                termination=path / f".{COORDINATOR}.end",
                descriptors=descriptors,
                job=job.folder.id,
            )
        job.process = process

    def _supervise(self, job: ServedJob, process: CoordinatorProcess) -> None:
        """Stop a coordinator that is not needed, or keep it up to date."""
        now = self._clock()
        if process.stop_requested_at is not None:
            if now > process.stop_requested_at + _KILL_SECONDS:
                self.monitor.send(COORDINATOR, signal.SIGKILL, job.folder.id)
        elif not self._needs_coordinator(job):
            process.stop_requested_at = now
            self.monitor.send(COORDINATOR, signal.SIGTERM, job.folder.id)

        for event in process.events.read():
            if isinstance(event, Listening):
                process.listening = event

        # The coordinator watches this file, for example for revoked keys.
        job_input = self._job_input(job)
        if not process.is_stopping and job_input != process.job_input:
            write_json(job.folder.path / JOB_INPUT, job_input)
            process.job_input = job_input

    def _take_exit(self, job: ServedJob, exited: Exited) -> None:
        """Record that a job's coordinator has exited."""
        process = job.process
        job.process = None
        job.is_over = read_end(job.folder.path) is not None
        if process is None:  # the job's folder was removed and put back meanwhile
            return
        if job.is_over or process.is_stopping:
            return
        log_event(
            "coordinator_exited",
            at="warning",
            job=job.folder.id,
            exit_code=exited.exit_code,
            message=exited.message or None,
        )
        self._restart_or_fail(job, exited, process.started_at)

    def _restart_or_fail(self, job: ServedJob, exited: Exited, started_at: float) -> None:
        """Decide when to replace a coordinator that has exited unexpectedly, if at all."""
        spec = job.parsed.spec
        policy = RestartPolicy(
            spec.coordinator.max_restarts, spec.failure_policy.restart_backoff_seconds
        )
        cause = _classify_exit(exited)
        outcome = after_end(job.restart_record, cause, started_at, self._clock(), policy)
        if isinstance(outcome, GaveUp):
            message = exited.message or f"exit code {exited.exit_code}"
            job.failure = End(Phase.FAILED, EndReason.COORDINATOR_FAILED, message)
            return
        job.restart_record = outcome
        job.not_before = outcome.not_before

        # A coordinator that fails may have dismissed its workers without recording an end, as on a
        # full disk. The hub cannot tell, so it counts every failure. The count goes into the
        # offers, and makes the sites start their workers again.
        if exited.exit_code == EXIT_FAILED:
            job.status.lost_ends += 1


def _classify_exit(exited: Exited) -> Cause:
    """Return why a coordinator has exited before the end of its job."""
    # The coordinator of a killed hub still has the run, and is about to exit.
    if exited.reason == RUN_DIRECTORY_LOCKED:
        return Cause.DISRUPTED
    if exited.exit_code == EXIT_TERMINATED:
        return Cause.DISRUPTED
    if exited.exit_code == EXIT_USAGE:
        return Cause.FATAL
    return Cause.FAILED
