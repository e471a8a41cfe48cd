"""``fedcore site run``: observe, let `fedcore_studies.federation.site.agent` decide, store, and
act.

The state directory has one folder per job (`fedcore_studies.federation.site.job_folder`), the
site's own store (`fedcore_studies.federation.site.store`), and the audit log, unless the policy
puts that elsewhere.
"""

from __future__ import annotations

import io
import os
import subprocess
import threading
import time
from collections import deque
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.process.log import log_event, log_failure, log_repeated
from fedcore.protocol.run_files import MODEL, RESULTS, SITE_REPORT
from fedcore.shipping.errors import ProjectError
from fedcore_studies.analyses.cohort.files import mapping_file
from fedcore_studies.federation.errors import SiteStoreError
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.agent.lifecycle import job_id
from fedcore_studies.federation.site.agent.observation import (
    PreparationFailed,
    ReportWritten,
    SiteObservation,
)
from fedcore_studies.federation.site.agent.plan import SitePlan
from fedcore_studies.federation.site.decisions import Review
from fedcore_studies.federation.site.durable_agent import DurableAgent
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.gate.audit import read_audit
from fedcore_studies.federation.site.gate.hub_watcher import HubWatcher
from fedcore_studies.federation.site.inspection import Inspector
from fedcore_studies.federation.site.job_code import JobCode
from fedcore_studies.federation.site.job_folder import DATA, RECEIPT, store_results, write_report
from fedcore_studies.federation.site.launcher_check import LauncherCheck
from fedcore_studies.federation.site.launching import SiteProcesses
from fedcore_studies.federation.site.pauses import StorageFaults
from fedcore_studies.federation.site.preparation import check_table, prepare_data
from fedcore_studies.federation.site.store.site_store import SiteStore
from fedcore_studies.federation.site.trials import TRIAL, Trials
from fedcore_studies.federation.site.withdrawal import Withdrawals
from fedcore_studies.federation.site.workers import JobWorkers
from fedcore_studies.sandbox.bubblewrap import find_sandbox_problem
from fedcore_studies.sandbox.launcher.records import AllocationWatch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore_studies.federation.hub_signatures import ReceivedOffer
    from fedcore_studies.federation.site.agent.observation import SiteEvent
    from fedcore_studies.federation.site.gate.hub_watcher import WantedFile
    from fedcore_studies.federation.site.policy import HubAddress, SitePolicy
    from fedcore_studies.federation.site.records import JobRecord, SiteRecord
    from fedcore_studies.federation.site.settings import SiteSettings
    from fedcore_studies.sandbox.settings import JobLauncher

_LOOK_SECONDS = 0.5
"""Interval between checks of the site's files. Hubs and processes wake the loop at once."""
_DOWNLOAD_AGAIN_SECONDS = 60.0
_NOTIFY_SECONDS = 60.0


class SiteRunner:
    """Runs the trials and workers of a site until a signal arrives.

    Parameters
    ----------
    settings : SiteSettings
    write_receipt : callable (state directory, job ID)
        Writes the receipt of a job that has ended.
    clock : callable
        Returns monotonic seconds, by which faults of the storage are retried.

    Raises
    ------
    ValueError
        The settings or the state directory cannot be used; the message says why.
    """

    def __init__(
        self,
        settings: SiteSettings,
        write_receipt: Callable[[Path, str], object],
        clock: Callable[[], float] = time.monotonic,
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
        self._vault.upgrade_copies()

        # The agent and its latest plan.
        try:
            policy = settings.read_policy()
            assert policy.audit is not None
            self._agent = DurableAgent(
                self._store, settings.site, policy.audit, StorageFaults(clock)
            )
        except ValueError:
            os.close(self._lock)
            raise
        self._plan = SitePlan(self._agent.state, 0.0)
        self._unfinished = {job.id for job in self._agent.state.jobs}
        """Jobs whose folder may lack a report or a receipt."""

        # Its inputs.
        self._public_keys: dict[str, str] = {}
        self._policy: SitePolicy | None = policy
        self._policy_seen: object = None
        self._probed_policy: SitePolicy | None = None
        self._sandbox_problem = ""
        self._watchers: dict[HubAddress, HubWatcher] = {}
        self._offers: dict[str, Sequence[ReceivedOffer]] = {}
        self._bad_archives: dict[tuple[str, str], str] = {}
        self._without_results: set[str] = set()
        self._download_after: dict[str, float] = {}
        self._events: deque[SiteEvent | PreparationFailed] = deque()
        self._preparation_faults = StorageFaults(clock)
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
        settings.locate_code(self._shared / "trials", policy).discard()
        self._withdrawals = Withdrawals(settings, self._store)
        self._withdrawals.delete_data_copies(self._agent.state.jobs, policy)
        self._launcher_check = LauncherCheck(self._wake)
        self._allocations = AllocationWatch(settings.state_dir)
        self._inspector = Inspector(self._wake)
        self._preparation: Future[SiteEvent | PreparationFailed] | None = None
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
        self._launcher_check.close()
        self._allocations.sweep(self._find_launcher())
        self._inspector.close()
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
        # An empty plan stops all processes.
        plan = SitePlan(self._plan.state, self._plan.now) if is_stopping else self._plan
        try:
            self._sync_workers(plan)
            self._sync_trials(plan)
            self._allocations.sweep_soon(self._find_launcher())
            self._delete_withdrawn_work()
            if not is_stopping:
                self._sync_hubs(plan)
                self._sync_files(plan)
                self._inspector.sync(plan.inspections)
            self._finish_folders()
        except OSError as error:
            # The disk may be full, which must not affect running workers.
            self._log_problem("site_stuck", str(error))
        else:
            self._log_problem("site_stuck", "")

    def _wake(self) -> None:
        with suppress(OSError, ValueError):  # the loop has ended
            self._wake_writer.write(b"\0")

    def _emit(self, event: SiteEvent | PreparationFailed) -> None:
        self._events.append(event)
        self._wake()

    def _log_problem(self, event: str, error: str) -> None:
        """Log an error unless it is the same as last time. An empty one marks it as resolved."""
        if error and error != self._logged_problems.get(event):
            log_event(event, at="error", error=error)
        self._logged_problems[event] = error

    # -- observe -----------------------------------------------------------------------------------

    def _observe(self) -> SiteObservation:
        self._read_policy()
        self._probe_sandbox()
        self._check_launcher()
        events = self._take_events()

        hub_problems = self._take_hub_answers()
        offered, unreached = self._list_offered_jobs()

        problems = {name: workers.find_problem() for name, workers in self._workers.items()}
        worker_problems = {name: problem for name, problem in problems.items() if problem}
        with_results = {name for name in offered if (self._shared / name / RESULTS).exists()}
        return SiteObservation(
            public_keys=self._public_keys,
            policy=self._policy,
            inspections=self._inspector.collect(),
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
            job_problems=self._preparation_faults.reasons | worker_problems,
            unfinished=set(self._unfinished),
            sandbox_problem=self._sandbox_problem,
            launcher_problem=self._launcher_check.problem,
            queued=self._allocations.list_queued(),
        )

    def _take_hub_answers(self) -> dict[str, str]:
        """Take each hub's latest offers and downloads. Return why polls have failed, by hub key."""
        problems = {}
        for hub, watcher in self._watchers.items():
            offers, problem = watcher.answer
            if offers is None:
                problems[hub.key] = problem
            else:
                self._offers[hub.key] = offers
            while watcher.downloaded:
                self._take_download(*watcher.downloaded.popleft())
        return problems

    def _list_offered_jobs(self) -> tuple[dict[str, Offer], set[str]]:
        """Return the offers by job ID, and the IDs of those whose coordinator has had no report."""
        offered = {}
        unreached = set()
        for hub, watcher in self._watchers.items():
            for offer in self._offers.get(hub.key, ()):
                if not isinstance(offer, Offer):
                    continue
                offered[job_id(hub.key, offer)] = offer
                if not watcher.has_reached(offer):
                    unreached.add(job_id(hub.key, offer))
        # Until a hub has answered, its jobs count as offered.
        jobs = self._plan.state.jobs
        offered |= {job.id: job.offer for job in jobs if job.hub.key not in self._offers}
        return offered, unreached

    def _take_events(self) -> list[SiteEvent]:
        """Return what has happened since the last pass, apart from faults of the storage."""
        if self._preparation is not None and self._preparation.done():
            self._events.append(self._preparation.result())
            self._preparation = None
        events = []
        while self._events:
            event = self._events.popleft()
            if isinstance(event, PreparationFailed):
                self._preparation_faults.add(event.job_id, event.reason)
                log_event("preparation_failed", at="error", error=str(event.reason))
            else:
                self._preparation_faults.clear(event.job_id)
                events.append(event)
        return events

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
        # With a launcher, `_check_launcher` tries it where the code runs.
        runs_code_here = policy.code_reviewers and not policy.launcher
        self._sandbox_problem = find_sandbox_problem(policy.sandbox) if runs_code_here else ""
        self._log_problem("sandbox_unusable", self._sandbox_problem)

    def _find_launcher(self) -> JobLauncher | None:
        if self._policy is None or self._policy.launcher is None:
            return None
        return self._settings.locate_launcher(self._policy.launcher)

    def _check_launcher(self) -> None:
        if self._policy is not None:
            self._launcher_check.sync(self._find_launcher(), self._policy.sandbox)

    def _read_policy(self) -> None:
        """Read the policy if it has changed. While it is unusable, nothing is allowed."""
        seen = fingerprint(self._settings.policy)
        if seen == self._policy_seen and self._policy is not None:
            return
        self._policy_seen = seen
        try:
            self._policy = self._settings.read_policy()
            self._public_keys = self._settings.read_public_keys(self._policy)
            self._log_problem("policy_unusable", "")
        except ValueError as error:
            self._policy = None
            self._log_problem("policy_unusable", str(error))

    def _take_download(self, download: WantedFile, data: bytes | None) -> None:
        """Store a job's code or results, if still wanted. ``data`` is None if the hub has none."""
        name = download.job_id
        offer = download.offer
        still_wanted = [file for files in self._plan.downloads.values() for file in files]
        if not any(file.job_id == name and file.kind == download.kind for file in still_wanted):
            return
        try:
            if download.kind == "project":
                self._code.keep(data, offer.code_sha256)
            elif data is None:
                self._without_results.add(name)
            elif offer.restarts == self._plan.offers[name].restarts:  # not of an earlier run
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
        """Run one pass of the agent, and make its plan the current one."""
        # A withdrawal does not wait for the pass, whose duration depends on the hubs' offers.
        agent = self._agent
        agent.read_decisions()
        for name, planned in self._plan.workers.items():
            if name in self._workers and agent.must_stop(planned.job):
                self._workers[name].sync(None)

        state_before = agent.state
        plan = agent.decide(self._observe(), time.time())
        _log_changes(self._plan.state, plan.state)
        for quota in sorted(plan.full_quotas - self._plan.full_quotas):
            log_repeated("offers_ignored", "", hub=quota.hub_url, problem=str(quota))
        self._plan = plan
        problem = agent.storage_problem
        self._log_problem("storage_failed", problem.detail if problem else "")
        self._notify(plan.notices)

        # A job that was continued ends again, and then needs new results and a new receipt.
        self._without_results.difference_update(plan.ended)
        self._unfinished.update(plan.ended)
        for name in plan.ended:
            with suppress(OSError):
                (self._shared / name / RECEIPT).unlink()

        if agent.state is not state_before:
            self._wake()  # one job's change may affect a job that was judged before it

    # -- act ---------------------------------------------------------------------------------------

    def _sync_workers(self, plan: SitePlan) -> None:
        for name, workers in list(self._workers.items()):
            if not workers.sync(plan.workers.get(name)):
                del self._workers[name]
        for name in plan.workers.keys() - self._workers.keys():
            self._workers[name] = JobWorkers(plan.workers[name], self._processes, self._settings)
            self._workers[name].sync(plan.workers[name])

    def _sync_trials(self, plan: SitePlan) -> None:
        """Run the planned trials, except while a fault of the storage delays them."""
        faults = self._preparation_faults
        faults.keep_only([*plan.trials, *(request.job.id for request in plan.data_requests)])
        trials = {}
        if self._agent.storage_problem is None:
            trials = {name: trial for name, trial in plan.trials.items() if faults.is_due(name)}
        self._trials.sync(trials, self._policy.max_jobs if self._policy else None)

    def _delete_withdrawn_work(self) -> None:
        # Slurm lets a canceled process write for a while, so an open job is never done with.
        open_jobs = {job.id for job in self._agent.state.jobs if not job.has_ended}
        unsettled = open_jobs | self._allocations.list_jobs()
        try:
            self._withdrawals.sync(self._agent.decisions, self._policy, self._workers, unsettled)
        except (OSError, SiteStoreError) as error:
            self._log_problem("work_not_deleted", str(error))
        else:
            self._log_problem("work_not_deleted", "")

    def _sync_hubs(self, plan: SitePlan) -> None:
        """Keep one watcher for each hub of the policy, and give it its report and downloads."""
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
        if self._preparation is not None or self._agent.storage_problem is not None:
            return
        reviews = [entry for entry in self._agent.decisions.entries if isinstance(entry, Review)]
        offers = [review.offer for review in reviews] + [job.offer for job in plan.state.jobs]
        self._code.prune({offer.code_sha256 for offer in offers})
        self._vault.prune(plan.copies)

        is_due = self._preparation_faults.is_due
        requests = [request for request in plan.data_requests if is_due(request.job.id)]
        checks = list(plan.table_checks.values())
        if requests:
            self._prepare(partial(prepare_data, self._vault, requests[0]))
        elif checks:
            self._prepare(partial(check_table, self._vault, checks[0]))

    def _prepare(self, work: Callable[[], SiteEvent | PreparationFailed]) -> None:
        """Read a table on another thread, because a large one must not delay a withdrawal."""
        preparation: Future[SiteEvent | PreparationFailed] = Future()
        preparation.add_done_callback(lambda _: self._wake())
        self._preparation = preparation
        _in_background(lambda: preparation.set_result(work()))

    def _finish_folders(self) -> None:
        if self._agent.storage_problem is not None:
            return  # the audit log may lack a job's end
        state = self._agent.state
        for job in state.jobs:
            if job.id in self._unfinished and job.has_ended and job.runs:
                self._finish_folder(job)
            self._unfinished.discard(job.id)

    def _finish_folder(self, job: JobRecord) -> None:
        """Delete the data in an ended job's folder, and add its report and its receipt."""
        folder = self._shared / job.id
        if not folder.exists():
            return
        (self._settings.locate_code(folder, self._policy) / DATA).discard()
        if not (folder / SITE_REPORT).exists():
            lines = read_audit(self._agent.audit, self._agent.state.find_audit_start(job))
            self._emit(ReportWritten(job.id, write_report(folder, job, lines)))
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
    old_states = {job.id: (job.state, job.why) for job in before.offered}
    for job in after.offered:
        if old_states.get(job.id) != (job.state, job.why):
            log_event(
                "job" if isinstance(job.offer, Offer) else "study",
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
