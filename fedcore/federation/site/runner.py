"""``fedcore site run``: observe, let `fedcore.federation.site.agent` decide, store, and act.

The state directory has one folder per job (`fedcore.federation.site.job_folder`), the site's own
records (`fedcore.federation.site.records`), and the audit log, unless the policy puts that
elsewhere.
"""

from __future__ import annotations

import io
import os
import subprocess
import threading
import time
from collections import deque
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.text import printable
from fedcore.analyses.cohort.files import mapping_file
from fedcore.analyses.errors import DataRuleError
from fedcore.client.exit_status import PublicCause
from fedcore.federation.offers import Offer
from fedcore.federation.site.agent.lifecycle import job_id
from fedcore.federation.site.agent.observation import DataPrepared, ReportWritten, SiteObservation
from fedcore.federation.site.agent.plan import SitePlan
from fedcore.federation.site.agent.reconcile import reconcile
from fedcore.federation.site.frozen_data import DataVault
from fedcore.federation.site.gate.audit import guard_audit, write_audit
from fedcore.federation.site.gate.hub_watcher import HubWatcher
from fedcore.federation.site.job_code import JobCode
from fedcore.federation.site.job_folder import DATA, RECEIPT, store_results, write_report
from fedcore.federation.site.launching import SiteProcesses
from fedcore.federation.site.pauses import PauseReason
from fedcore.federation.site.records import JobData, SiteRecord, SiteStore, list_misfits
from fedcore.federation.site.trials import TRIAL, Trials
from fedcore.federation.site.workers import JobWorkers
from fedcore.protocol.run_files import MODEL, RESULTS, SITE_REPORT
from fedcore.sandbox.bubblewrap import find_sandbox_problem
from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.federation.site.agent.observation import SiteEvent
    from fedcore.federation.site.agent.plan import DataRequest
    from fedcore.federation.site.gate.hub_watcher import WantedFile
    from fedcore.federation.site.policy import HubAddress, SitePolicy
    from fedcore.federation.site.records import Decisions, JobRecord
    from fedcore.federation.site.settings import SiteSettings

_LOOK_SECONDS = 1.0
"""Interval between checks of the site's files. Hubs and processes wake the loop at once."""
_IDLE_SECONDS = 60
"""If nothing changes, the agent runs once in each such period, and so also right after midnight."""
_DOWNLOAD_AGAIN_SECONDS = 60.0
_NOTIFY_SECONDS = 60.0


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
        self._settings = settings
        self._write_receipt = write_receipt
        self._shared = GuardedPath(settings.state_dir)
        """The state directory, to which the code of jobs can write. Only the store's folder can be
        hidden from it."""
        self._store = SiteStore(settings.state_dir)
        self._lock = _lock_store(self._store)
        self._code = JobCode(self._store)
        self._vault = DataVault(self._store.folder)

        # The agent's state.
        self._stored: SiteRecord | None = None
        self._plan = SitePlan(self._store.recover_site(settings.site, time.time()), 0.0)
        self._settled: tuple[SiteObservation, float] | None = None
        """An observation that changes nothing, and the period in which that was found."""
        self._storage_problem: PauseReason | None = None
        self._unfinished = {job.id for job in self._plan.state.jobs}
        """Jobs whose folder may lack a report or a receipt."""

        # Its inputs.
        self._public_keys: dict[str, str] = {}
        self._policy: SitePolicy | None = settings.read_policy()
        self._decisions: dict[str, Decisions] | None = self._store.read_decisions()
        self._files_seen: object = None
        self._probed_policy: SitePolicy | None = None
        self._sandbox_problem = ""
        self._watchers: dict[HubAddress, HubWatcher] = {}
        self._offers: dict[str, Sequence[Offer]] = {}
        self._bad_archives: dict[tuple[str, str], str] = {}
        self._without_results: set[str] = set()
        self._download_after: dict[str, float] = {}
        self._events: deque[SiteEvent] = deque()
        self._logged_problems: dict[str, str] = {}

        # What carries out its plan.
        self._processes = SiteProcesses(self._store)
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        self._wake_reader = io.FileIO(reader)
        self._wake_writer = io.FileIO(writer, "w")
        drain = partial(self._wake_reader.read, 4096)
        self._processes.monitor.watch(self._wake_reader.fileno(), drain)
        self._workers: dict[str, JobWorkers] = {}
        self._trials = Trials(self._processes, self._shared / "trials", settings, self._emit)
        self._is_preparing = False
        self._decide()  # the console needs a state

    def run(self) -> None:
        """Run until a signal arrives and all workers have stopped. A second signal kills them."""
        signals = 0
        with closing(self), self._processes.monitor:
            while not signals or self._workers or self._trials.running:
                signals += self.wait(_LOOK_SECONDS)
                if signals > 1:
                    for workers in self._workers.values():
                        workers.stop()
                self.step(is_stopping=signals > 0)

    def close(self) -> None:
        """Kill the remaining processes, end all contact with hubs, and unlock the directory."""
        for watcher in self._watchers.values():
            watcher.stop()
        self._processes.close()
        self._wake_writer.close()
        self._wake_reader.close()
        os.close(self._lock)

    def wait(self, seconds: float) -> int:
        """Wait until something happens, and return the number of requests to stop."""
        stop_requests, exits = self._processes.monitor.wait(seconds)
        for name, exited in exits:
            if exited.name == TRIAL:
                self._trials.take_exit(name, exited)
            else:
                self._events.append(self._workers[name].take_exit(exited))
        if stop_requests:
            log_event("stopping")
        return stop_requests

    def step(self, *, is_stopping: bool = False) -> None:
        """Decide, and act on the plan."""
        self._decide()
        plan = SitePlan(self._plan.state, self._plan.now) if is_stopping else self._plan
        try:
            self._sync_processes(plan)
            if not is_stopping:
                self._sync_hubs(plan)
                self._sync_files(plan)
            self._finish_folders(plan.state)
        except OSError as error:
            # The disk may be full, which must not affect running workers.
            self._log_problem("site_stuck", str(error))
        else:
            self._log_problem("site_stuck", "")

    def _wake(self) -> None:
        with suppress(OSError, ValueError):  # the loop has ended
            self._wake_writer.write(b"\0")

    def _emit(self, event: SiteEvent) -> None:
        self._events.append(event)
        self._wake()

    def _log_problem(self, event: str, error: str) -> None:
        """Log an error unless it is the same as last time. An empty one marks it as resolved."""
        if error and error != self._logged_problems.get(event):
            log_event(event, at="error", error=error)
        self._logged_problems[event] = error

    # -- observe -----------------------------------------------------------------------------------

    def _observe(self) -> SiteObservation:
        self._read_files()
        self._probe_sandbox()
        events = [self._events.popleft() for _ in range(len(self._events))]
        if any(isinstance(event, DataPrepared) for event in events):
            self._is_preparing = False

        hub_problems = {}
        offered = {}
        unreached = set()
        for hub, watcher in self._watchers.items():
            offers, problem = watcher.answer
            if offers is None:
                hub_problems[hub.key] = problem
            else:
                self._offers[hub.key] = [offer for offer in offers if isinstance(offer, Offer)]
            for offer in self._offers.get(hub.key, ()):
                offered[job_id(hub.key, offer)] = offer
                if not watcher.has_reached(offer):
                    unreached.add(job_id(hub.key, offer))
            while watcher.downloaded:
                self._take_download(*watcher.downloaded.popleft())
        # Until a hub has answered, its jobs count as offered.
        jobs = self._plan.state.jobs
        offered |= {job.id: job.offer for job in jobs if job.hub.key not in self._offers}

        problems = {name: workers.find_problem() for name, workers in self._workers.items()}
        with_results = {name for name in offered if (self._shared / name / RESULTS).exists()}
        return SiteObservation(
            public_keys=self._public_keys,
            policy=self._policy,
            decisions=self._decisions,
            events=events,
            offers=dict(self._offers),
            hub_problems=hub_problems,
            unreached=unreached,
            archives=self._code.list_files({offer.code_sha256 for offer in offered.values()}),
            bad_archives=dict(self._bad_archives),
            mappings=self._stamp_mappings(),
            with_model={name for name in offered if (self._shared / name / MODEL).exists()},
            with_results=with_results | self._without_results,
            running={name for name, workers in self._workers.items() if workers.is_running},
            steady={name for name, workers in self._workers.items() if workers.is_steady},
            worker_problems={name: problem for name, problem in problems.items() if problem},
            storage_problem=self._storage_problem,
            sandbox_problem=self._sandbox_problem,
        )

    def _stamp_mappings(self) -> dict[str, str]:
        files = {file.stem: file for file in self._vault.mappings.glob("*.yaml")}
        for name, dataset in (self._policy or self._plan.state).datasets.items():
            if dataset.path is not None:
                files[name] = mapping_file(dataset.path)
        return {name: str(fingerprint(file)) for name, file in files.items()}

    def _probe_sandbox(self) -> None:
        """Try the sandbox at the start, and whenever the policy has changed."""
        policy = self._policy
        if policy is None or policy == self._probed_policy:
            return
        self._probed_policy = policy
        # A launcher may run the code on another machine, where its trial finds out.
        runs_code_here = policy.code_reviewers and not policy.launcher
        self._sandbox_problem = find_sandbox_problem(policy.sandbox) if runs_code_here else ""
        self._log_problem("sandbox_unusable", self._sandbox_problem)

    def _read_files(self) -> None:
        """Read the policy and the decisions. While either is unusable, nothing is allowed."""
        seen = (fingerprint(self._settings.policy), self._store.decisions_version())
        if seen == self._files_seen and self._policy is not None and self._decisions is not None:
            return
        self._files_seen = seen
        try:
            self._policy = self._settings.read_policy()
            self._public_keys = self._settings.read_public_keys(self._policy)
            self._log_problem("policy_unusable", "")
        except ValueError as error:
            self._policy = None
            self._log_problem("policy_unusable", str(error))
        try:
            self._decisions = self._store.read_decisions()
            self._log_problem("decisions_unusable", "")
        except ValueError as error:
            self._decisions = None
            self._log_problem("decisions_unusable", str(error))

    def _take_download(self, download: WantedFile, data: bytes | None) -> None:
        name = download.job_id
        offer = download.offer
        still_wanted = [file for files in self._plan.downloads.values() for file in files]
        if not any(file[:2] == download[:2] for file in still_wanted):
            return
        try:
            if download.kind == "project":
                self._code.keep(data, offer.code_sha256)
            elif data is None:
                self._without_results.add(name)
            elif offer.restarts == self._plan.offers[name].restarts:
                store_results(self._shared / name, data)
                self._unfinished.add(name)
                log_event("results", job=offer.name, folder=str(self._shared / name / RESULTS))
        except (ProjectError, OSError) as error:
            if download.kind == "project" and isinstance(error, ProjectError):
                self._bad_archives[name, offer.code_sha256] = str(error)
            self._download_after[name] = time.monotonic() + _DOWNLOAD_AGAIN_SECONDS
            log_event(
                "download_unusable",
                at="warning",
                job=offer.name,
                file=download.kind,
                error=str(error),
            )

    # -- decide and store --------------------------------------------------------------------------

    def _decide(self) -> None:
        observed = self._observe()
        now = time.time()
        if self._settled == (observed, now // _IDLE_SECONDS):
            return
        before = self._plan.state
        plan = self._plan = reconcile(before, observed, now)
        _log_changes(before, plan.state)
        self._notify(plan.notices)
        self._without_results.difference_update(plan.ended)
        self._unfinished.update(plan.ended)
        for name in plan.ended:
            with suppress(OSError):
                (self._shared / name / RECEIPT).unlink()

        self._storage_problem = self._save(plan.state)
        self._settled = None
        if self._storage_problem is None and plan.state == before:
            self._settled = (observed, now // _IDLE_SECONDS)
        elif self._storage_problem is None:
            self._wake()  # one job's change may affect a job that was judged before it
        elif observed.storage_problem is None:
            self._decide()  # this plan rests on a state that is not on disk

    def _save(self, state: SiteRecord) -> PauseReason | None:
        """Write the audit log and the state, and return why that has failed."""
        problem = None
        try:
            while state.unlogged:
                write_audit(self._audit, **state.unlogged[0])
                state.unlogged = state.unlogged[1:]
        except OSError as error:
            problem = PauseReason.of_write(error, self._audit, PublicCause.AUDIT_LOG)
        try:
            if state != self._stored:
                self._stored = None
                self._store.write_site(state)
                self._stored = state
        except OSError as error:
            problem = PauseReason.of_write(error, self._store.folder, PublicCause.STATE)
        self._log_problem("storage_failed", problem.detail if problem else "")
        return problem

    @property
    def _audit(self) -> Path | GuardedPath:
        return guard_audit(Path(self._plan.state.audit), self._settings.state_dir)

    # -- act ---------------------------------------------------------------------------------------

    def _sync_processes(self, plan: SitePlan) -> None:
        for name, workers in list(self._workers.items()):
            if not workers.sync(plan.workers.get(name)):
                del self._workers[name]
        for name in plan.workers.keys() - self._workers.keys():
            self._workers[name] = JobWorkers(plan.workers[name], self._processes, self._settings)
            self._workers[name].sync(plan.workers[name])
        trials = plan.trials if self._storage_problem is None else {}
        self._trials.sync(trials, self._policy.max_jobs if self._policy else None)

    def _sync_hubs(self, plan: SitePlan) -> None:
        hubs = set(self._watchers if self._policy is None else self._policy.hubs)
        for hub in self._watchers.keys() - hubs:
            self._watchers.pop(hub).stop()
            self._offers.pop(hub.key, None)
        for hub in hubs - self._watchers.keys():
            self._watchers[hub] = HubWatcher(hub, self._settings.key, self._wake)
            self._watchers[hub].start()
        now = time.monotonic()
        for hub, watcher in self._watchers.items():
            files = plan.downloads[hub.key]
            due = [file for file in files if now >= self._download_after.get(file.job_id, now)]
            watcher.update(plan.reports[hub.key], due)

    def _sync_files(self, plan: SitePlan) -> None:
        """Delete the code and the data that nothing needs any more, and prepare new data."""
        if self._decisions is None or self._is_preparing or self._storage_problem is not None:
            return
        reviews = [review for entry in self._decisions.values() for review in entry.reviews]
        offers = [review.offer for review in reviews] + [job.offer for job in plan.state.jobs]
        self._code.prune({offer.code_sha256 for offer in offers})
        self._vault.prune(plan.copies)
        if plan.data_requests:
            # A large table must not delay a withdrawal.
            self._is_preparing = True
            request = plan.data_requests[0]
            _in_background(lambda: self._emit(prepare_data(self._vault, request)))

    def _finish_folders(self, state: SiteRecord) -> None:
        for job in state.jobs:
            if job.id in self._unfinished and job.state == "ended" and job.runs:
                self._finish_folder(job)
            self._unfinished.discard(job.id)

    def _finish_folder(self, job: JobRecord) -> None:
        folder = self._shared / job.id
        if not folder.exists():
            return
        (folder / DATA).discard()
        if not (folder / SITE_REPORT).exists():
            self._emit(ReportWritten(job.id, write_report(folder, job, self._audit)))
        if not (folder / RECEIPT).exists():
            try:
                self._write_receipt(self._settings.state_dir, job.id)
            except Exception as error:  # noqa: BLE001 - it shows files from the hub, which must not stop the site
                log_failure("receipt_failed", error, job=job.offer.name)

    def _notify(self, notices: Sequence[str]) -> None:
        for notice in notices:
            log_event("steward_needed", at="warning", message=notice)
        if notices and self._policy is not None and self._policy.notify:
            message = "\n".join(
                [f"The site {self._settings.site} needs its steward.", *notices, ""]
            )
            _in_background(partial(_run_notifier, self._policy.notify, message))


def prepare_data(vault: DataVault, request: DataRequest) -> DataPrepared:
    """Copy a job's table unless its study has a copy, and identify the job's people."""
    offer = request.job.offer
    study_id = request.job.study_id
    use = request.use
    data = JobData(subject=request.subject, at=request.at)
    has_drifted = False
    try:
        if request.frozen is not None and request.frozen.path.exists():
            data.frozen = request.frozen
        else:
            data.frozen = vault.freeze(study_id, use.dataset, offer.study.codebook)
            if request.frozen is not None:
                has_drifted = vault.has_changed(study_id, use.dataset, request.frozen)
        if data.frozen is not None:
            data.people = vault.identify(
                use.name, use.dataset, data.frozen, offer.entrypoint, offer.parameters
            )
    except Exception as error:  # noqa: BLE001 - it evaluates the hub's subset, and other jobs wait for it
        data.problem = printable(str(error) or repr(error))
        if isinstance(error.__cause__, DataRuleError):
            data.misfits = list_misfits(error.__cause__)
            data.cause = error.__cause__.rule.format(error.__cause__.variable)
    return DataPrepared(request.job.id, request, data, has_drifted)


def _lock_store(store: SiteStore) -> int:
    state_dir = store.folder.parent
    try:
        for folder in state_dir, store.folder:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = lock_file(store.run_lock)
    except OSError as error:
        raise ValueError(f"--state-dir: {error.filename}: {error.strerror}") from None
    if lock is None:
        raise ValueError(f"--state-dir: another `fedcore site run` uses {state_dir}")
    return lock


def _log_changes(before: SiteRecord, after: SiteRecord) -> None:
    for url, problem in after.hubs.items() - before.hubs.items():
        if problem:
            log_event("hub_unavailable", at="warning", hub=url, error=problem)
        else:
            log_event("hub", url=url)
    old_states = {job.id: (job.state, job.why) for job in before.jobs}
    for job in after.jobs:
        if old_states.get(job.id) != (job.state, job.why):
            log_event(
                "job",
                at="warning" if job.state == "paused" else "info",
                name=job.offer.name,
                state=job.state,
                why=job.why or None,
            )


def _in_background(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


def _run_notifier(command: Sequence[str], message: str) -> None:
    try:
        subprocess.run(command, input=message, text=True, timeout=_NOTIFY_SECONDS, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        log_event("notify_failed", at="error", error=str(error))
