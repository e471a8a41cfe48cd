"""Start the trials of a site's jobs, and collect their outcomes.

`fedcore.federation.site.trial_process` carries them out.
"""

from __future__ import annotations

import hashlib
import signal
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.federation.site.records import Finding, TrialOutcome
from fedcore.federation.site.worker_policy import narrow
from fedcore.supervision.processes import last_line

if TYPE_CHECKING:
    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.federation.site.launching import SiteProcesses
    from fedcore.federation.site.policy import Grant, SitePolicy
    from fedcore.federation.site.records import JobRecord
    from fedcore.supervision.supervisor import Exited

TRIAL = "trial"
"""Name of the process."""
OFFER, POLICY, OUTCOME = "offer.json", "policy.json", "outcome.json"
"""Files in a trial's folder."""
_MAX_TRIALS = 2
"""How many run at once without ``maxJobs``. Each loads the data, and a steward may approve a long
queue in one sitting."""
_SLOW_SECONDS = 600.0
"""A trial that has run for this long no longer counts toward `_MAX_TRIALS`, so that it cannot block
all others."""


class Trials:
    """The running trials. Each has a subfolder of ``folder``, which is deleted afterwards."""

    def __init__(self, processes: SiteProcesses, folder: GuardedPath) -> None:
        self._processes, self._folder = processes, folder
        self.running: dict[str, float] = {}
        """When each has started, in monotonic seconds, by the ID of its job."""
        self.discard_folders()

    def update(self, job: JobRecord, policy: SitePolicy, grant: Grant, since: float) -> None:
        """Start a trial unless the job has had one with the same terms and rules after ``since``.

        The caller has checked the consent.
        """
        path, folder = grant.dataset.path, self._folder / job.id
        narrowed = narrow(policy, grant, job, folder).model_dump_json(
            by_alias=True, exclude_none=True
        )
        subject = hashlib.sha256(
            f"{job.offer.spec_sha256} {path and path.exists()} {narrowed}".encode()
        ).hexdigest()[:32]
        if job.trial is not None and job.trial.subject == subject and job.trial.at >= since:
            return
        self.cancel(job)
        job.trial, job.error = None, ""
        recent = sum(
            time.monotonic() - started < _SLOW_SECONDS for started in self.running.values()
        )
        if job.id in self.running or (
            len(self.running) >= policy.max_jobs if policy.max_jobs else recent >= _MAX_TRIALS
        ):
            return
        job.trial = TrialOutcome(state="running", subject=subject, at=max(time.time(), since))
        try:
            folder.discard()
            folder.mkdir()
            (folder / OFFER).write(job.offer.model_dump_json().encode())
            (folder / POLICY).write(narrowed.encode())
            self._processes.start(
                job, TRIAL, ["site", "trial", str(folder)], folder, policy.launcher, tether=True
            )
        except OSError as error:
            self._end(
                job,
                _failed(
                    f"The trial cannot start: {error}.",
                    "Ask your administrator to check the site's disk.",
                ),
            )
        else:
            self.running[job.id] = time.monotonic()

    def cancel(self, job: JobRecord) -> None:
        """Kill a job's trial, if it is running."""
        if job.trial is not None and job.trial.state == "running":
            job.trial = None
            # Lets a launcher end what it has started elsewhere.
            self._processes.monitor.send(TRIAL, signal.SIGTERM, job.id)
        elif job.id in self.running:
            self._processes.monitor.send(TRIAL, signal.SIGKILL, job.id)

    def take_exit(self, job: JobRecord, exited: Exited) -> None:
        """Record the outcome of a trial whose process has ended."""
        self.running.pop(job.id, None)
        folder = self._folder / job.id
        problem = (
            f"The trial ended without a result (exit code {exited.exit_code}). "
            f"{last_line(folder / f'{TRIAL}.log')}"
        )
        outcome = _failed(
            problem,
            (
                "Ask your administrator to check the free memory, and the launcher if the policy "
                "has one."
            ),
        )
        with suppress(OSError, ValueError):
            outcome = TrialOutcome.model_validate_json((folder / OUTCOME).read_bytes())
        self._end(job, outcome)

    def discard_folders(self) -> None:
        """Delete what interrupted trials have left."""
        self._folder.discard()

    def _end(self, job: JobRecord, outcome: TrialOutcome) -> None:
        (self._folder / job.id).discard()
        if job.trial is not None:
            job.trial = outcome.model_copy(
                update={"subject": job.trial.subject, "at": job.trial.at}
            )
            job.error = " ".join(one.problem for one in outcome.errors)
            log_event("trial", job=job.offer.name, outcome=outcome.state)


def _failed(problem: str, remedy: str) -> TrialOutcome:
    return TrialOutcome(state="failed", errors=(Finding(problem=problem.strip(), remedy=remedy),))
