"""Jobs on this machine. Each job is a process of ``fedcore run``."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from fedcore._util.installation import is_analysis
from fedcore.jobs.directory_job import DirectoryJob
from fedcore.jobs.errors import FAILED, JobError, as_job_error
from fedcore.jobs.local.download import download
from fedcore.jobs.local.launch import read_launch, start_in_background
from fedcore.jobs.local.runs import RUNS, current_summary, find_run
from fedcore.protocol.run_files import COMMAND_LINE, EVENTS, HUB_REQUEST, JOB
from fedcore.reporting.advice import describe_speed
from fedcore.reporting.shared_phrases import describe_progress
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import AdvisedCommand, Remark, upper_first
from fedcore.reporting.views.final_message import explain_end
from fedcore.reporting.write_report import locked, read_summary
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.event_reader import read_end
from fedcore.runs.event_tail import EventTail
from fedcore.runs.formats.migration import migrate_run
from fedcore.runs.locks import RunDirectoryLockedError, find_process
from fedcore.runs.stored_job import has_intact_job, load_stored_job
from fedcore.spec.loading import InvalidJobError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.jobs.interface import Blocker, JobHandle, LogSelection, Messenger, RunRequest
    from fedcore.jobs.local.launch import Launch
    from fedcore.protocol.events import Event
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob


_READ_WORKERS_OUTPUT = "read what `fedcore worker` has printed on each worker's machine"
_START_WORKERS = "start the workers that have ended, with the same commands as before"


@dataclass(frozen=True)
class LocalBackend:
    """The runs in a folder. See `fedcore.jobs.interface.Backend`."""

    messenger: Messenger
    detach: bool = False
    """Whether the runs that this process starts or resumes go on when it ends."""
    folder: Path = RUNS

    def submit(
        self,
        request: RunRequest,
        options: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> JobHandle:
        """Start a job, with further options of ``fedcore run`` and environment variables."""
        if request.sites or request.validation_sites:
            raise JobError("a run on this computer has no sites; run the job at a hub or a cluster")
        arguments = ["run", str(request.path), *options, *_set_options(request.assignments)]
        run_dir = start_in_background(
            arguments, self.messenger, detach=self.detach, environment=environment
        )
        return LocalJob(run_dir, self.messenger, detach=self.detach)

    def jobs(self) -> list[JobHandle]:
        """Return all runs, the one that was written last at the end."""
        logs = sorted(self.folder.glob(f"*/{EVENTS}"), key=os.path.getmtime)
        return [LocalJob(log.parent, self.messenger, detach=self.detach) for log in logs]

    def data_versions(self, study: str) -> dict[str, str]:  # noqa: ARG002 - the interface
        """Return nothing, because there are no sites."""
        return {}

    @as_job_error()
    def find(self, name: str) -> JobHandle:
        """Return a run, given its path, its name in ./runs, or ``latest``."""
        run_dir = find_run(name, at_hub=False)
        if (run_dir / HUB_REQUEST).exists():
            raise JobError(f"{name} is the job of a hub, not a local run")
        return LocalJob(run_dir, self.messenger, detach=self.detach)


class LocalJob(DirectoryJob):
    """A run on this machine. See `fedcore.jobs.interface.JobHandle`."""

    place: Final = "local"

    def __init__(self, run_dir: Path, messenger: Messenger, *, detach: bool = False) -> None:
        super().__init__(run_dir, messenger)
        self._detach = detach

    def definition(self) -> FederatedJob:
        """Return the job with which the run was last started."""
        try:
            return load_stored_job(self._run_dir)
        except InvalidJobError as error:
            raise JobError(f"the job of {self.name} cannot be read: {error}") from None

    def summary(self) -> RunSummary:
        """Return the run's phase and its results so far."""
        return current_summary(self._run_dir)

    def events(self, *, follow: bool) -> Iterator[Event | None]:
        """Yield the events so far, and with ``follow`` all others until the process exits."""
        tail = EventTail(self._run_dir, from_start=True)
        for _ in self._poll(follow=follow):
            yield from tail.read()
            if follow:
                yield None

    def blockers(self) -> list[Blocker]:
        """Return nothing, because there are no sites."""
        return []

    def explain(self) -> list[Remark]:
        """Return the job's state, what blocks it, and how to continue it."""
        remarks = super().explain()
        if not self._has_remote_workers():
            return remarks
        # This machine has neither the workers nor their logs.
        replacements = {AdvisedCommand.WORKER_LOGS.advice(self.command): _READ_WORKERS_OUTPUT}
        resume = AdvisedCommand.RESUME.advice(self.command)
        replacements[resume] = f"{resume}, and {_START_WORKERS}"
        return [
            Remark(remark.sentence, tuple(replacements.get(step, step) for step in remark.advice))
            for remark in remarks
        ]

    def logs(self, selection: LogSelection) -> Iterator[str]:
        """Yield lines of the processes' logs, each with the name of its process in front."""
        wants_workers = selection.role == "worker" or selection.indexes
        if wants_workers and self._has_remote_workers():
            raise JobError(f"{self.name} has no workers here; {_READ_WORKERS_OUTPUT}", FAILED)
        return super().logs(selection)

    def _has_remote_workers(self) -> bool:
        launch = read_launch(self._run_dir)
        return launch is not None and launch.has_remote_workers

    def stop(self) -> None:
        """Interrupt the run, and wait until its process has exited."""
        process = find_process(self._run_dir)
        if process is None:
            return
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
        self._wait_until_inactive(f"end it with `kill -9 {process}`")
        if self._has_remote_workers():
            self._messenger.say(
                "note: the workers on other machines wait for the coordinator for at least ten "
                "minutes; stop them there"
            )

    @as_job_error()
    def resume(
        self,
        *,
        project: Path | None = None,
        assignments: Sequence[tuple[str, str]] = (),
        upload_data: bool = False,  # noqa: ARG002 - nothing is uploaded
    ) -> None:
        """Run the stored job again in its directory, with the data and the options that it had."""
        launch = read_launch(self._run_dir)
        if launch is None and (self._run_dir / COMMAND_LINE).exists():
            raise self._damage_error(COMMAND_LINE)
        if launch is None:
            raise JobError(
                f"{self.name} was not started by `fedcore run`; continue it where it was started"
            )
        self._check_has_ended()
        self._wait_until_inactive("try again later")  # it may be writing its report
        if not has_intact_job(self._run_dir):
            raise self._damage_error(JOB)
        self._migrate()  # the stored job becomes the job file

        verb = "coordinator" if launch.has_remote_workers else "run"
        arguments = [verb, str(self._run_dir / JOB), f"--run-dir={self._run_dir}"]
        arguments += [*launch.options, *_set_options(assignments)]
        code_folder = self._find_code_folder(project, launch)
        if code_folder is not None:
            arguments.append(f"--job-dir={code_folder}")
        # The earlier working directory may have been deleted since.
        working_dir = launch.directory if Path(launch.directory).is_dir() else None
        start_in_background(
            arguments,
            self._messenger,
            detach=self._detach,
            environment=launch.resume_environment(),
            directory=working_dir,
        )
        if launch.has_remote_workers:
            self._messenger.say(f"note: {_START_WORKERS}")

    def _migrate(self) -> None:
        try:
            with locked(self._run_dir):
                migrate_run(self._run_dir)
        except RunDirectoryLockedError as error:
            raise JobError(str(error)) from None

    def _damage_error(self, name: str) -> JobError:
        return JobError(
            f"{self._run_dir / name} is damaged, edited or from another run; restore it, or run "
            f"your job file again with --run-dir {self._run_dir}"
        )

    def _find_code_folder(self, project: Path | None, launch: Launch) -> Path | None:
        """Return the folder of the task's code: ``project``, or the one that the run has used.

        Return None if the run needs no folder besides its own directory.
        """
        folder = project or launch.project
        if folder is None:
            return None
        if Path(folder).is_dir():
            return Path(folder).resolve()
        # A built-in analysis needs no code, and the folder of its validation was temporary.
        if project is None and is_analysis(self.definition().spec.task.worker_entrypoint):
            return None
        raise JobError(f"{folder} is not a folder; name the project that has the code")

    def _is_active(self) -> bool:
        return find_process(self._run_dir) is not None

    def _is_original(self) -> bool:
        return read_launch(self._run_dir) is not None


@as_job_error()
def explain_bucket(url: str) -> list[Remark]:
    """Explain a run in a bucket, without copying its models."""
    now = datetime.now(UTC)
    with TemporaryDirectory() as name:
        written_at = download(url, Path(name), models=False).written_at or now
        summary = read_summary(Path(name))
        has_end = read_end(Path(name)) is not None
    done = describe_progress(summary)
    if has_end:
        end = (summary.phase, summary.reason, summary.message)
        remark = explain_end(url, *end, done, summary.duration_s, _command_without_directory)
        notes = [*describe_caveats(summary), *map(upper_first, describe_speed(summary))]
        return [remark, *map(Remark, notes)]
    # Only the time of the last commit shows whether its coordinator is running.
    ago = span(max((now - written_at).total_seconds(), 0))
    sentences = (
        f"{url} has completed {done}, and has not ended. Its coordinator last wrote {ago} ago, "
        "and does so twice a minute while it runs"
    )
    return [Remark(sentences, ("if it has stopped, resume the job where it was started",))]


def _command_without_directory(verb: str, *arguments: str) -> str:
    return " ".join(["fedcore", verb, "RUN_DIR", *arguments])


def _set_options(assignments: Sequence[tuple[str, str]]) -> list[str]:
    return [f"--set={path}={value}" for path, value in assignments]
