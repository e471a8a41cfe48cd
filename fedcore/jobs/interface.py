"""What the commands and the Python API can do with a job, wherever it runs.

A backend neither prints nor asks. It tells its `Messenger`, and raises
`fedcore.jobs.errors.JobError`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from fedcore.reporting.views.explanations import Remark as Remark  # noqa: PLC0414, TC001

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from fedcore.protocol.events import Event
    from fedcore.runs.summary import RunSummary
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec import FederatedJob, Spec
    from fedcore.spec.loading import Draft

PlaceName = Literal["local", "hub", "kubernetes"]


class Messenger(Protocol):
    """Passes a backend's remarks and questions to the user."""

    def say(self, text: str) -> None:
        """Show a line of progress, a note or a warning."""

    def confirm(self, question: str) -> bool | None:
        """Ask before a step that cannot be undone. Return None if nobody can be asked."""


@dataclass(frozen=True, slots=True)
class RunRequest:
    """A project that the user wants to run, and the changes to its job file."""

    path: Path
    """A job file, or a folder with one."""
    assignments: tuple[tuple[str, str], ...] = ()
    """Path and value of each field to change."""
    sites: tuple[str, ...] = ()
    validation_sites: tuple[str, ...] = ()
    may_rename: bool = False
    """Whether the job gets a number if its name is taken. Only on a cluster are names unique."""
    keep_jobs: int | None = None
    """How many earlier jobs with the same ``generateName`` a cluster keeps. None keeps all."""
    upload_data: bool = False
    """Whether the user has already agreed to ship files that look like data or trained models."""


@dataclass(frozen=True, slots=True)
class PreparedProject:
    """A valid job, and the files that go with it."""

    file: Path
    """The job file. Its folder is the project."""
    draft: Draft
    """Its ``data`` is the job to submit."""
    spec: Spec
    files: Sequence[Path]
    """The files that the job needs, as absolute paths."""
    archive: ProjectArchive | None
    """None if a hub has nothing to send to its sites."""
    requirements: Sequence[str]
    for_sites: bool
    """Whether the sites get the archive. If not, the task is part of FedCore."""
    upload_data: bool = False
    """See `RunRequest`."""


@dataclass(frozen=True, slots=True)
class LogSelection:
    """Which lines of a job's logs to read."""

    role: Literal["coordinator", "worker"] | None = None
    indexes: tuple[int, ...] = ()
    tail: int | None = None
    """Number of recent lines of each process; None for all."""
    follow: bool = False
    previous: bool = False
    """Read only the attempt before the current one. Only a cluster has a log for each attempt."""


@dataclass(frozen=True, slots=True)
class Blocker:
    """Why a site, or the hub, is not working on a job."""

    sentence: str
    is_refusal: bool = False
    """Whether the site has said no, so that waiting is of no use."""


class JobHandle(Protocol):
    """One job on this machine, at a hub or on a cluster."""

    @property
    def place(self) -> PlaceName:
        """Where the job runs."""

    @property
    def name(self) -> str:
        """What `Backend.find` accepts for this job."""

    def definition(self) -> FederatedJob:
        """Return the job with the spec that is in force."""

    def summary(self) -> RunSummary:
        """Return the job's phase and its results so far, without copying files.

        A job that was stopped has the reason ``Interrupted`` and its exit code. For one that has
        not ended, ``reason`` says in a few words what it waits for, if anything. ``run_dir`` is
        empty unless the job's files are on this machine.
        """

    def events(self, *, follow: bool) -> Iterator[Event | None]:
        """Yield the events so far, and with ``follow`` all others until the job ends or stops.

        While it waits, it yields None at least once a second, so that a view can redraw.
        """

    def explain(self) -> list[Remark]:
        """Return the job's state, what blocks it, and whether it can be continued."""

    def blockers(self) -> list[Blocker]:
        """Return the sites that the job waits for, and those that have said no."""

    def logs(self, selection: LogSelection) -> Iterator[str]:
        """Yield lines of the processes' logs, each with the name of its process in front."""

    def event_log(self) -> Iterator[Event]:
        """Yield all events that the coordinator has recorded so far."""

    def files(self) -> Path:
        """Return a run directory on this machine, with the models. It is copied if necessary."""

    def stop(self) -> None:
        """Stop the job so that it can be resumed, and wait until it has stopped."""

    def can_resume(self) -> bool:
        """Return whether `resume` may be advised once the job has stopped."""

    def resume(
        self,
        *,
        project: Path | None = None,
        assignments: Sequence[tuple[str, str]] = (),
        upload_data: bool = False,
    ) -> None:
        """Continue the job from its latest checkpoint, and return once it has been accepted.

        ``project`` has changed files, and ``assignments`` change fields such as ``spec.rounds``.
        For ``upload_data``, see `RunRequest`.
        """

    def command(self, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb, such as ``resume``, to this job."""


class Backend(Protocol):
    """A place where jobs run."""

    def submit(self, request: RunRequest) -> JobHandle:
        """Start a job, and return once it has been accepted."""

    def jobs(self) -> Sequence[JobHandle]:
        """Return all jobs, the newest last."""

    def data_versions(self, study: str) -> dict[str, str]:
        """Return the version of a study's data at each site that has reported one, asking none.

        A version is empty if the next job will read a new copy.
        """

    def find(self, name: str) -> JobHandle:
        """Return the job with this name, or the newest one for ``latest``."""
