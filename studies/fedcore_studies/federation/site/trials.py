"""Run the trials that a site's agent has planned, and collect their outcomes.

`fedcore_studies.federation.site.trial_process` carries them out.
"""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.exit_status import EXIT_DISK_FULL, PublicCause
from fedcore.supervision.processes import last_line
from fedcore_studies.federation.site.agent.observation import PreparationFailed, TrialEnded
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.job_folder import write_policy
from fedcore_studies.federation.site.pauses import PauseReason
from fedcore_studies.federation.site.records import PRIVATE, TrialOutcome
from fedcore_studies.federation.site.verdicts import Finding

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.supervision.supervisor import Exited
    from fedcore_studies.federation.site.agent.plan import JobProcesses
    from fedcore_studies.federation.site.launching import SiteProcesses
    from fedcore_studies.federation.site.settings import SiteSettings

TRIAL = "trial"
"""Name of the process."""
OFFER = "offer.json"
OUTCOME = "outcome.json"
EXIT_STORAGE = os.EX_IOERR
"""Exit code of a trial that the site's own storage has made fail, unless the disk is full."""
_STORAGE_CAUSES = {EXIT_DISK_FULL: PublicCause.DISK_FULL, EXIT_STORAGE: PublicCause.STATE}
_MAX_TRIALS = 2
"""How many run at once without ``maxJobs``. Each loads the data, and many jobs may be queued."""
_SLOW_SECONDS = 600.0
"""A trial that has run for this long no longer counts toward `_MAX_TRIALS`, so that it cannot block
all others."""
_KILL_SECONDS = 1.0


@dataclass(slots=True)
class _RunningTrial:
    """Times are monotonic seconds."""

    planned: JobProcesses
    started_at: float
    canceled_at: float | None = None


class Trials:
    """The running trials. Each has a subfolder of ``folder``, which is deleted afterwards."""

    def __init__(
        self,
        processes: SiteProcesses,
        folder: GuardedPath,
        settings: SiteSettings,
        emit: Callable[[TrialEnded | PreparationFailed], None],
    ) -> None:
        self._processes = processes
        self._folder = folder
        self._settings = settings
        self._emit = emit
        self.running: dict[str, _RunningTrial] = {}
        folder.discard()  # interrupted trials may have left files

    def sync(self, planned: Mapping[str, JobProcesses], max_jobs: int | None = None) -> None:
        """Cancel the trials that are no longer planned, and start the others as room allows."""
        now = time.monotonic()
        for job_id, trial in self.running.items():
            if trial.canceled_at is not None:
                if now - trial.canceled_at >= _KILL_SECONDS:
                    self._processes.monitor.send(TRIAL, signal.SIGKILL, job_id)
            elif job_id not in planned or planned[job_id].subject != trial.planned.subject:
                trial.canceled_at = now
                self._processes.monitor.send(TRIAL, signal.SIGTERM, job_id)

        # `maxJobs` is a strict limit. The default one ignores slow trials, which could block all.
        recent = sum(now - trial.started_at < _SLOW_SECONDS for trial in self.running.values())
        room = max_jobs - len(self.running) if max_jobs else _MAX_TRIALS - recent
        waiting = [job_id for job_id in planned if job_id not in self.running]
        for job_id in waiting[: max(room, 0)]:
            self.running[job_id] = _RunningTrial(planned[job_id], now)
            self._start(planned[job_id])

    def _start(self, planned: JobProcesses) -> None:
        job = planned.job
        folder = self._folder / job.id
        arguments = ["site", "trial", str(folder)]
        code_folder = self._settings.locate_code(folder, planned.policy)
        try:
            folder.discard()
            code_folder.discard()
            write_policy(folder, job, planned.policy, self._settings)
            (folder / OFFER).write(job.offer.model_dump_json().encode())
            if job.source == "built-in" and not (job.data and job.data.frozen):
                self._lend_mapping(planned, folder / "mappings")
            self._processes.start(job, TRIAL, arguments, folder, code_folder, tether=True)
        except OSError as error:
            self._end(job.id, PauseReason.of_write(error, folder, PublicCause.STATE))

    def _lend_mapping(self, planned: JobProcesses, target: GuardedPath) -> None:
        """Let a trial make a temporary copy. It gets no path in the private folder."""
        [dataset] = planned.policy.datasets.values()
        file = DataVault(self._settings.state_dir / PRIVATE).find_mapping(
            planned.job.study_id, dataset
        )
        target.mkdir()
        if file.exists():
            (target / f"{TRIAL}.yaml").write(file.read_bytes())

    def take_exit(self, job_id: str, exited: Exited) -> None:
        """Report the outcome of a trial whose process has ended."""
        folder = self._folder / job_id
        # Other code could fake a fault of the machine to be tried again without being counted.
        is_built_in = self.running[job_id].planned.job.source == "built-in"
        if is_built_in and exited.exit_code in _STORAGE_CAUSES:
            detail = f"its trial cannot use {self._settings.state_dir}"
            self._end(job_id, PauseReason(_STORAGE_CAUSES[exited.exit_code], detail))
            return
        try:
            outcome = TrialOutcome.model_validate_json((folder / OUTCOME).read_bytes())
        except (OSError, ValueError):
            problem = (
                f"The trial ended without a result (exit code {exited.exit_code}). "
                f"{last_line(folder / f'{TRIAL}.log')}"
            )
            remedy = "Ask your administrator to check the free memory."
            finding = Finding(problem=problem.strip(), remedy=remedy)
            outcome = TrialOutcome(state="failed", errors=(finding,))
        self._end(job_id, outcome)

    def _end(self, job_id: str, outcome: TrialOutcome | PauseReason) -> None:
        trial = self.running.pop(job_id)
        folder = self._folder / job_id
        folder.discard()
        self._settings.locate_code(folder, trial.planned.policy).discard()
        if trial.canceled_at is not None:
            return
        if isinstance(outcome, PauseReason):
            self._emit(PreparationFailed(job_id, outcome))
        else:
            outcome.subject = trial.planned.subject
            log_event("trial", job=trial.planned.job.offer.name, outcome=outcome.state)
            self._emit(TrialEnded(job_id, outcome))
