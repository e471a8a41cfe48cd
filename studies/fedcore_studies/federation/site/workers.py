"""Run the workers that a site's agent has planned, and restart those that fail."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.process.log import log_event
from fedcore.client.exit_status import ExitReason, PublicCause
from fedcore.protocol.run_files import MODEL, STATE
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
from fedcore_studies.federation.offers import DELIVERING
from fedcore_studies.federation.site.agent.observation import SiteWorkerEnded
from fedcore_studies.federation.site.job_folder import DATA, POLICY, reopen_folder, write_policy
from fedcore_studies.federation.site.pauses import PauseReason

if TYPE_CHECKING:
    from fedcore.supervision.supervisor import Event
    from fedcore_studies.federation.site.agent.plan import JobProcesses
    from fedcore_studies.federation.site.launching import SiteProcesses
    from fedcore_studies.federation.site.settings import SiteSettings

_KILL_SECONDS = 25.0
"""How long workers have to stop before they are killed. It exceeds their own limit, but not the 30
s that Kubernetes and systemd grant."""
_RESTARTS = RestartPolicy(
    max_restarts=sys.maxsize, backoff_seconds=5, max_backoff_seconds=60, stable_seconds=60
)
"""A worker is restarted as long as the job is offered, because the cause may be on the organizer's
side, or be fixed at the site."""
_RECOVERED_SECONDS = 30.0
"""A job counts as paused until its restarted worker has run for this long."""
_STEADY_SECONDS = 10.0


class JobWorkers:
    """The workers of one job, for as long as `JobProcesses.subject` stays the same."""

    def __init__(
        self, planned: JobProcesses, processes: SiteProcesses, settings: SiteSettings
    ) -> None:
        self._planned = planned
        self._processes = processes
        self._settings = settings
        self._folder = GuardedPath(settings.state_dir) / planned.job.id
        self._code_folder = settings.locate_code(self._folder, planned.policy)
        self._supervisor = Supervisor(0, _RESTARTS, None, frozenset(), drain_seconds=_KILL_SECONDS)
        self._failures: dict[int, PauseReason] = {}
        """By slot: why a worker has failed, until it has recovered."""

    @property
    def is_running(self) -> bool:
        """Whether any worker is."""
        return bool(self._supervisor.running_workers)

    @property
    def is_steady(self) -> bool:
        """Whether all workers have been running for a while."""
        slots = self._planned.job.offer.indexes
        return self.is_running and all(self._has_run_for(slot, _STEADY_SECONDS) for slot in slots)

    def find_problem(self) -> PauseReason | None:
        """Return why a worker has failed, unless all have recovered."""
        for slot in list(self._failures):
            if self._has_run_for(slot, _RECOVERED_SECONDS):
                del self._failures[slot]
        return next(iter(self._failures.values()), None)

    def _has_run_for(self, slot: int, seconds: float) -> bool:
        started_at = self._supervisor.running_workers.get(slot)
        return started_at is not None and time.monotonic() - started_at > seconds

    def sync(self, planned: JobProcesses | None) -> bool:
        """Start or stop workers as planned. Return False once all have stopped for good."""
        # Workers that are stopping are left alone, because a second request would kill them.
        if not self._supervisor.interrupted:
            self._follow(planned)
        # Allow no start until the next call, so that the agent sees an exit before any restart.
        self._supervise(StartsPaused())

        has_stopped = self._supervisor.interrupted and not self.is_running
        if has_stopped:
            (self._code_folder / DATA).discard()
        return not has_stopped

    def _follow(self, planned: JobProcesses | None) -> None:
        if planned is None or planned.subject != self._planned.subject:
            self.stop()
        elif planned.may_start:
            self._planned = planned
            self._supervise(WorkersWanted(planned.job.offer.indexes))

    def stop(self) -> None:
        """Ask the workers to stop, or kill them if they have been asked already."""
        self._supervise(StopRequested())

    def take_exit(self, exited: Exited) -> SiteWorkerEnded:
        """Return what the agent has to know about a worker's exit."""
        job = self._planned.job
        slot = _slot(exited.name)
        self._supervise(exited)
        log_event(
            "worker_ended",
            job=job.offer.name,
            worker=exited.name,
            reason=exited.reason or None,
            message=exited.message or None,
        )
        event = SiteWorkerEnded(job.id, slot, exited, job.offer.restarts)
        was_stopped = self._supervisor.interrupted or exited.reason == ExitReason.STOPPED
        if was_stopped or not exited.exit_code:
            return event

        # For a while after a crash, the coordinator takes the slot to be occupied. That rejection
        # must not replace the cause of the crash, and has spent no privacy budget.
        was_rejected = exited.reason == ExitReason.NAME_IN_USE
        if was_rejected and slot in self._failures:
            return event
        self._failures[slot] = PauseReason.of_exit(exited, self._folder / f"{exited.name}.log")
        attempts = 0 if was_rejected else self._count_attempts(slot)
        return event._replace(failure=self._failures[slot], attempts=attempts)

    def _supervise(self, event: Event) -> None:
        """Pass an event to the supervisor, and start and signal workers as it decides."""
        # The workers share their policy and data, so only the first one to start writes them.
        needs_files = not self.is_running
        failed = []
        for action in self._supervisor.handle(event, time.monotonic()):
            if isinstance(action, SendSignal):
                self._processes.monitor.send(action.name, action.signal, self._planned.job.id)
            elif isinstance(action, StartProcess):
                try:
                    if needs_files:
                        self._write_files()
                        needs_files = False
                    self._start(action.name)
                except OSError as error:
                    failure = PauseReason.of_write(error, self._folder, PublicCause.STATE)
                    self._failures[_slot(action.name)] = failure
                    failed.append(Exited(action.name, 1))
        # A start that has failed counts as an exit, so that it is retried with backoff.
        for exited in failed:
            self._supervise(exited)

    def _write_files(self) -> None:
        write_policy(self._folder, self._planned.job, self._planned.policy, self._settings)
        reopen_folder(self._folder)

    def _start(self, worker: str) -> None:
        settings = self._settings
        folder = self._folder
        job = self._planned.job
        offer = job.offer
        slot = _slot(worker)
        options = {
            "coordinator": job.hub.url + offer.path,
            "coordinator-key": offer.coordinator_key,
            "ca-file": job.hub.ca_file,
            "site": settings.site,
            "site-key": job.hub.site_key or settings.key,
            "index": slot,
            "job": offer.name,
            "entrypoint": offer.entrypoint,
            "policy": folder / POLICY,
            "state-dir": folder / STATE,
            "approve-rollback": job.rollbacks.get(slot),
            "approve-failures": job.failed_requests.get(slot),
        }
        if slot == min(offer.indexes):  # one copy is enough
            options["model-file"] = folder / MODEL
        arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
        if settings.insecure:
            arguments.append("--insecure")
        if offer.phase == DELIVERING:
            arguments.append("--finish-only")
        self._processes.start(job, worker, ["worker", *arguments], folder, self._code_folder)
        log_event("worker_started", job=offer.name, index=slot, log=str(folder / f"{worker}.log"))

    def _count_attempts(self, slot: int) -> int:
        """Return how often a worker has been charged privacy budget for its latest round."""
        job = self._planned.job
        if job.offer.privacy is None:
            return 0
        from fedcore.privacy.ledger import read_ledger  # slow to import, and few jobs are private
        from fedcore.protocol.errors import AccountingError

        try:
            charges = read_ledger(self._locate_ledger())
        except AccountingError:  # the worker reports that itself
            return 0

        # A dataset's ledger also has the charges of other jobs and workers.
        own = [charge for charge in charges if charge.job == job.id and charge.index == slot]
        trained_rounds = [charge.round for charge in own if charge.is_training]
        if not trained_rounds:
            return 0
        latest_round = trained_rounds[-1]
        return trained_rounds.count(latest_round)

    def _locate_ledger(self) -> GuardedPath:
        """Return the dataset's privacy ledger, or the job's own if the dataset has no budget."""
        [(name, dataset)] = self._planned.policy.datasets.items()
        if dataset.privacy is None:
            return self._folder / STATE / f"{self._settings.site}.ledger"
        site_dir = self._settings.state_dir
        return GuardedPath.locate(dataset.privacy.locate_ledger(name, site_dir), site_dir)


def _slot(worker: str) -> int:
    return int(worker.removeprefix("worker-"))
