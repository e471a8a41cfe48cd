"""``fedcore site run``: put the jobs that include a site to its steward, and run a worker for each
slot in those that are approved.

The state directory has one folder per job (`fedcore.federation.site.job_folder`), the site's own
records (`fedcore.federation.site.records`), and the audit log, unless the policy puts that
elsewhere.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import sys
import time
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import append_durably
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.text import printable
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause, after_stop
from fedcore.federation.offers import (
    DELIVERING,
    MAX_JOBS,
    MAX_NOTE_CHARS,
    MAX_REASON_CHARS,
    QUEUED,
    SiteReport,
)
from fedcore.federation.site.decision import (
    NO_HUB_CODE,
    SiteDecision,
    admit,
    decide,
    describe_use,
    find_accepted_keys,
    find_reveal,
    fixed_sharing,
    is_automatic,
    names_entrypoint,
)
from fedcore.federation.site.gate.audit import (
    AUDIT,
    audit_time,
    guard_audit,
    read_audit,
    write_audit,
)
from fedcore.federation.site.gate.hub_watcher import POLL_SECONDS, HubWatcher, WantedFile
from fedcore.federation.site.job_code import JobCode
from fedcore.federation.site.job_folder import (
    RECEIPT,
    read_restarts,
    reopen_folder,
    store_results,
    write_report,
)
from fedcore.federation.site.launching import SiteProcesses
from fedcore.federation.site.pauses import PauseReason
from fedcore.federation.site.pending_releases import release_approved
from fedcore.federation.site.policy import read_policy
from fedcore.federation.site.records import Decisions, JobRecord, SiteRecord, SiteStore
from fedcore.federation.site.steward import MAX_MESSAGE_CHARS
from fedcore.federation.site.steward_warnings import describe_withheld, find_repeats
from fedcore.federation.site.terms import describe_terms
from fedcore.federation.site.trials import TRIAL, Trials
from fedcore.federation.site.worker_policy import narrow, roster_file
from fedcore.protocol.auth.keys import public_text, read_site_key
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import MODEL, RESULTS, SITE_REPORT, STATE
from fedcore.shipping.errors import ProjectError
from fedcore.supervision.restart_backoff import RestartPolicy
from fedcore.supervision.supervisor import (
    Exited,
    SendSignal,
    StartProcess,
    StartsPaused,
    StopRequested,
    Supervisor,
    WorkersWanted,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from fedcore._util.files.fingerprint import Fingerprint
    from fedcore.federation.offers import Offer, SiteState
    from fedcore.federation.site.gate.audit import AuditEvent
    from fedcore.federation.site.policy import Grant, HubAddress, SitePolicy
    from fedcore.federation.site.records import Entry, JobState
    from fedcore.supervision.supervisor import Event

_AUTOMATIC = "automatic.jsonl"
"""The jobs that were approved without a person, with their slots."""
_LOOK_SECONDS = 1.0
"""Interval between checks of the site's files."""
_RESULTS_SECONDS = 30.0
"""For this long after a job's end, its results are asked for every second, even if it is no longer
offered."""
_DOWNLOAD_AGAIN_SECONDS = 60.0
"""Pause after an archive that could not be used."""
_ENDED = {Phase.SUCCEEDED, Phase.FAILED}
_WITHDRAWN = "the hub no longer offers it"
_DEVIATED = "its worker has refused what the coordinator asked for; see the audit log"
_ROLLED_BACK = "the coordinator says that it has to repeat rounds"
_FAILED = (
    "three times, this site could not answer the organizer as expected. Even that can reveal "
    "something about the data, so the job is on hold. Before you approve it again, ask your "
    "administrator to look up the causes in the audit log"
)
_REASONS_FOR_HUB = {
    "refused": "the site's policy does not allow it",
    "waiting": "it is waiting for approval at the site",
    "declined": "the site has declined it",
}
"""The reason that is reported to the hub, by the state of a job."""
_BUSY = "it is waiting for the site's other jobs to end"
_KILL_SECONDS = 25.0
"""How long workers have to stop before they are killed. It exceeds their drain time, but not the 30
s that Kubernetes and systemd grant."""
_RESTARTS = RestartPolicy(
    max_restarts=sys.maxsize, backoff_seconds=5, max_backoff_seconds=60, stable_seconds=60
)
"""A worker is restarted as long as the job is offered, because the cause may be on the organizer's
side, or be fixed at the site."""
_RECOVERED_SECONDS = 30.0
"""A job counts as paused until its restarted worker has run for this long."""
_PRIVATE_ATTEMPTS = 3
"""How many times a worker with differential privacy may train for the same round before the job
needs a new approval. Each attempt spends budget.
"""
_UNRECORDED = 1000
"""Maximum number of decisions that are kept in memory until the audit log can be written again."""


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """Options of ``fedcore site run``."""

    key: Path
    """Private key of the site. The file is named after the site, as created by
    ``fedcore site init``."""
    policy: Path
    state_dir: Path
    hub: HubAddress | None = None
    """The only hub to poll, or None for all hubs in the policy."""
    ca_file: Path | None = None
    insecure: bool = False

    @property
    def site(self) -> str:
        """Name of the site."""
        return self.key.stem


def _supervisor() -> Supervisor:
    return Supervisor(0, _RESTARTS, None, frozenset(), drain_seconds=_KILL_SECONDS)


class _RefusedError(ValueError):
    """A refusal with its own reason for the hub. Neither depends on the site's data."""

    def __init__(self, why: str, public: str) -> None:
        super().__init__(why)
        self.public = public


class _CodeDiffersError(_RefusedError):
    """The site has installed other code than most of its partners."""


@dataclass(slots=True)
class _Job:
    """A job's record, and what does not have to survive a restart."""

    record: JobRecord
    folder: GuardedPath
    offer: Offer
    """The latest offer, also after the job's end."""
    offered: bool = False
    """Whether the hub is reachable and still offers the job. If not, no worker is started."""
    withdrawn: bool = False
    """Whether the hub's last answer lacked the job."""
    code: str = ""
    """What the hub is told about installed code, as JSON; empty unless the policy allows the
    job."""
    compared: bool = False
    """Whether the site's code is known to match the code that the job expects."""
    bad_archive: tuple[str, str] = ("", "")
    """The digest of an archive that was refused, and why."""
    next_download: float = 0.0
    """In monotonic seconds."""
    has_no_results: bool = False
    """Whether the coordinator refuses to give any."""
    logged: tuple[str, str] = ("", "")
    """The last state in the audit log, and its reason."""
    queued_entry: Entry | None = None
    """The last entry of `Decisions.history` that this process has queued for the audit log."""
    public: str = ""
    """Why the site does not take part, in the words that the organizer may see."""
    withheld: str = ""
    note: str = ""
    """`SiteReport.notes`, once it is in the audit log."""
    busy: bool = False
    """Whether it waits because of ``maxJobs``."""
    failures: dict[int, PauseReason] = field(default_factory=dict)
    """By index: why a worker has failed, until it has recovered."""
    unwritable: PauseReason | None = None
    """Set if the files that a worker needs to start could not be written."""
    result: str = ""
    """How the job has ended, as its coordinator has told a worker."""
    end_reason: str = ""
    """The reason or the phase that ``result`` describes."""
    just_ended: bool = False
    """Whether the job ended so recently that the hub's next answer may not reflect it yet."""
    reopened: bool = False
    """Whether the job was reopened only to fetch its final model. That is tried once each time that
    the delivery is offered."""
    only_finishes: bool = False
    """Whether its workers were started just to download the final model."""
    restarts: int = 0
    """The value of `Offer.restarts` when a worker was last started, or when the hub reported the
    end. A higher value in an offer means that the job was continued.
    """
    grant: Grant | None = None
    policy: str = ""
    """The policy of its workers, as JSON; empty if none may run."""
    supervisor: Supervisor = field(default_factory=_supervisor)
    receipt_failed: bool = False

    @property
    def id(self) -> str:
        return self.record.id

    @property
    def running(self) -> bool:
        """Whether one of its workers is running."""
        return bool(self.supervisor.running_workers)

    @property
    def lacks_results(self) -> bool:
        has_ended = self.record.state == "ended" and self.record.started_at is not None
        return has_ended and not self.has_no_results and not (self.folder / RESULTS).exists()

    @property
    def state_for_hub(self) -> SiteState:
        match self.record.state:
            case "ended":
                is_delivered = (
                    self.offer.phase in _ENDED or self.reopened or (self.folder / MODEL).exists()
                )
                return "done" if is_delivered and not self.lacks_results else "ready"
            case "approved":
                return "ready" if self.compared else "waiting"
            case state:
                return state

    @property
    def is_reported(self) -> bool:
        """Whether the hub is told its state.

        Even before the first answer, it has to know that the site still needs the results.
        """
        return self.offered or (
            not self.withdrawn
            and self.record.started_at is not None
            and self.state_for_hub != "done"
        )

    @property
    def rank(self) -> tuple[bool, bool, float, str]:
        """Its place under ``maxJobs``.

        All sites must agree on it, or each could hold a job that waits for another.
        """
        return (
            bool(self.offer.pending),
            self.offer.phase not in {Phase.RUNNING, DELIVERING},
            self.offer.submitted,
            self.offer.uid,
        )


class SiteRunner:
    """Runs the trials and workers of a site until a signal arrives.

    Parameters
    ----------
    settings : SiteSettings
    write_receipt : callable (state directory, job ID)
        Writes the receipt of a job that has ended.

    Raises
    ------
    ValueError
        The settings or the state directory cannot be used; the message says why.
    """

    def __init__(
        self, settings: SiteSettings, write_receipt: Callable[[Path, str], object]
    ) -> None:
        self._settings, self._write_receipt = settings, write_receipt
        self._directory = settings.state_dir.absolute()
        self._shared = GuardedPath(self._directory)
        """The state directory, to which the code of jobs can write. Only the store's folder can be
        hidden from it."""
        self._store = SiteStore(self._directory)
        self._policy_seen: Fingerprint = None
        self._policy: SitePolicy | None = None
        try:
            for folder in self._directory, self._store.folder:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = lock_file(self._store.run_lock)
        except OSError as error:
            raise ValueError(f"--state-dir: {error.filename}: {error.strerror}") from None
        if self._lock is None:
            raise ValueError(f"--state-dir: another `fedcore site run` uses {settings.state_dir}")
        self._started = time.time()
        self._watchers: dict[HubAddress, HubWatcher] = {}
        self._answers: dict[HubAddress, tuple[tuple[Offer, ...] | None, str]] = {}
        known = self._store.read_site() or SiteRecord(site=settings.site)
        self._jobs = {
            one.id: _Job(one, self._shared / one.id, one.offer, restarts=one.offer.restarts)
            for one in known.jobs
        }
        self._decisions: dict[str, Decisions] | None = self._store.read_decisions()
        self._decisions_seen: object = None
        self._automatic = {
            (line["hub"], line["name"]): line
            for line in read_audit(self._store.folder / _AUTOMATIC)
        }
        self._written = ""
        self._unrecorded: deque[tuple[AuditEvent, dict[str, Any]]] = deque(maxlen=_UNRECORDED)
        self._audit_failure: PauseReason | None = None
        self._problems: dict[str, str] = {}
        """The last error of each kind that was logged."""
        self._code = JobCode(self._store)
        self._processes = SiteProcesses(self._store)
        self._monitor = self._processes.monitor
        woken, self._waking = os.pipe()
        self._monitor.watch(woken, lambda: os.read(woken, 4096))
        self._trials = Trials(self._processes, self._shared / "trials")
        for record in known.jobs:
            self._trials.cancel(record)
        self._read_policy()
        with suppress(OSError):  # `_look` tries again
            self._write_jobs()

    # -- the loop ----------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until a signal arrives and all workers have stopped. A second signal kills them."""
        stopping = False
        with closing(self._monitor), self._monitor:
            while (
                not stopping
                or self._trials.running
                or any(job.running for job in self._jobs.values())
            ):
                stop_requests, exits = self._monitor.wait(_LOOK_SECONDS)
                for job in self._jobs.values():
                    # Nothing starts until the job has been judged again.
                    self._supervise(job, StartsPaused())
                for _ in range(stop_requests):
                    log_event("stopping")
                    for job in self._jobs.values():
                        if stopping or not job.supervisor.interrupted:
                            self._supervise(job, StopRequested())
                    stopping = True
                for name, exited in exits:
                    self._take_exit(self._jobs[name], exited)
                for name in self._trials.running if stopping else ():
                    self._trials.cancel(self._jobs[name].record)
                if not stopping:
                    try:
                        self._look()
                    except OSError as error:
                        # The disk may be full, which must not affect running workers.
                        self._log_problem("site_stuck", str(error))
                    else:
                        self._log_problem("site_stuck", "")
        with suppress(OSError):
            self._write_jobs()

    def _log_problem(self, event: str, error: str, **more: Any) -> None:
        """Log an error unless it is the same as last time.

        An empty ``error`` marks the problem as resolved.
        """
        if error and error != self._problems.get(event):
            log_event(event, at="error", error=error, **more)
        self._problems[event] = error

    def _supervise(self, job: _Job, event: Event) -> None:
        """Pass an event to a job's supervisor, and start and signal workers as it decides."""
        failed = []
        for action in job.supervisor.handle(event, time.monotonic()):
            if isinstance(action, SendSignal):
                self._monitor.send(action.name, action.signal, job.id)
            elif isinstance(action, StartProcess):
                try:
                    self._start(job, action.name)
                except OSError as error:
                    job.failures[_index(action.name)] = PauseReason.of_write(
                        error, job.folder, PublicCause.STATE
                    )
                    failed.append(Exited(action.name, 1))
        for exited in failed:
            self._supervise(job, exited)

    def _look(self) -> None:
        """Check for changes, and start and stop workers accordingly."""
        self._read_policy()
        self._flush_audit()
        hubs = (
            [self._settings.hub]
            if self._settings.hub is not None
            else self._policy.hubs
            if self._policy is not None
            else ()
        )
        for hub in [hub for hub in hubs if hub not in self._watchers]:
            self._watchers[hub] = HubWatcher(
                hub,
                self._settings.key,
                self._settings.ca_file,
                lambda: os.write(self._waking, b"."),
            )
            self._watchers[hub].start()
        for watcher in self._watchers.values():
            if watcher.answer is not self._answers.get(watcher.hub):
                self._take_answer(watcher.hub, watcher.answer)
            while watcher.downloaded:
                self._take_download(*watcher.downloaded.popleft())
        self._read_decisions()
        for job in list(self._jobs.values()):
            # A long list of offers must not delay a withdrawal.
            if self._store.decisions_version() != self._decisions_seen:
                self._read_decisions()
            self._audit_actions(job)
            if job.withdrawn:
                self._retire(job)
            elif job.record.state != "ended":
                self._judge(job)
            self._update_note(job)
        self._dispatch()
        for watcher in self._watchers.values():
            jobs = [job for job in self._jobs.values() if job.record.hub == watcher.hub]
            watcher.update(
                _report([job for job in jobs if not job.withdrawn][-MAX_JOBS:]),
                [*_list_downloads(jobs)],
            )
        self._write_jobs()
        for job in self._jobs.values():
            self._complete_folder(job)
        reviewed = [
            one.review.code_sha256
            for one in (self._decisions or {}).values()
            if one.review is not None
        ]
        self._code.prune([*reviewed, *(job.record.code_sha256 for job in self._jobs.values())])

    def _read_policy(self) -> None:
        now = fingerprint(self._settings.policy)
        if now == self._policy_seen and self._policy is not None:
            return
        self._policy_seen = now
        try:
            policy = read_policy(self._settings.policy)
        except ValueError as error:
            self._policy = None
            self._log_problem(
                "policy_unusable", str(error), message="nothing is allowed until it is corrected"
            )
        else:
            own = (self._directory, self._settings.key, self._settings.ca_file, *policy.own_files)
            files = {
                "own_files": tuple(path.absolute() for path in own if path),
                "audit": policy.audit or self._directory / AUDIT,
            }
            self._policy = policy.model_copy(update=files)
            self._log_problem("policy_unusable", "")

    def _read_decisions(self) -> None:
        """Read what people have decided, and stop the jobs from which they have withdrawn."""
        self._decisions_seen = self._store.decisions_version()
        try:
            self._decisions = self._store.read_decisions()
        except ValueError as error:
            self._decisions = None
            self._log_problem(
                "decisions_unusable", str(error), message="nothing is allowed until it is corrected"
            )
        else:
            self._log_problem("decisions_unusable", "")
        for job in self._jobs.values():
            if job.policy and self._decisions_on(job).declined:
                self._stop(job)

    def _decisions_on(self, job: _Job) -> Decisions:
        return (self._decisions or {}).get(job.id) or Decisions()

    # -- hubs --------------------------------------------------------------------------------------

    def _take_answer(self, hub: HubAddress, answer: tuple[tuple[Offer, ...] | None, str]) -> None:
        offers, problem = answer
        before = self._answers.get(hub, (None, ""))
        self._answers[hub] = answer
        if problem and problem != before[1]:
            log_event("hub_unavailable", at="warning", hub=hub.url, error=problem)
        elif offers is not None and before[0] is None:
            log_event("hub", url=hub.url, jobs=len(offers))
        offered = {_job_id(hub, offer): offer for offer in offers or ()}
        self._code.expire()
        for name, offer in offered.items():
            if (job := self._jobs.get(name)) is None:
                job = self._jobs[name] = _Job(
                    JobRecord(id=name, hub=hub, offer=offer, offered_at=time.time()),
                    self._shared / name,
                    offer,
                )
            self._check_contested(job, offer)
            job.offer, job.record.hub = offer, hub
            self._reopen(job)
            is_open = job.record.state != "ended" or job.record.why == _WITHDRAWN
            # Killed before it had updated its records.
            if is_open and not job.record.continued and (job.folder / SITE_REPORT).exists():
                end = _end_of(offer)
                self._end(job, end.message, end.end_reason)
            elif is_open and offer.phase in _ENDED and not job.running:
                # No worker has learned of the end.
                if not job.result:
                    end = _end_of(offer)
                    job.result = end.message
                    job.end_reason = end.end_reason
                job.restarts = offer.restarts
                self._conclude(job)
        for job in [job for job in self._jobs.values() if job.record.hub == hub]:
            job.offered = job.id in offered
            job.withdrawn = job.withdrawn if offers is None else not job.offered

    def _take_download(self, download: WantedFile, data: bytes | None) -> None:
        if (job := self._jobs.get(download.job_id)) is None:
            return
        try:
            if download.kind == "project" and download.offer.project is not None:
                self._take_archive(job, data, download.offer.project.sha256)
            elif data is None:
                job.has_no_results = True
            elif job.lacks_results and download.offer.restarts == job.offer.restarts:
                store_results(job.folder, data)
                log_event("results", job=job.offer.name, folder=str(job.folder / RESULTS))
        except (ProjectError, OSError) as error:
            job.next_download = time.monotonic() + _DOWNLOAD_AGAIN_SECONDS
            log_event(
                "download_unusable",
                at="warning",
                job=job.offer.name,
                file=download.kind,
                error=str(error),
            )

    def _take_archive(self, job: _Job, data: bytes | None, sha256: str) -> None:
        try:
            self._code.keep(data or b"", sha256)
        except ProjectError as error:
            job.bad_archive = sha256, "the hub does not provide it" if data is None else str(error)
            raise
        job.bad_archive = "", ""

    def _reopen(self, job: _Job) -> None:
        """Take part again in a job that is offered again, is continued after its end, or whose
        final model is still to be delivered.
        """
        record, is_fresh, job.just_ended = job.record, not job.just_ended, False
        if not is_fresh or job.running or record.continued or job.offer.phase in _ENDED:
            return
        if (restarts := read_restarts(job.folder)) is None and (
            record.state == "ended" or job.result
        ):
            restarts = -1 if record.why == _WITHDRAWN else job.restarts
        has_restarted = restarts is not None and job.offer.restarts > restarts
        # The site may have missed a whole continuation.
        may_have_model = (job.folder / MODEL).exists() and not has_restarted
        lacks_model = job.offer.phase == DELIVERING and not job.reopened and not may_have_model
        is_continued = has_restarted and job.offer.phase != DELIVERING
        if is_continued or (restarts is not None and (lacks_model or record.why == _WITHDRAWN)):
            job.reopened, job.has_no_results, job.result, job.policy = (
                job.offer.phase == DELIVERING,
                False,
                "",
                "",
            )
            record.state, record.why, record.ended_at, record.continued = (
                "waiting",
                "",
                None,
                (job.folder / SITE_REPORT).exists(),
            )

    def _retire(self, job: _Job) -> None:
        """Stop a job that is no longer offered.

        It stays in the history if the site has decided on it.
        """
        self._stop(job)
        self._trials.cancel(job.record)
        if job.running or job.id in self._trials.running or self._decisions is None:
            return
        if job.record.approved_at is None and not self._decisions_on(job).history:
            del self._jobs[job.id]
        elif job.record.state != "ended" and not job.result:
            self._end(job, _WITHDRAWN)

    def _check_contested(self, job: _Job, offer: Offer) -> None:
        """Warn the site if someone else uses its key.

        Refusals count only while all its own workers have been running for a while, since those can
        be refused right after a restart.
        """
        steady = time.monotonic() - 2 * POLL_SECONDS
        running = job.supervisor.running_workers
        own = job.running and all(
            running.get(index, steady) < steady for index in job.offer.indexes
        )
        if own and offer.contested > job.offer.contested:
            message = (
                f"another process with the key of {self._settings.site} was refused; if it was "
                "not yours, create a new key"
            )
            log_event("key_used_elsewhere", at="warning", job=offer.name, message=message)
            self._record(job, "contested", problem=message)

    # -- jobs --------------------------------------------------------------------------------------

    def _judge(self, job: _Job) -> None:
        """Decide on a job, and stop its workers if they may not go on as they are."""
        policy, record, decisions, wanted = self._policy, job.record, self._decisions_on(job), ""
        record.offer, job.withheld = job.offer, ""
        try:
            grant = job.grant = self._admit(job)
        except Exception as error:  # noqa: BLE001 - the offer is untrusted, and must not stop the site's other jobs
            job.grant, record.warnings, record.use = (
                None,
                (),
                None if record.started_at is None else record.use,
            )
            record.code_differs = isinstance(error, _CodeDiffersError)
            record.trial_refused_at = decisions.trial_requested_at
            self._trials.cancel(record)
            if decisions.declined:
                self._set_state(job, SiteDecision("declined", decisions.note))
            else:
                self._set_state(
                    job,
                    SiteDecision("refused", str(error)),
                    error.public if isinstance(error, _RefusedError) else "",
                )
        else:
            assert policy is not None
            record.code_differs = False
            record.use, record.sharing = (
                describe_use(grant, job.offer),
                fixed_sharing(policy, grant),
            )
            record.warnings = find_repeats(record, (other.record for other in self._jobs.values()))
            record.new_partners = self._has_new_partners(job)
            decision = decide(
                grant, record, decisions, started=self._started, repeated=self._is_repeated(job)
            )
            decision = self._try(job, policy, decision)
            self._set_state(job, decision)
            if decision.state == "approved":
                # Only after the trial, or another job's warning would reveal that it has failed.
                record.note_consent(time.time())
                reveal = find_reveal(policy, record, decisions.approval)
                job.withheld = (
                    describe_withheld(job.offer, reveal) if grant.disclosure.has_metrics else ""
                )
                policy = policy.model_copy(update={"reveal": reveal})
                wanted = narrow(policy, grant, record, job.folder).model_dump_json(
                    by_alias=True, exclude_none=True
                )
                if job.running and decisions.approval is not None and decisions.approval.releases:
                    release_approved(self._directory, decisions.approval)
        record.terms = tuple(describe_terms(job.offer, policy, job.grant, decided=bool(wanted)))
        # Behind a hub, no coordinator is left to tell its workers.
        is_gone = job.offer.path and job.offer.phase in _ENDED
        has_other_purpose = job.only_finishes != (job.offer.phase == DELIVERING)
        if job.running and (
            wanted != job.policy or job.offer.phase == QUEUED or is_gone or has_other_purpose
        ):
            self._stop(job)
        elif not job.running and (wanted != job.policy or job.offer.phase == QUEUED):
            job.policy, job.supervisor, job.failures = wanted, _supervisor(), {}
        elif not job.running and job.supervisor.interrupted:
            job.supervisor = _supervisor()

    def _admit(self, job: _Job) -> Grant:
        """Identify a job's code, and return what the policy allows it.

        Raise ValueError if the job is refused.
        """
        policy, record, offer = self._policy, job.record, job.offer
        job.compared = False
        if policy is None or self._decisions is None:
            raise _RefusedError(
                f"the {'policy' if policy is None else 'record of approvals'} cannot be used",
                "its policy file cannot be used",
            )
        if record.hub not in (policy.hubs or [self._settings.hub]):
            raise ValueError(f"the policy does not name the hub {record.hub.url} with this key")
        self._code.identify(record, policy)
        try:
            grant = admit(policy, record)
        except ValueError as error:
            is_missing = not record.code_sha256 and names_entrypoint(policy, offer)
            public = (
                NO_HUB_CODE
                if record.source == "hub" and not policy.code_reviewers
                else str(PublicCause.IMPORT)
                if is_missing
                else ""
            )
            raise _RefusedError(str(error), public) from None
        if offer.cohort is not None and not offer.lists(
            self._settings.site, public_text(read_site_key(self._settings.key))
        ):
            raise ValueError(
                "its list of partners has a different key or different slots for this site"
            )
        if record.source == "hub" and not record.files and job.bad_archive[0] == record.code_sha256:
            raise _RefusedError(*[f"its code is refused: {job.bad_archive[1]}"] * 2)
        job.compared = True
        return grant

    def _try(self, job: _Job, policy: SitePolicy, decision: SiteDecision) -> SiteDecision:
        """Run a job's trial if it is due, and keep the job waiting until it has passed.

        To the hub, that is a missing approval.
        """
        record, grant, requested = (
            job.record,
            decision.grant,
            self._decisions_on(job).trial_requested_at,
        )
        assert grant is not None
        may_run = decision.state == "approved" or record.source == "built-in"
        is_needed = record.started_at is None and not is_automatic(grant, record)
        if not may_run or not (requested or (is_needed and decision.state == "approved")):
            record.trial_refused_at = requested
            self._trials.cancel(record)
        else:
            self._trials.update(record, policy, grant, requested)
        if not is_needed or decision.state == "declined":
            return decision
        if may_run and record.trial is not None and record.trial.state == "passed":
            return decision
        why = (
            "its trial has failed"
            if record.trial is not None and record.trial.state == "failed"
            else "its trial is running"
        )
        return SiteDecision("waiting", decision.why or why, grant, (*decision.needs, "trial"))

    def _has_new_partners(self, job: _Job) -> bool:
        """Return whether a partner's key differs from the one that a steward has accepted for this
        hub.
        """
        if job.offer.cohort is None:
            return False
        jobs_of_hub = [
            other for other in self._jobs.values() if other.record.hub.key == job.record.hub.key
        ]
        accepted = find_accepted_keys(self._decisions_on(other).history for other in jobs_of_hub)
        return any(
            accepted.get(partner.name) != (partner.public_key or "")
            for partner in job.offer.cohort.sites
        )

    def _is_repeated(self, job: _Job) -> bool:
        """Return whether a job would get new counts under a name that was already approved
        automatically.
        """
        first = self._automatic.get((job.record.hub.key, job.offer.name))
        return first is not None and not (
            first["id"] == job.id and set(job.offer.indexes) <= set(first["slots"])
        )

    def _set_state(self, job: _Job, decision: SiteDecision, public: str = "") -> None:
        """Log and record a job's state if it has changed.

        A job that is approved is paused while the site has a problem.
        """
        running, steady = job.supervisor.running_workers, time.monotonic() - _RECOVERED_SECONDS
        job.failures = {
            i: one
            for i, one in job.failures.items()
            if i in job.offer.indexes and running.get(i, math.inf) > steady
        }
        pause_reason = (
            self._audit_failure or job.unwritable or next(iter(job.failures.values()), None)
        )
        state: JobState = decision.state
        why, job.public = decision.why, public or _REASONS_FOR_HUB.get(state, "")
        if state == "approved" and pause_reason is not None:
            state, why, job.public = "paused", str(pause_reason), str(pause_reason.public)
        elif state == "approved" and job.busy:
            why = job.public = _BUSY
        record, decisions = job.record, self._decisions_on(job)
        record.state, record.why, record.needs = state, why, decision.needs
        if (state, why) != job.logged:
            job.logged = state, why
            log_event(
                "job",
                at="warning" if state == "paused" else "info",
                name=job.offer.name,
                state=state,
                why=why or None,
            )
            people = {entry.action: entry.by for entry in decisions.history}
            checksums = {"spec_sha256": job.offer.spec_sha256, "code_sha256": record.code_sha256}
            risks = (
                decisions.approval.accepted_risks
                if decisions.approval is not None and state == "approved"
                else ()
            )
            self._record(
                job,
                state,
                problem=why or None,
                told=job.public or None,
                by=people or None,
                risks=risks or None,
                **checksums,
            )

    def _update_note(self, job: _Job) -> None:
        """Pass on what the organizer is to be told, once the audit log has it."""
        note = printable(f"{job.withheld} {self._decisions_on(job).note}".strip())[:MAX_NOTE_CHARS]
        if note != job.note and job.is_reported and self._audit_failure is None:
            self._record(job, "told", note=note, names_withheld=bool(job.withheld))
            job.note = job.note if self._unrecorded else note

    def _dispatch(self) -> None:
        """Start the workers of the approved jobs, as far as ``maxJobs`` allows."""
        limit = (self._policy and self._policy.max_jobs) or sys.maxsize
        ready = []
        for job in self._jobs.values():
            job.busy, job.unwritable = False, None
            is_approved = (
                job.record.state in {"approved", "paused"} and job.policy and not job.result
            )
            if (
                is_approved
                and job.compared
                and job.offered
                and job.offer.phase not in {QUEUED, *_ENDED}
                and self._audit_failure is None
            ):
                ready.append(job)
        for place, job in enumerate(sorted(ready, key=lambda job: job.rank)):
            job.busy = place >= limit or (
                not job.running and sum(other.running for other in self._jobs.values()) >= limit
            )
            if job.busy and job.running:
                self._stop(job)
            elif (
                not job.busy
                and not job.supervisor.interrupted
                and self._watchers[job.record.hub].has_reached(job.offer)
            ):
                try:
                    self._prepare(job)
                except OSError as error:
                    job.unwritable = PauseReason.of_write(error, job.folder, PublicCause.STATE)
                else:
                    job.record.held = ""
                    self._supervise(job, WorkersWanted(tuple(job.offer.indexes)))

    def _prepare(self, job: _Job) -> None:
        """Write the files that the workers of a job read, unless they are up to date."""
        folder, cohort = job.folder, job.offer.cohort
        folder.mkdir()
        if (
            job.grant is not None
            and is_automatic(job.grant, job.record)
            and (job.record.hub.key, job.offer.name) not in self._automatic
        ):
            line = {
                "hub": job.record.hub.key,
                "name": job.offer.name,
                "id": job.id,
                "slots": job.offer.indexes,
            }
            append_durably(self._store.folder / _AUTOMATIC, f"\n{json.dumps(line)}")
            self._automatic[job.record.hub.key, job.offer.name] = line
        if cohort is not None and not roster_file(folder, cohort).exists():
            roster_file(folder, cohort).write(json.dumps(cohort.roster).encode())
        file = folder / "policy.json"
        if not file.exists() or file.read_bytes() != job.policy.encode():
            file.write(job.policy.encode())
        if (record := job.record).continued:
            reopen_folder(folder)
        is_new = not record.runs or record.runs[-1].terms != job.offer.terms
        if is_new or not job.running:  # the history must have the job before anything leaves
            record.started_at, record.continued = record.started_at or time.time(), False
            record.runs += (job.offer,) if is_new else ()
            self._write_jobs()

    def _start(self, job: _Job, worker: str) -> None:
        assert job.grant is not None
        assert self._policy is not None
        settings, offer, folder = self._settings, job.offer, job.folder
        index = _index(worker)
        arguments = [
            "worker",
            "--coordinator",
            job.record.hub.url + offer.path,
            "--coordinator-key",
            offer.coordinator_key,
        ]
        arguments += [
            "--site",
            settings.site,
            "--site-key",
            str(settings.key.absolute()),
            "--index",
            str(index),
        ]
        arguments += [
            "--job",
            offer.name,
            f"--entrypoint={offer.entrypoint}",
            "--policy",
            str(folder / "policy.json"),
        ]
        arguments += ["--state-dir", str(folder / STATE)]
        arguments += (
            []
            if (ca_file := settings.ca_file or job.record.hub.ca_file) is None
            else ["--ca-file", str(ca_file.absolute())]
        )
        arguments += ["--insecure"] if settings.insecure else []
        # One copy is enough.
        arguments += ["--model-file", str(folder / MODEL)] if index == min(offer.indexes) else []
        arguments += (
            ["--approve-rollback", job.record.rollbacks[index]]
            if index in job.record.rollbacks
            else []
        )
        arguments += (
            ["--approve-failures", job.record.failed_requests[index]]
            if index in job.record.failed_requests
            else []
        )
        job.only_finishes = offer.phase == DELIVERING
        arguments += ["--finish-only"] if job.only_finishes else []
        job.restarts = offer.restarts
        self._processes.start(job.record, worker, arguments, folder, self._policy.launcher)
        log_event("worker_started", job=offer.name, index=index, log=str(folder / f"{worker}.log"))

    def _stop(self, job: _Job) -> None:
        """Ask the workers of a job to stop, unless they have been asked already."""
        if not job.supervisor.interrupted:
            self._supervise(job, StopRequested())

    def _take_exit(self, job: _Job, exited: Exited) -> None:
        if exited.name == TRIAL:
            self._trials.take_exit(job.record, exited)
            return
        self._supervise(job, exited)
        log_event(
            "worker_ended",
            job=job.offer.name,
            worker=exited.name,
            reason=exited.reason or None,
            message=exited.message or None,
        )
        if exited.reason == ExitReason.STOPPED:
            job.result = exited.message
            job.end_reason = exited.end_reason
            job.just_ended = True
        if job.result:
            if not job.running:
                with suppress(OSError):  # `_look` tries again
                    self._conclude(job)
        elif exited.reason == ExitReason.INVALID and exited.deviated:
            job.record.rollbacks, job.record.failed_requests = {}, {}
            self._hold(job, _DEVIATED)
        elif exited.cause in {PublicCause.ROLLBACK.name, PublicCause.FAILURES.name}:
            needed = (
                job.record.rollbacks
                if exited.cause == PublicCause.ROLLBACK.name
                else job.record.failed_requests
            )
            needed[_index(exited.name)] = exited.approval
            why = _FAILED
            if needed is job.record.rollbacks:
                why = (
                    f"{_ROLLED_BACK}, from round {exited.first_repeated_round} on; a second "
                    "answer may reveal more than one"
                )
            held = job.record.held
            # One approval covers all slots.
            self._hold(job, held if why in held else f"{held}; {why}".removeprefix("; "))
        elif exited.exit_code and not job.supervisor.interrupted:
            index, pause_reason = (
                _index(exited.name),
                PauseReason.of_exit(exited, job.folder / f"{exited.name}.log"),
            )
            # NAME_IN_USE follows every crash, and would hide its cause.
            if exited.reason != ExitReason.NAME_IN_USE or index not in job.failures:
                job.failures[index] = pause_reason
                job.record.error = _describe_error(exited)
            if (
                attempts := self._count_attempts(job, index)
            ) >= _PRIVATE_ATTEMPTS and exited.reason != ExitReason.NAME_IN_USE:
                self._hold(
                    job,
                    (
                        f"{attempts} attempts at one round have each spent privacy budget, and "
                        f"{pause_reason}"
                    ),
                )

    def _hold(self, job: _Job, why: str) -> None:
        """Make a job wait for a person, even if the site restarts, or the hub withdraws the offer
        and makes it again.
        """
        job.record.held_at, job.record.held = time.time(), why
        with suppress(OSError):  # it still holds in this process
            self._write_jobs()

    def _count_attempts(self, job: _Job, index: int) -> int:
        """Return how often a worker has been charged privacy budget for its latest round."""
        if job.offer.privacy is None or job.grant is None:
            return 0
        from fedcore.privacy.errors import AccountingError
        from fedcore.privacy.ledger import read_ledger  # slow to import, and few jobs are private

        if (ledger := job.grant.ledger(self._directory)) is None:
            path = job.folder / STATE / f"{self._settings.site}.ledger"
        else:
            path = GuardedPath.locate(ledger, self._directory)
        try:
            rounds = [
                one.round
                for one in read_ledger(path)
                if (one.job, one.index, one.model) == (job.id, index, None)
            ]
        except AccountingError:
            return 0
        return rounds.count(rounds[-1]) if rounds else 0

    # -- what the site keeps -----------------------------------------------------------------------

    @property
    def _audit(self) -> Path | GuardedPath:
        if self._policy is None or self._policy.audit is None:
            return self._shared / AUDIT
        return guard_audit(self._policy.audit, self._directory)

    def _record(self, job: _Job, event: AuditEvent, **more: Any) -> None:
        self._unrecorded.append(
            (
                event,
                {
                    "at": audit_time(),
                    "job": job.offer.name,
                    "id": job.id,
                    "hub": job.record.hub.url,
                    **more,
                },
            )
        )
        self._flush_audit()

    def _audit_actions(self, job: _Job) -> None:
        """Record what people have done, even if it does not change the job's state or happened
        while the site was stopped.
        """
        if self._policy is None:  # the path of the audit log comes from the policy
            return
        history, last = (
            self._decisions_on(job).history,
            job.queued_entry or job.record.audited_entry,
        )
        for entry in history[history.index(last) + 1 :] if last in history else history:
            self._record(
                job,
                "decided",
                at=audit_time(entry.at),
                action=entry.action,
                by=entry.by,
                note=entry.note,
            )
            job.queued_entry = entry
        if job.queued_entry is not None and not self._unrecorded:
            job.record.audited_entry = job.queued_entry

    def _flush_audit(self) -> None:
        """Write the decisions that the audit log still lacks.

        No worker starts until it has them all.
        """
        try:
            while self._unrecorded:
                event, fields = self._unrecorded[0]
                write_audit(self._audit, event, **fields)
                self._unrecorded.popleft()
        except OSError as error:
            self._audit_failure = PauseReason.of_write(error, self._audit, PublicCause.AUDIT_LOG)
        else:
            self._audit_failure = None
        self._log_problem(
            "audit_failed", "" if self._audit_failure is None else self._audit_failure.detail
        )

    def _conclude(self, job: _Job) -> None:
        """End a job, with a report if the site has taken part."""
        if job.record.runs and not job.record.continued:
            failure = write_report(job.folder, job.record, self._audit, job.result, job.restarts)
            job.record.error = "" if (job.folder / MODEL).exists() else job.record.error or failure
        self._end(job, job.result, job.end_reason)

    def _end(self, job: _Job, why: str, end_reason: str = "") -> None:
        record = job.record
        record.end_reason = end_reason
        self._trials.cancel(record)
        (job.folder / RECEIPT).unlink(missing_ok=True)
        record.state, record.why, record.needs, record.ended_at = "ended", why, (), time.time()
        record.continued, job.logged, job.public = False, ("ended", why), ""
        log_event(
            "job",
            name=job.offer.name,
            state="ended",
            why=why,
            folder=record.started_at and str(job.folder),
        )
        self._record(job, "ended", result=why)

    def _complete_folder(self, job: _Job) -> None:
        if job.record.state != "ended":
            if job.result and not job.running:
                self._conclude(job)  # there was no room for its report when the job ended
        elif (
            job.record.started_at is not None
            and job.folder.exists()
            and not job.receipt_failed
            and not (job.folder / RECEIPT).exists()
        ):
            try:
                self._write_receipt(self._directory, job.id)
            except Exception as error:  # noqa: BLE001 - it shows files from the hub, which must not stop the site
                job.receipt_failed = True
                log_failure("receipt_failed", error, job=job.offer.name)

    def _write_jobs(self) -> None:
        """Write what the console and ``fedcore site jobs`` show, if it has changed."""
        site = SiteRecord(
            site=self._settings.site,
            hubs={hub.url: problem for hub, (_, problem) in self._answers.items()},
            reviewers=() if self._policy is None else self._policy.code_reviewers,
            audit=str(self._audit),
            jobs=[job.record for job in self._jobs.values()],
        )
        if (now := site.model_dump_json()) != self._written:
            self._written = ""
            self._store.write_site(site)
            self._written = now


def _report(jobs: list[_Job]) -> SiteReport:
    return SiteReport(
        states={job.offer.uid: job.state_for_hub for job in jobs if job.is_reported},
        notes={job.offer.uid: job.note for job in jobs if job.note},
        refused={
            job.offer.uid: printable(job.public)[:MAX_REASON_CHARS] for job in jobs if job.public
        },
    )


def _list_downloads(jobs: list[_Job]) -> Iterator[WantedFile]:
    for job in [job for job in jobs if time.monotonic() >= job.next_download]:
        record = job.record
        is_recent = time.time() < (record.ended_at or 0.0) + _RESULTS_SECONDS
        if (job.offered or is_recent) and job.lacks_results:
            yield WantedFile(job.id, "results", job.offer, urgent=is_recent)
        elif job.offered and (
            "archive" in record.needs
            or (record.state == "refused" and job.bad_archive[0] == record.code_sha256 != "")
        ):
            yield WantedFile(job.id, "project", job.offer)


def _describe_error(exited: Exited) -> str:
    """Return a worker's error with its details, which may quote the data."""
    if exited.detail:
        return f"{exited.message}: {exited.detail}"[:MAX_MESSAGE_CHARS]
    return exited.message or f"exit code {exited.exit_code}"


def _end_of(offer: Offer) -> ExitStatus:
    return after_stop(Phase.INTERRUPTED if offer.stopped else offer.phase)


def _index(worker: str) -> int:
    return int(worker.removeprefix("worker-"))


def _job_id(hub: HubAddress, offer: Offer) -> str:
    """Return a job's ID at this site. A hub cannot forge the ID of another hub's job."""
    return f"{offer.name}-{hashlib.sha256(f'{hub.key}/{offer.uid}'.encode()).hexdigest()[:16]}"
