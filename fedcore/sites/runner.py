"""``fedcore site run``: find the jobs that include a site, and run a worker for each of its slots in those that its policy allows.

The state directory has one folder per job, with logs, task state, and finally the model and a report. It also holds `JOBS`, `APPROVALS` and
the audit log, unless the policy puts that elsewhere.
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
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fedcore._util.files.fingerprint import fingerprint, hash_file
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import NO_SPACE, append_durably, write_atomically
from fedcore._util.process.log import log_event
from fedcore._util.process.options import ProcessOptions
from fedcore.client.exit_status import EXIT_DISK_FULL, ExitReason, PublicCause, after_stop
from fedcore.engine.restart_policy import RestartPolicy
from fedcore.protocol.auth.keys import public_text, read_site_key
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import MODEL, STATE
from fedcore.reporting.run_directory import write_json
from fedcore.sites.approved_files import ApprovedFiles, describe_changes, read_approved_files
from fedcore.sites.gate.audit import AUDIT, audit_time, read_audit, write_audit
from fedcore.sites.gate.hub import POLL_SECONDS, HubWatcher
from fedcore.sites.offers import DELIVERING, Offer
from fedcore.sites.policy import REFUSED, ApprovedTerms, HubAddress, SitePolicy, WorkLimits, read_policy
from fedcore.sites.same_code import DIFFERS, find_difference, read_code
from fedcore.sites.terms import describe_terms
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.supervisor import Exited, SendSignal, StartProcess, StartsPaused, StopRequested, Supervisor, WorkersWanted

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore._util.files.fingerprint import Fingerprint
    from fedcore.sites.gate.audit import AuditEvent
    from fedcore.sites.offers import CohortTerms
    from fedcore.sites.policy import Grant, RelaySettings
    from fedcore.supervision.supervisor import Event

JOBS = "jobs.json"
"""The offered jobs and their states, as shown by ``fedcore site jobs``."""
STALE = "jobs.stale"
"""A marker file that exists while `JOBS` cannot be updated. It is empty, so it can be created on a full disk."""
APPROVALS = "approvals.json"
"""The site's approvals by job ID, as written by ``fedcore site approve``."""
_AUTOMATIC = "automatic.jsonl"
"""The jobs that were approved without a person, with their slots."""
_HOLD = "hold.json"
REPORT = "report.json"
EARLIER_MODEL = "earlier-model.safetensors"
"""The previous final model of a run that has been continued."""
_LOOK_SECONDS = 1.0
"""Interval between checks of the site's files."""
_SCAN_SHARE = 0.05
"""Maximum fraction of the time that is spent scanning a project for changes. A project may contain a million data files."""
_CODE_CHANGED = "the installed code has changed since it was approved"
_DEVIATED = "its worker has refused what the coordinator asked for; see the audit log"
_ROLLED_BACK = "the coordinator says that it has to repeat rounds"
_FAILED = "three requests have failed or were declined, and each tells the organizer something about the data; see the audit log"
_OFFERED_AGAIN = "a job with this name was approved automatically before, and another run or other slots would get all answers again"
_KILL_SECONDS = 25.0
"""How long workers have to stop before they are killed. It exceeds their drain time, but not the 30 s that Kubernetes and systemd grant."""
_RESTARTS = RestartPolicy(max_restarts=sys.maxsize, backoff_seconds=5, max_backoff_seconds=60, stable_seconds=60)
"""A worker is restarted as long as the job is offered, because the cause may be on the organizer's side, or be fixed at the site."""
_RECOVERED_SECONDS = 30.0
"""A job counts as paused until its restarted worker has run for this long."""
_PRIVATE_ATTEMPTS = 3
"""How many times a worker with differential privacy may train for the same round before the job needs a new approval. Each attempt spends
budget.
"""
_UNRECORDED = 1000
"""Maximum number of decisions that are kept in memory until the audit log can be written again."""


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """Options of ``fedcore site run``."""

    key: Path
    """Private key of the site. The file is named after the site, as created by ``fedcore site init``."""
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


class Approval(NamedTuple):
    """The terms that someone at the site has approved."""

    spec_sha256: str
    code_sha256: str
    at: float
    """Seconds since 1970."""
    files: dict[str, str] | None = None
    """SHA-256 of each file, to tell later which have changed."""
    offer: dict[str, Any] | None = None
    """The offer, for the same purpose."""


class PauseReason(NamedTuple):
    """Why a site cannot take part for the moment."""

    public: str
    """The explanation for the organizer: one of a few fixed sentences."""
    detail: str
    """The details, which stay at the site."""

    @classmethod
    def of_write(cls, error: OSError, path: Path, cause: PublicCause) -> PauseReason:
        """Return the reason for a file that cannot be written. ``cause`` applies unless the disk is full."""
        return cls(
            PublicCause.DISK_FULL if error.errno in NO_SPACE else cause, f"cannot write to {error.filename or path}: {error.strerror}"
        )

    @classmethod
    def of_exit(cls, exited: Exited, log: Path) -> PauseReason:
        """Return the reason for a worker that has failed."""
        if exited.exit_code == EXIT_DISK_FULL:
            public: str = PublicCause.DISK_FULL
        elif exited.cause in PublicCause.__members__:
            public = PublicCause[exited.cause]
        elif exited.exit_code > 128:
            public = "its worker was killed, for example for lack of memory"
        else:
            public = _REASONS_OF_EXITS.get(exited.reason, PublicCause.FAILED)
        message = exited.message.removeprefix(public).strip() or f"exit code {exited.exit_code}"
        return cls(public, f"{message}; see {log}")

    def __str__(self) -> str:
        return f"{self.public.removesuffix('; see its own log')}: {self.detail}"


_REASONS_OF_EXITS: dict[str, str] = {
    ExitReason.INVALID: PublicCause.INVALID,
    ExitReason.NAME_IN_USE: "another process has its worker's slot",
    ExitReason.UNAUTHORIZED: "the coordinator does not accept its key",
    ExitReason.UNREACHABLE: "its worker cannot reach the coordinator",
}


class SiteDecision(NamedTuple):
    """The site's decision on a job."""

    state: Literal["approved", "refused", "waiting"]
    """``waiting`` means that the job needs an approval."""
    why: str = ""
    grant: Grant | None = None
    """What the policy allows the job, unless it is refused."""


def decide(
    policy: SitePolicy, offer: Offer, installed: str, approval: Approval | None, *, started: float, deviated: float, repeated: bool = False
) -> SiteDecision:
    """Decide whether the site takes part in a job.

    Parameters
    ----------
    installed : str
        Checksum of the installed code.
    approval : Approval or None
        The approval of this job.
    started, deviated : float
        When ``fedcore site run`` was started, and when a worker last refused what the coordinator asked for; 0 for never.
    repeated : bool
        Whether the site has already spent its automatic approval of a job with this name.
    """
    rule = policy.rule(offer.name)
    problems = ["the policy does not name this job"] if rule is None else rule.check(offer, installed)
    if not installed:
        problems.append(f"{offer.entrypoint} is not installed")
    grant = None
    if rule is not None and offer.entrypoint == rule.entrypoint:
        try:
            grant = policy.admit_offer(rule, offer)
        except ValueError as error:
            problems.append(str(error))
    if grant is None or problems:
        return SiteDecision("refused", "; ".join(problems))
    is_automatic, is_held = grant.rule.approval == "none", deviated and (approval is None or approval.at < deviated)
    if is_automatic and not (deviated or repeated):
        return SiteDecision("approved", grant=grant)
    if approval is None:
        found = {"nobody has approved it yet": not is_automatic, _OFFERED_AGAIN: is_automatic and repeated}
    else:
        changed = [name for name, value in offer.terms.items() if approval.offer and approval.offer.get(name) != value]
        names = ", ".join(changed).replace("cohort", "partners")
        found = {
            f"its terms differ from those that were approved{names and f': {names}'}": approval.spec_sha256 != offer.spec_sha256,
            _CODE_CHANGED: approval.code_sha256 != installed,
            "it was approved before the last start": grant.rule.approval == "each" and approval.at < started,
        }
    why = "; ".join(reason for reason, applies in {**found, _DEVIATED: is_held}.items() if applies)  # one approval covers them all
    return SiteDecision("waiting" if why else "approved", why, grant)


def narrow(policy: SitePolicy, grant: Grant, offer: Offer, installed: str, folder: Path) -> SitePolicy:
    """Return the policy for the workers of one job. It allows exactly what was offered, so a coordinator cannot ask for more.

    With secure aggregation it names a roster in ``folder``, which the caller has to write.
    """
    rule, cohort = grant.rule, offer.cohort
    min_epochs = max(rule.limits.min_epochs, 0.0 if cohort is None else cohort.min_epochs)
    exact = {
        "name": offer.name,
        "code_sha256": installed,
        "parameters": {name: (value,) for name, value in offer.parameters.items()},
        "limits": WorkLimits(epochs=offer.epochs, min_epochs=min_epochs, rounds=offer.rounds),
        "secure_aggregation": "required" if offer.masked else None,
        "evaluate_only": offer.evaluate_only,
        "dataset": grant.name,
        "methods": {name: limits for name, limits in rule.methods.items() if name in {"train", *offer.methods}},
        "approved": ApprovedTerms(
            privacy=offer.privacy, slots=max(len(set(offer.indexes)), 1), replicas=offer.replicas, settings=offer.settings
        ),
    }
    if cohort is not None:
        exact |= {"roster": rule.roster or _roster_file(folder, cohort), "minimum_cohort": max(rule.minimum_cohort, cohort.smallest)}
        exact |= {"members": "all"} if cohort.members(rule.members).everyone else {}
    datasets = {grant.name: grant.dataset.model_copy(update={"allow": grant.disclosure.level})}
    return policy.model_copy(update={"hubs": (), "datasets": datasets, "jobs": (rule.model_copy(update=exact),)})


def _roster_file(folder: Path, cohort: CohortTerms) -> Path:
    """Return the roster's path. It contains a hash of the keys, so that a change of partners also changes the policy."""
    return folder / f"roster-{hashlib.sha256(json.dumps(cohort.roster).encode()).hexdigest()[:16]}.json"


def describe_files(files: ApprovedFiles) -> dict[str, Any]:
    """Return the fields of a job in `JOBS` that describe its project."""
    return {"codeSha256": files.sha256, "folder": str(files.folder or ""), "files": files.digests, "leftOut": files.left_out}


def read_approvals(state_dir: Path) -> dict[str, Approval]:
    """Return the approvals by the id of the job. A file that cannot be read has none."""
    try:
        return {name: Approval(*given) for name, given in json.loads((state_dir / APPROVALS).read_text("utf-8")).items()}
    except (OSError, ValueError, TypeError, AttributeError):
        return {}


def find_write_problem(state_dir: Path) -> str:
    """Return why ``fedcore site run`` cannot update `JOBS`, or an empty string."""
    if not os.access(state_dir, os.W_OK):
        return f"{state_dir} is read-only"
    return f"the disk of {state_dir} is full" if (state_dir / STALE).exists() else ""


def _supervisor() -> Supervisor:
    return Supervisor(0, _RESTARTS, None, frozenset(), drain_seconds=_KILL_SECONDS)


@dataclass(slots=True)
class _Job:
    """A job that was offered."""

    id: str
    hub: HubAddress
    offer: Offer
    files: ApprovedFiles = field(default_factory=ApprovedFiles)
    installed: str = ""
    """Checksum of ``files``."""
    unreadable: str = ""
    """Why the project's files cannot be read, if they cannot."""
    code: str = ""
    """What the hub is told about the task's files, as JSON; empty unless the policy allows the job."""
    compared: bool = False
    """Whether the site's code is known to match the code that the job expects."""
    scanned: object = None
    """The entrypoint and the site's own files at the last scan of the project."""
    next_scan: float = 0.0
    """Monotonic time before which the project is not scanned again, unless ``scanned`` changes."""
    offered: bool = True
    """Whether the hub is reachable and still offers the job. If not, no worker is started."""
    state: str = ""
    """State according to the last decision, ``paused`` or ``ended``."""
    why: str = ""
    public: str = ""
    """Why the site does not take part, in the words that the organizer may see."""
    failures: dict[int, PauseReason] = field(default_factory=dict)
    """By index: why a worker has failed, until it has recovered."""
    unwritable: PauseReason | None = None
    """Set if the files that a worker needs to start could not be written."""
    result: str = ""
    """How the job has ended, as its coordinator has told a worker."""
    just_ended: bool = False
    """Whether the job ended so recently that the hub's next answer may not reflect it yet."""
    reopened: bool = False
    """Whether the job was reopened only to fetch its final model. That is tried once each time that the delivery is offered."""
    restarts: int = 0
    """The value of `Offer.restarts` when a worker was last started, or when the hub reported the end. A higher value in an offer means that
    the job was continued.
    """
    deviated: float = 0.0
    """When a worker last refused what the coordinator asked for, in seconds since 1970."""
    rollbacks: dict[int, str] = field(default_factory=dict)
    """The rollback that each worker has refused, by index. The worker restarts only after a new approval, which then covers that rollback.
    """
    failed_requests: dict[int, str] = field(default_factory=dict)
    """Likewise, the number of failed requests after which each worker has stopped."""
    held: str = ""
    """Why the job needs a new approval since then."""
    grant: Grant | None = None
    policy: str = ""
    """The policy of its workers, as JSON; empty if none may run."""
    relay: RelaySettings | None = None
    """Settings from the policy, if a relay takes part instead of a worker."""
    supervisor: Supervisor = field(default_factory=_supervisor)

    @property
    def running(self) -> bool:
        """Whether one of its workers is running."""
        return bool(self.supervisor.running_workers)


class SiteRunner:
    """Runs the workers of a site until a signal arrives.

    Raises
    ------
    ValueError
        The settings cannot be used; the message says why.
    """

    def __init__(self, settings: SiteSettings) -> None:
        self._settings = settings
        self._directory = settings.state_dir.absolute()
        self._policy_seen: Fingerprint = None
        self._policy: SitePolicy | None = None
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = lock_file(self._directory / ".lock")
        except OSError as error:
            raise ValueError(f"--state-dir: {error.filename}: {error.strerror}") from None
        if self._lock is None:
            raise ValueError(f"--state-dir: another `fedcore site run` uses {settings.state_dir}")
        self._started = time.time()
        self._watchers: dict[HubAddress, HubWatcher] = {}
        self._answers: dict[HubAddress, tuple[tuple[Offer, ...] | None, str]] = {}
        self._jobs: dict[str, _Job] = {}
        self._automatic = {(line["hub"], line["name"]): line for line in read_audit(self._directory / _AUTOMATIC)}
        self._written: Any = None
        self._unrecorded: deque[tuple[AuditEvent, dict[str, Any]]] = deque(maxlen=_UNRECORDED)
        self._audit_failure: PauseReason | None = None
        self._problems: dict[str, str] = {}
        """The last error of each kind that was logged."""
        self._monitor = ProcessMonitor()

    # -- the loop --------------------------------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until a signal arrives and all workers have stopped. A second signal kills them."""
        stopping = False
        with closing(self._monitor), self._monitor:
            while not stopping or any(job.running for job in self._jobs.values()):
                stop_requests, exits = self._monitor.wait(_LOOK_SECONDS)
                for job in self._jobs.values():
                    self._supervise(job, StartsPaused())  # nothing starts until the job has been judged again
                for _ in range(stop_requests):
                    log_event("stopping")
                    for job in self._jobs.values():
                        if stopping or not job.supervisor.interrupted:
                            self._supervise(job, StopRequested())
                    stopping = True
                for name, exited in exits:
                    self._take_exit(self._jobs[name], exited)
                if not stopping:
                    try:
                        self._look()
                    except OSError as error:  # the disk may be full, which must not affect running workers
                        self._log_problem("site_stuck", str(error))
                    else:
                        self._log_problem("site_stuck", "")

    def _log_problem(self, event: str, error: str, **more: Any) -> None:
        """Log an error unless it is the same as last time. An empty ``error`` marks the problem as resolved."""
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
                    job.failures[_index(action.name)] = PauseReason.of_write(error, self._directory / job.id, PublicCause.STATE)
                    failed.append(Exited(action.name, 1))
        for exited in failed:
            self._supervise(job, exited)

    def _look(self) -> None:
        """Check for changes, and start and stop workers accordingly."""
        self._read_policy()
        self._flush_audit()
        for hub in [self._settings.hub] if self._settings.hub is not None else self._policy.hubs if self._policy is not None else ():
            if hub not in self._watchers:
                self._watchers[hub] = HubWatcher(hub, self._settings.key, self._settings.ca_file)
                self._watchers[hub].start()
        for watcher in self._watchers.values():
            if watcher.answer is not self._answers.get(watcher.hub):
                self._take_answer(watcher.hub, watcher.answer)
        approvals = read_approvals(self._directory)
        for job in self._jobs.values():
            if job.state != "ended":
                self._judge(job, approvals.get(job.id))
        for watcher in self._watchers.values():
            jobs = [job for job in self._jobs.values() if job.hub == watcher.hub and job.state != "ended"]
            watcher.refused = {job.offer.uid: job.public for job in jobs if job.public}
            watcher.report_code({job.offer.uid: job.code for job in self._jobs.values() if job.hub == watcher.hub and job.code})
        self._write_jobs()
        for job in self._jobs.values():
            if job.result and not job.running and not (self._directory / job.id / REPORT).exists():
                self._conclude(job)  # there was no room for it when the job ended

    def _read_policy(self) -> None:
        now = fingerprint(self._settings.policy)
        if now == self._policy_seen and self._policy is not None:
            return
        self._policy_seen = now
        try:
            self._policy = read_policy(self._settings.policy)
        except ValueError as error:
            self._policy = None
            self._log_problem("policy_unusable", str(error), message="nothing is allowed until it is corrected")
        else:
            self._log_problem("policy_unusable", "")

    # -- hubs ------------------------------------------------------------------------------------------------------------------------------

    def _take_answer(self, hub: HubAddress, answer: tuple[tuple[Offer, ...] | None, str]) -> None:
        offers, problem = answer
        before = self._answers.get(hub, (None, ""))
        self._answers[hub] = answer
        if problem and problem != before[1]:
            log_event("hub_unavailable", at="warning", hub=hub.url, error=problem)
        elif offers is not None and before[0] is None:
            log_event("hub", url=hub.url, jobs=len(offers))
        offered = {_job_id(hub, offer): offer for offer in offers or ()}
        for name, offer in offered.items():
            if (job := self._jobs.get(name)) is None:
                job = self._jobs[name] = _Job(name, hub, offer)
                with suppress(OSError, ValueError):
                    job.deviated, job.held = json.loads((self._directory / name / _HOLD).read_bytes())
            self._check_contested(job, offer)
            job.offer = offer
            self._scan(job)
            self._reopen(job)
            reported = (self._directory / name / REPORT).exists()
            over = reported or (offer.phase in {Phase.SUCCEEDED, Phase.FAILED} and not job.running)
            if over and job.state != "ended":
                job.state, job.why, job.restarts = "ended", offer.phase, offer.restarts
                if (self._directory / name).is_dir() and not reported:  # no worker was running to learn of the end
                    job.result = after_stop(offer.phase).message
                    self._conclude(job)
        for job in [job for job in self._jobs.values() if job.hub == hub]:
            job.offered = job.id in offered
            if offers is not None and not job.offered:
                self._stop(job)
                if not job.running:
                    del self._jobs[job.id]

    @property
    def _own_files(self) -> tuple[Path, ...]:
        given = (self._directory, self._settings.key, self._settings.ca_file, *(() if self._policy is None else self._policy.own_files))
        return tuple(path.absolute() for path in given if path is not None)

    def _scan(self, job: _Job) -> None:
        """Update the checksum of a job's project."""
        started, wanted = time.monotonic(), (job.offer.entrypoint, self._own_files)
        if wanted == job.scanned and started < job.next_scan:
            return
        try:
            job.files, job.unreadable = read_approved_files(job.offer.entrypoint, None, self._own_files), ""
        except ValueError as error:
            job.files, job.unreadable = ApprovedFiles(), str(error)
        if job.files.folder is not None and job.files.folder.resolve() == self._directory.resolve():
            job.files, job.unreadable = ApprovedFiles(), "--state-dir is the project's folder; choose another, which may be inside it"
        job.installed, job.scanned = job.files.sha256, wanted
        seconds = (time.monotonic() - started) / _SCAN_SHARE
        job.next_scan = started + seconds if seconds > POLL_SECONDS else 0.0

    def _reopen(self, job: _Job) -> None:
        """Take part again in a run that is continued after its end, or whose final model is still to be delivered."""
        folder, is_fresh, job.just_ended = self._directory / job.id, not job.just_ended, False
        if not is_fresh or job.running or job.offer.phase in {Phase.SUCCEEDED, Phase.FAILED}:
            return
        try:
            restarts = json.loads((folder / REPORT).read_bytes()).get("coordinatorRestarts", 0)
        except FileNotFoundError:
            restarts = job.restarts if job.state == "ended" or job.result else None
        except ValueError:
            restarts = 0
        lacks_model = job.offer.phase == DELIVERING and not job.reopened and not (folder / MODEL).exists()
        if restarts is not None and (job.offer.restarts > restarts or lacks_model):
            job.reopened = job.offer.phase == DELIVERING
            with suppress(FileNotFoundError):
                (folder / MODEL).replace(folder / EARLIER_MODEL)
            (folder / REPORT).unlink(missing_ok=True)
            job.state = job.why = job.result = job.policy = ""

    def _check_contested(self, job: _Job, offer: Offer) -> None:
        """Warn the site if someone else uses its key.

        Refusals count only while all its own workers have been running for a while, since those can be refused right after a restart.
        """
        steady = time.monotonic() - 2 * POLL_SECONDS
        running = job.supervisor.running_workers
        own = job.running and all(running.get(index, steady) < steady for index in job.offer.indexes)
        if own and offer.contested > job.offer.contested:
            message = f"another process with the key of {self._settings.site} was refused; if it was not yours, create a new key"
            log_event("key_used_elsewhere", at="warning", job=offer.name, message=message)
            self._record(job, "contested", problem=message)

    # -- jobs ------------------------------------------------------------------------------------------------------------------------------

    def _judge(self, job: _Job, approval: Approval | None) -> None:
        """Decide on a job, and start or stop its workers."""
        policy, offer = self._policy, job.offer
        if job.scanned != (offer.entrypoint, self._own_files):  # the policy or the code has changed
            self._scan(job)
        if policy is None:
            decision = SiteDecision("refused", "the policy cannot be used")
        elif policy.hubs and job.hub not in policy.hubs:
            decision = SiteDecision("refused", f"the policy does not name the hub {job.hub.url} with this key")
        elif job.unreadable:
            decision = SiteDecision("refused", job.unreadable)
        else:
            decision = decide(
                policy, offer, job.installed, approval, started=self._started, deviated=job.deviated, repeated=self._is_repeated(job)
            )
        why = decision.why.replace(_DEVIATED, job.held or _DEVIATED)
        if _CODE_CHANGED in why and approval is not None and approval.files:
            why = why.replace(_CODE_CHANGED, f"{_CODE_CHANGED}: {describe_changes(approval.files, job.files.digests)}")
        code, decision = job.code, self._check_partners(job, decision._replace(why=why))
        if code and job.code not in {"", code}:  # the decision rests on an old scan, and a person would approve the wrong checksum
            job.scanned = None
            self._judge(job, approval)
            return
        self._set_state(job, decision)
        wanted, job.grant, grant = "", decision.grant, decision.grant if decision.state == "approved" else None
        if policy is not None and grant is not None:
            narrowed = narrow(policy, grant, offer, job.installed, self._directory / job.id)
            wanted = narrowed.model_copy(update={"audit": self._audit, "own_files": self._own_files}).model_dump_json(
                by_alias=True, exclude_none=True
            )
        if wanted != job.policy or job.supervisor.interrupted:
            if job.running:
                self._stop(job)
                return
            job.policy, job.supervisor, job.failures = wanted, _supervisor(), {}
        job.unwritable = None
        if grant is not None and job.compared and job.offered and not job.result and self._audit_failure is None:
            try:
                self._prepare(job)
            except OSError as error:
                job.unwritable = PauseReason.of_write(error, self._directory / job.id, PublicCause.STATE)
                return
            job.relay, job.held = grant.rule.relay, ""
            self._supervise(job, WorkersWanted(tuple(offer.indexes)))

    def _is_repeated(self, job: _Job) -> bool:
        """Return whether a job would get new counts under a name that was already approved automatically."""
        first = self._automatic.get((job.hub.key, job.offer.name))
        return first is not None and not (first["id"] == job.id and set(job.offer.indexes) <= set(first["slots"]))

    def _set_state(self, job: _Job, decision: SiteDecision) -> None:
        """Log and record a job's state if it has changed. A job that is approved is paused while the site has a problem."""
        running, steady = job.supervisor.running_workers, time.monotonic() - _RECOVERED_SECONDS
        job.failures = {i: one for i, one in job.failures.items() if i in job.offer.indexes and running.get(i, math.inf) > steady}
        pause_reason = self._audit_failure or job.unwritable or next(iter(job.failures.values()), None)
        state: AuditEvent = decision.state
        why, job.public = decision.why, _REASONS_FOR_HUB.get(decision.state, "")
        if state == "approved" and pause_reason is not None:
            state, why, job.public = "paused", str(pause_reason), str(pause_reason.public)
        elif state == "refused" and job.code:  # how its code differs from that of its partners
            job.public = why
        elif self._policy is None:
            job.public = "its policy file cannot be used"
        elif state == "refused" and not job.installed and (rule := self._policy.rule(job.offer.name)):
            # Only for the rule's own entrypoint, or the hub could find out which packages the site has.
            job.public = str(PublicCause.IMPORT) if rule.entrypoint == job.offer.entrypoint else job.public
        if (state, why) != (job.state, job.why):
            job.state, job.why = state, why
            log_event("job", at="warning" if state == "paused" else "info", name=job.offer.name, state=state, why=why or None)
            self._record(
                job, state, problem=why or None, told=job.public or None, spec_sha256=job.offer.spec_sha256, code_sha256=job.installed
            )

    def _prepare(self, job: _Job) -> None:
        """Write the files that the workers of a job read, unless they are up to date."""
        folder, cohort = self._directory / job.id, job.offer.cohort
        folder.mkdir(mode=0o700, exist_ok=True)
        if job.grant is not None and job.grant.rule.approval == "none" and (job.hub.key, job.offer.name) not in self._automatic:
            line = {"hub": job.hub.key, "name": job.offer.name, "id": job.id, "slots": job.offer.indexes}
            append_durably(self._directory / _AUTOMATIC, f"\n{json.dumps(line)}")
            self._automatic[job.hub.key, job.offer.name] = line
        if cohort is not None and not _roster_file(folder, cohort).exists():
            write_json(_roster_file(folder, cohort), {str(index): key for index, key in cohort.roster.items()})
        file = folder / "policy.json"
        if not file.exists() or file.read_bytes() != job.policy.encode():
            write_atomically(file, job.policy)

    def _check_partners(self, job: _Job, decision: SiteDecision) -> SiteDecision:
        """Refuse a job whose other sites have other code, or are given a false key for this site."""
        offer, expected = job.offer, job.offer.code
        job.code, job.compared = "", expected is None
        if decision.state == "refused":
            return decision
        try:
            if offer.cohort is not None and not offer.lists(self._settings.site, public_text(read_site_key(self._settings.key))):
                return SiteDecision("refused", "its list of partners has another key or other slots for this site")
            if expected is None:
                return decision
            code = read_code(offer.entrypoint, may_differ=expected.may_differ)
        except ValueError as error:
            return SiteDecision("refused", str(error))
        difference = find_difference(expected, code)
        if difference is None and job.state == "refused" and job.why.startswith(DIFFERS):
            difference = job.why
        job.code, job.compared = json.dumps(code), difference == ""
        return SiteDecision("refused", difference) if difference else decision

    def _start(self, job: _Job, worker: str) -> None:
        settings, offer, relay, folder = self._settings, job.offer, job.relay, self._directory / job.id
        index = _index(worker)
        arguments = (
            ["worker"]
            if relay is None
            else ["relay", *(f"{ProcessOptions.flag(name)}={value}" for name, value in relay if value is not None)]
        )
        arguments += ["--coordinator", job.hub.url + offer.path, "--coordinator-key", offer.coordinator_key]
        arguments += ["--site", settings.site, "--site-key", str(settings.key.absolute()), "--index", str(index)]
        arguments += ["--job", offer.name, "--entrypoint", offer.entrypoint, "--policy", str(folder / "policy.json")]
        arguments += ["--state-dir", str(folder / STATE)]
        arguments += [] if (ca_file := settings.ca_file or job.hub.ca_file) is None else ["--ca-file", str(ca_file.absolute())]
        arguments += ["--insecure"] if settings.insecure else []
        arguments += ["--model-file", str(folder / MODEL)] if index == min(offer.indexes) else []  # one copy is enough
        arguments += ["--approve-rollback", job.rollbacks[index]] if index in job.rollbacks else []
        arguments += ["--approve-failures", job.failed_requests[index]] if index in job.failed_requests else []
        job.restarts = offer.restarts
        variables = {"FEDCORE_JOB_ID": job.id, "FEDCORE_SITE_DIR": str(self._directory)}
        log = folder / f"{worker}.log"
        self._monitor.start(worker, arguments, variables, log=log, termination=folder / f"{worker}.end", job=job.id)
        log_event("worker_started", job=offer.name, index=index, log=str(log))

    def _stop(self, job: _Job) -> None:
        """Ask the workers of a job to stop, unless they have been asked already."""
        if not job.supervisor.interrupted:
            self._supervise(job, StopRequested())

    def _take_exit(self, job: _Job, exited: Exited) -> None:
        self._supervise(job, exited)
        log_event("worker_ended", job=job.offer.name, worker=exited.name, reason=exited.reason or None, message=exited.message or None)
        if exited.reason == ExitReason.STOPPED:
            job.result, job.just_ended = exited.message, True
        if job.result:
            if not job.running:
                with suppress(OSError):  # `_look` tries again
                    self._conclude(job)
        elif exited.reason == ExitReason.INVALID and exited.message == REFUSED:
            job.rollbacks, job.failed_requests = {}, {}
            self._hold(job, _DEVIATED)
        elif exited.cause in {PublicCause.ROLLBACK.name, PublicCause.FAILURES.name}:
            needed = job.rollbacks if exited.cause == PublicCause.ROLLBACK.name else job.failed_requests
            job.deviated, needed[_index(exited.name)] = time.time(), exited.message.rpartition(" ")[2]
            why = _FAILED
            if needed is job.rollbacks:
                why = f"{_ROLLED_BACK}, from round {exited.message.rpartition(':')[2]} on; a second answer may reveal more than one"
            job.held = job.held if why in job.held else f"{job.held}; {why}".removeprefix("; ")  # one approval covers all slots
        elif exited.exit_code and not job.supervisor.interrupted:
            index, pause_reason = _index(exited.name), PauseReason.of_exit(exited, self._directory / job.id / f"{exited.name}.log")
            # NAME_IN_USE follows every crash, and would hide its cause.
            if exited.reason != ExitReason.NAME_IN_USE or index not in job.failures:
                job.failures[index] = pause_reason
            if (attempts := self._count_attempts(job, index)) >= _PRIVATE_ATTEMPTS and exited.reason != ExitReason.NAME_IN_USE:
                self._hold(job, f"{attempts} attempts at one round have each spent privacy budget, and {pause_reason}")

    def _hold(self, job: _Job, why: str) -> None:
        """Make a job wait for a person, even if the site restarts, or the hub withdraws the offer and makes it again."""
        job.deviated, job.held = time.time(), why
        with suppress(OSError):  # it still holds in this process
            write_atomically(self._directory / job.id / _HOLD, json.dumps([job.deviated, why]))

    def _count_attempts(self, job: _Job, index: int) -> int:
        """Return how often a worker has been charged privacy budget for its latest round."""
        if job.offer.privacy is None or job.grant is None:
            return 0
        from fedcore.privacy.errors import AccountingError
        from fedcore.privacy.ledger import read_ledger  # slow to import, and few jobs are private

        path = job.grant.ledger(self._directory) or self._directory / job.id / STATE / f"{self._settings.site}.ledger"
        try:
            rounds = [one.round for one in read_ledger(path) if (one.job, one.index, one.model) == (job.id, index, None)]
        except AccountingError:
            return 0
        return rounds.count(rounds[-1]) if rounds else 0

    # -- what the site keeps ---------------------------------------------------------------------------------------------------------------

    @property
    def _audit(self) -> Path:
        return self._policy.audit if self._policy is not None and self._policy.audit is not None else self._directory / AUDIT

    def _record(self, job: _Job, event: AuditEvent, **more: Any) -> None:
        self._unrecorded.append((event, {"at": audit_time(), "job": job.offer.name, "id": job.id, "hub": job.hub.url, **more}))
        self._flush_audit()

    def _flush_audit(self) -> None:
        """Write the decisions that the audit log still lacks. No worker starts until it has them all."""
        try:
            while self._unrecorded:
                event, fields = self._unrecorded[0]
                write_audit(self._audit, event, **fields)
                self._unrecorded.popleft()
        except OSError as error:
            self._audit_failure = PauseReason.of_write(error, self._audit, PublicCause.AUDIT_LOG)
        else:
            self._audit_failure = None
        self._log_problem("audit_failed", "" if self._audit_failure is None else self._audit_failure.detail)

    def _conclude(self, job: _Job) -> None:
        """Write the report of a job that has ended: only what this site did in it."""
        offer, folder = job.offer, self._directory / job.id
        model = folder / MODEL
        kept = {"file": MODEL, "bytes": model.stat().st_size, "sha256": hash_file(model)} if model.exists() else None
        lines = [line for line in read_audit(self._audit) if line.get("id") == job.id and line["event"] in {"joined", "sent"}]
        updates = [line for line in lines if line["event"] == "sent"]
        joined: dict[str, Any] = next((line for line in reversed(lines) if line["event"] == "joined"), {})
        report = {
            "job": offer.name,
            "hub": job.hub.url,
            "coordinatorKey": offer.coordinator_key,
            "entrypoint": offer.entrypoint,
            "codeSha256": job.installed,
            "parameters": offer.parameters,
            "dataset": joined.get("dataset"),
            "disclosure": joined.get("disclosure"),
            "ended": datetime.now(UTC).isoformat(timespec="seconds"),
            "result": job.result,
            "coordinatorRestarts": job.restarts,
            "rounds": len({line["round"] for line in updates if line.get("round")}),
            "model": kept,
            "updates": [{name: value for name, value in line.items() if name not in {"event", "job", "id"}} for line in updates],
        }
        write_json(folder / REPORT, report)
        job.state, job.why = "ended", job.result
        log_event("job", name=offer.name, state="ended", why=job.result, report=str(folder / REPORT))
        self._record(job, "ended", result=job.result)

    def _write_jobs(self) -> None:
        """Write what ``fedcore site jobs`` shows, if it has changed."""
        hubs = [{"url": hub.url, "problem": problem} for hub, (_, problem) in self._answers.items()]
        jobs = [
            {
                "id": job.id,
                "state": job.state,
                "why": job.why,
                **describe_files(job.files),
                "offer": job.offer.model_dump(by_alias=True),
                "terms": describe_terms(job.offer, self._policy, job.grant),
            }
            for job in self._jobs.values()
        ]
        now = {"site": self._settings.site, "hubs": hubs, "jobs": jobs}
        if now != self._written:
            self._written = None
            try:
                write_json(self._directory / JOBS, now)
            except OSError:
                (self._directory / STALE).touch()
                raise
            (self._directory / STALE).unlink(missing_ok=True)
            self._written = now


_REASONS_FOR_HUB = {"refused": "the policy of the site does not allow it", "waiting": "it is waiting for approval at the site"}
"""The reason that is reported to the hub, by the state of a job."""


def _index(worker: str) -> int:
    return int(worker.removeprefix("worker-"))


def _job_id(hub: HubAddress, offer: Offer) -> str:
    """Return a job's ID at this site. A hub cannot forge the ID of another hub's job."""
    return f"{offer.name}-{hashlib.sha256(f'{hub.key}/{offer.uid}'.encode()).hexdigest()[:16]}"
