"""What the extension for studies adds to the core: hubs, sites, and analyses of their tables.

The core knows it only through the record `Extension`, and loads that only for a job or a command
that needs it. If it is missing, such a job stops before it starts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from fedcore._util.installation import ExtensionError, load_extension, locate_extension
from fedcore.jobs.errors import JobError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    import typer

    from fedcore._util.installation import Analyses
    from fedcore.client.options import WorkerOptions
    from fedcore.coordinator.site_service_interface import MakeSiteService
    from fedcore.jobs.interface import Backend, Messenger, PreparedProject, RunRequest
    from fedcore.jobs.kubernetes.kubectl import Target
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob, Spec
    from fedcore.spec.loading import Draft
    from fedcore.worker.extensions import SiteParts


class SitePreparation(Protocol):
    """The steps of `fedcore.jobs.preparation` that only a job with sites has, in their order."""

    def add_study(self, draft: Draft, folder: Path) -> None:
        """Give a job the study file of its folder."""

    def choose_sites(self, draft: Draft, members: Collection[str], request: RunRequest) -> None:
        """Give a job one worker for each of the members that it asks."""

    def check_project(self, project: PreparedProject) -> PreparedProject:
        """Return a project as its sites will approve it. Raise for what all would refuse."""

    def announce(self, project: PreparedProject, messenger: Messenger) -> None:
        """Say what the sites are asked for."""


@dataclass(frozen=True, slots=True)
class Extension:
    """What the extension's entry point names. Its functions import their code when called."""

    # The command line.
    add_commands: Callable[[typer.Typer], None]
    templates: Path
    """A folder with further templates of ``fedcore init``."""

    # Starting a job.
    analyses: Analyses
    add_codebook: Callable[[Draft, Path | None, Path | None], None]
    """Completes a job that runs on this machine, given the folders of its code and its data."""
    load_preparation: Callable[[], SitePreparation]
    open_hub: Callable[[Path, Messenger], Backend]
    open_cluster: Callable[[Target, Messenger, str], AbstractContextManager[Backend]]
    """Returns the backend of a namespace that may have sites, given the program's name."""

    # The processes of a job.
    load_site_service: Callable[[], MakeSiteService]
    """Returns the part of a coordinator that answers sites."""
    load_site_parts: Callable[[WorkerOptions], SiteParts]
    """Returns the gate and the identity of a site's worker."""
    serve_gateway: Callable[[], int]
    """Offers the jobs of a cluster to their sites, and returns the exit code."""

    # Results.
    describe_disclosure: Callable[[Spec], list[str]]
    """Returns sentences on what a job's outputs can show of a site's records."""
    write_job_report: Callable[[Path, RunSummary], Path]
    write_study_report: Callable[[Sequence[Path], Path, str], list[str]]
    """Writes one page on several runs, given its file and title, and returns notes on them."""
    adapt_evaluation: Callable[[dict[str, Any], FederatedJob, Path, Sequence[str]], list[str]]
    """Changes the spec of a job that evaluates a finished one, given that job, its run directory
    and the sites that will evaluate. Returns warnings."""
    export_table_model: Callable[[Path, Path], None]
    """Writes the model in a file to a new folder."""


def require_extension(subject: str) -> Extension:
    """Return the extension, which a feature such as ``--on hub`` needs.

    Raises
    ------
    JobError
        It is not installed, or is of another version.
    """
    try:
        extension: Extension = load_extension(subject)
    except ExtensionError as error:
        raise JobError(str(error)) from None
    return extension


def find_extension() -> Extension | None:
    """Return the extension, or None if it is not installed. Raise like `require_extension`."""
    return None if locate_extension() is None else require_extension("")


def extension_for(draft: Draft, folder: Path | None) -> Extension | None:
    """Return the extension if a job has sites, a study or an analysis, and otherwise None.

    The job may be invalid. ``folder`` is that of its file.

    Raises
    ------
    InvalidJobError
        The job needs the extension, which is not installed or is of another version.
    """
    # These are slow to import.
    from fedcore.spec.loading import InvalidJobError
    from fedcore.spec.sections.study import find_study_file

    field: tuple[str, ...]
    match draft.data:
        case {"spec": {"workers": {"sites": [_, *_]}}}:
            field = ("spec", "workers", "sites")
            subject = "a job with sites"
        case {"spec": {"task": {"analysis": str()}}}:
            field = ("spec", "task", "analysis")
            subject = "a built-in analysis"
        case {"spec": {"study": dict()}}:
            field = ("spec", "study")
            subject = "a job with a study"
        case _ if folder is not None and find_study_file(folder) is not None:
            field = ("spec", "study")
            subject = f"a job with the study {find_study_file(folder)}"
        case _:
            return None
    try:
        extension: Extension = load_extension(subject)
    except ExtensionError as error:
        draft.add(field, str(error))
        raise InvalidJobError(draft.problems) from None
    return extension
