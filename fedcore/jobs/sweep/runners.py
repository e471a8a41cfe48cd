"""Carry out the runs of a sweep, on this machine or on a cluster."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.files.data_path import is_per_worker
from fedcore._util.files.project import walk_project
from fedcore.jobs.errors import UNREACHABLE, JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.local.environment import data_directory
from fedcore.jobs.local.plan import RunOptions, load_local_job, open_plan
from fedcore.jobs.local.runner import run_job
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.reporting.views.choose_view import ViewOptions, open_view
from fedcore.runs.summary import RunSummary
from fedcore.spec.field_types import MAX_JOB_NAME_LENGTH
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.interface import Messenger
    from fedcore.jobs.kubernetes.backend import KubernetesBackend, KubernetesJob
    from fedcore.jobs.sweep.plan import Assignments, SweepRun
    from fedcore.jobs.sweep.project_version import ProjectVersion
    from fedcore.spec import FederatedJob

_POLL_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class LocalRunner:
    """Runs one job at a time. All processes are new forks of one server, which has the imports."""

    file: Path
    launcher: Launcher
    messenger: Messenger
    simulate: bool

    def check(self, assignments: Assignments) -> FederatedJob:
        """Validate the job, and import its code."""
        options = RunOptions(assignments, simulate=self.simulate)
        return load_local_job(self.file, self.file.resolve().parent, options, self.launcher)

    def describe_data(self, version: ProjectVersion) -> object:
        """Return the paths, sizes and modification times of the files in ``FEDCORE_DATA``."""
        data = data_directory()
        if data is None:
            return None
        # With a folder for each worker, look at the folder that contains them all.
        data = next(path for path in (data, *data.parents) if not is_per_worker(path)).resolve()
        # The folder may contain the project, and with it the runs of this sweep.
        paths = walk_project(data, read_ignore_files=False) if data.is_dir() else [data]
        files = version.select_data(path for path in paths if path.is_file())
        stats = {str(path): path.stat() for path in files}
        return {name: (stat.st_size, stat.st_mtime_ns) for name, stat in stats.items()}

    def run(
        self, runs: Iterator[SweepRun], version: ProjectVersion
    ) -> Iterator[tuple[SweepRun, RunSummary]]:
        """Carry out the runs in turn. Raise KeyboardInterrupt if one is stopped."""
        for run in runs:
            # A script runs in the project's folder, and may save its model there.
            before = version.stamp_files()
            has_succeeded = False
            try:
                summary = self._carry_out(run)
                has_succeeded = summary.phase == Phase.SUCCEEDED
            finally:
                version.record_run(before, has_succeeded=has_succeeded)
            if summary.reason == EndReason.INTERRUPTED:
                raise KeyboardInterrupt
            yield run, summary

    def _carry_out(self, run: SweepRun) -> RunSummary:
        project = self.file.resolve().parent
        options = RunOptions(run.assignments, run.directory, simulate=self.simulate)
        with (
            open_plan(self.file, project, options, self.launcher, self.messenger) as plan,
            open_view(plan.job, ViewOptions(quiet=True), "") as view,
        ):
            return run_job(plan, view, self.launcher, on_stop=_interrupt)


@dataclass(frozen=True, slots=True)
class KubernetesRunner:
    """Keeps up to ``parallel`` FederatedJobs going, and copies each one's files when it ends."""

    file: Path
    backend: KubernetesBackend
    parallel: int
    upload_data: bool = False

    def check(self, assignments: Assignments) -> FederatedJob:
        """Validate the job. Its code may need packages that only the cluster has."""
        job = load_job(self.file, assignments)
        if job.spec.coordinator.checkpoint.ephemeral:
            raise JobError("a sweep needs the files of its runs; remove checkpoint.ephemeral")
        namespace = job.metadata.namespace
        is_elsewhere = namespace not in {None, self.backend.kubectl.namespace}
        if is_elsewhere and self.backend.kubectl.target.namespace is None:
            raise JobError(f"the job is for another namespace; pass --namespace {namespace}")
        return job

    def describe_data(self, _version: ProjectVersion) -> object:
        """Return where the runs are, because the data there cannot be inspected."""
        return [self.backend.kubectl.context, self.backend.kubectl.namespace]

    def run(
        self, runs: Iterator[SweepRun], _version: ProjectVersion
    ) -> Iterator[tuple[SweepRun, RunSummary]]:
        """Submit the runs, or follow the jobs that an earlier start has submitted."""
        existing = {job.name: job for job in self.backend.jobs()}
        active: list[tuple[SweepRun, KubernetesJob]] = []
        for run in runs:
            prefix = run.job.name[: MAX_JOB_NAME_LENGTH - len(run.digest) - 1]
            name = f"{prefix}-{run.digest}"
            assignments = (*run.assignments, ("metadata.name", name))
            request = RunRequest(self.file, assignments, upload_data=self.upload_data)
            try:
                active.append((run, existing.get(name) or self.backend.submit(request)))
            except JobError as error:
                yield run, _as_failure(error)
            if len(active) == self.parallel:
                yield _take_next_ended(active)
        while active:
            yield _take_next_ended(active)


def _interrupt() -> None:
    raise KeyboardInterrupt


def _take_next_ended(active: list[tuple[SweepRun, KubernetesJob]]) -> tuple[SweepRun, RunSummary]:
    while True:
        for run, job in active:
            try:
                summary = _fetch_result(run, job)
            except JobError as error:
                summary = _as_failure(error)
            if summary is not None:
                active.remove((run, job))
                return run, summary
        time.sleep(_POLL_SECONDS)


def _fetch_result(run: SweepRun, job: KubernetesJob) -> RunSummary | None:
    """Copy the files of a job that has ended, and return its summary; None if it has not."""
    status = job.summary()
    if not status.has_ended:
        return None
    # A job that has failed at its start may have no files.
    if status.phase == Phase.SUCCEEDED or status.rounds_completed:
        job.files(run.directory)
    return run.result() or status


def _as_failure(error: JobError) -> RunSummary:
    """Return the row for an error that concerns only one run, and raise any other."""
    if error.exit_code == UNREACHABLE:
        raise error
    return RunSummary(phase=Phase.FAILED, message=str(error))
