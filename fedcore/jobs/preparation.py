"""Prepare a project for a hub or a cluster, and find its mistakes before anything is sent.

A backend calls `prepare_project`, makes its own checks, and then calls `announce`. The project's
code is not imported, because its packages and data may exist only where it runs. For a job with
sites, the extension adds the steps of `fedcore.extension.SitePreparation`.
"""

from __future__ import annotations

import posixpath
import re
import zlib
from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedcore._util.files.project import project_files
from fedcore._util.installation import is_analysis
from fedcore._util.text import count, first_names
from fedcore.extension import extension_for, require_extension
from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import PreparedProject
from fedcore.protocol.run_files import EVENTS, JOB, MODEL
from fedcore.shipping.archive import MAX_BYTES, MAX_UNPACKED_BYTES, pack
from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import InvalidJobError, check_draft, read_job
from fedcore.spec.sections.study import STUDY_FILE
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator
    from pathlib import Path

    from fedcore.extension import SitePreparation
    from fedcore.jobs.interface import Messenger, RunRequest
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec import Spec
    from fedcore.spec.loading import Draft

_DATA_FILE = re.compile(
    r"\.(csv|tsv|parquet|feather|xlsx|jsonl|npy|npz|h5|pkl|pickle|sqlite|db|dcm|nii)(\.gz)?$",
    re.IGNORECASE,
)
_IMAGE_OR_MODEL = re.compile(
    r"\.(png|jpe?g|tiff?|bmp|webp|pt|pth|ckpt|safetensors|keras|onnx)$", re.IGNORECASE
)


def prepare_project(
    request: RunRequest,
    find_sites: Callable[[Draft], Collection[str] | None],
    *,
    for_cluster: bool,
    draft: Draft | None = None,
) -> PreparedProject:
    """Read a job, give it its sites, pack its folder, and check both.

    Parameters
    ----------
    request : RunRequest
    find_sites : callable
        Returns the sites among which the job may choose, or None if it runs without any.
    for_cluster : bool
        Whether the coordinator also gets its files from the archive. That of a hub reads a copy of
        the folder, so its archive is only for the sites.
    draft : Draft, optional
        A job that was submitted earlier and gets new files. The job file is then not read.

    Raises
    ------
    JobError
        The job is invalid, or the project cannot be shipped.
    """
    if draft is not None and request.path.is_dir():
        file = request.path / JOB  # it is not read, so it need not exist
    else:
        file = _find_job_file(request.path)
    folder = file.parent.resolve()
    with refusing_project(file):
        if draft is None:
            draft = read_job(file, request.assignments)
            extension = extension_for(draft, folder)
            if extension is not None:
                extension.load_preparation().add_study(draft, folder)
        members = find_sites(draft)
        if members is not None:
            _load_site_steps().choose_sites(draft, members, request)
        spec = check_draft(draft).spec
        if spec.task.copies_start_model and not for_cluster:
            problem = "a hub takes neither a URL nor a job; name a file, which may have any size"
            raise_problems(draft, [("task.initialWeights", problem)])

        files = _list_files(spec, folder, file.name, for_cluster=for_cluster)
        names = [path.relative_to(folder).as_posix() for path in files]
        for_sites = bool(spec.workers.sites) and has_entrypoint(names, spec.task.worker_entrypoint)
        archive = None
        requirements = []
        if for_cluster or for_sites:
            from fedcore.shipping.requirements import read_requirements  # slow to import

            check_not_run_directory(folder)
            _check_start_file_fits(spec, folder, files)
            archive = pack(folder, files)
            requirements = read_requirements(file.parent)
        project = PreparedProject(
            file, draft, spec, files, archive, requirements, for_sites, request.upload_data
        )

        if for_cluster and archive is not None:
            _check_named_files(spec, folder, archive)
        if spec.workers.sites:
            project = _load_site_steps().check_project(project)
    return project


def check_not_run_directory(folder: Path) -> None:
    """Raise `JobError` if a folder that is to be shipped has the results of a run."""
    if (folder / EVENTS).exists() and (folder / MODEL).exists():
        raise JobError(f"{folder} is a run directory; name the folder with the task's code")


def announce(project: PreparedProject, messenger: Messenger) -> None:
    """Say what is sent. Ask before data leaves this machine, because that cannot be undone.

    Raises
    ------
    JobError
        The user has said no, or cannot be asked.
    """
    archive = project.archive
    if archive is not None and archive.names:
        verb = "the sites get" if project.for_sites else "shipping"
        files = count(len(archive.names), "file")
        messenger.say(f"{verb} {files}: {first_names(archive.names, 50)}")
    if archive is not None and archive.secrets:
        messenger.say(
            f"note: left out, because they look like credentials: {', '.join(archive.secrets)}"
        )
    if project.spec.workers.sites:
        _load_site_steps().announce(project, messenger)
    if not project.upload_data:
        _ask_about_data(project, messenger)


def _ask_about_data(project: PreparedProject, messenger: Messenger) -> None:
    """Raise `JobError` unless the user agrees to ship what may be records, or trained on them."""
    names = () if project.archive is None else project.archive.names
    start_file = posixpath.normpath(project.spec.task.start_path or JOB)
    suspects = [
        name
        for name in names
        if name != start_file and (_DATA_FILE.search(name) or _IMAGE_OR_MODEL.search(name))
    ]
    if not suspects:
        return
    messenger.say(
        f"warning: these look like data or trained models: {first_names(suspects, 12)}; files "
        "listed in .fedcoreignore stay here"
    )
    question = "Send them to the sites?" if project.for_sites else "Upload them to the cluster?"
    answer = messenger.confirm(question)
    if answer is None:
        raise JobError(
            f"nothing was submitted, because nobody can be asked about {first_names(suspects, 3)}; "
            "list such files in .fedcoreignore, or if they may leave this computer, pass "
            "--upload-data (in Python, upload_data=True)"
        )
    if not answer:
        raise JobError("nothing was submitted")


def list_study_sites(draft: Draft) -> list[str]:
    """Return the sites that the terms of a job's study name. The job may be invalid."""
    match draft.data:
        case {"spec": {"study": {"terms": {"sites": list(sites)} as terms}}}:
            return [*sites, *terms.get("validationSites", ())]
    return []


def _load_site_steps() -> SitePreparation:
    return require_extension("a job with sites").load_preparation()


def find_data_files(names: Iterable[str]) -> list[str]:
    """Return the files that look like datasets, which an author may not mean to send."""
    return list(filter(_DATA_FILE.search, names))


@contextmanager
def refusing_project(file: Path) -> Iterator[None]:
    """Raise `JobError` for whatever is wrong with a job file or its project."""
    try:
        yield
    except InvalidJobError as error:
        message = f"{count(len(error.problems), 'problem')} in {file}; nothing was submitted"
        raise JobError(message, problems=error.problems) from None
    except (ProjectError, ValueError, OSError) as error:
        raise JobError(f"{error}; nothing was submitted") from None


def raise_problems(draft: Draft, problems: Iterable[tuple[str, str]]) -> None:
    """Raise `InvalidJobError` if there are problems, each a field of the spec with a message."""
    for field, message in problems:
        draft.add(("spec", *field.split(".")), message)
    if draft.problems:
        raise InvalidJobError(draft.problems)


def _find_job_file(path: Path) -> Path:
    file = path / JOB if path.is_dir() else path
    if file.is_file() and not is_flower_app(file):
        return file
    if is_flower_app(file.parent / PYPROJECT):
        raise JobError(
            "a Flower app needs a job file to run elsewhere; save the output of `fedcore validate "
            f"{path} --set spec.workers.replicas=NODES --resolved` as {file.parent / JOB}"
        )
    raise JobError(
        f"{file} does not exist; name a folder with a job.yaml, which `fedcore init` creates, or "
        "a job file"
    )


def _list_files(spec: Spec, folder: Path, job_file: str, *, for_cluster: bool) -> list[Path]:
    # Without the job file, a change of `rounds` keeps the archive's digest, so it can be applied to
    # a running job.
    left_out = [job_file, JOB, STUDY_FILE]
    if not for_cluster:
        # A built-in analysis has no code, and the folder may be full of tables.
        has_own_strategy = spec.strategy is not None and not is_analysis(spec.strategy.entrypoint)
        if is_analysis(spec.task.worker_entrypoint) and not has_own_strategy:
            return []
        # A hub copies the start weights apart from the archive, so they may be of any size.
        left_out.append(spec.task.start_path or JOB)
    left_out_paths = {(folder / name).resolve() for name in left_out}
    return [path for path in project_files(folder) if path.resolve() not in left_out_paths]


def _check_start_file_fits(spec: Spec, folder: Path, files: Collection[Path]) -> None:
    """Raise `ProjectError` if the start file alone is more than a project may have."""
    name = spec.task.start_path
    if name is None or folder / name not in files:
        return
    file = folder / name
    is_too_large = (
        file.stat().st_size > MAX_UNPACKED_BYTES
        or len(zlib.compress(file.read_bytes())) > MAX_BYTES
    )
    if is_too_large:
        raise ProjectError(
            f"spec.task.initialWeights: {name} is too large for a project, which may have "
            f"{MAX_BYTES // 2**20} MiB after compression. Move it out of the folder, and name the "
            "job that has trained it (job:NAME), or a copy in a bucket (s3://BUCKET/KEY)"
        )


def find_source_file(entrypoint: str) -> str:
    """Return the relative path of an entrypoint's module or script."""
    module, colon, _ = entrypoint.partition(":")
    if colon:
        return f"{module.replace('.', '/')}.py"
    return posixpath.normpath(module)


def _check_named_files(spec: Spec, folder: Path, archive: ProjectArchive) -> None:
    """Raise `ProjectError` if the job names a file of the folder that is not in the archive."""
    sources = {"task": find_source_file(spec.task.worker_entrypoint)}
    if spec.strategy is not None:
        sources["strategy"] = find_source_file(spec.strategy.entrypoint)
    # Code that is not in the folder may be in the image.
    needed = {field: name for field, name in sources.items() if (folder / name).exists()}
    weights = spec.task.start_path
    if weights is not None and not posixpath.isabs(weights):
        needed["task.initialWeights"] = posixpath.normpath(weights)

    for field, name in needed.items():
        if name in archive.names:
            continue
        if not (folder / name).exists():
            cause = f"does not exist in {folder}"
        elif name in archive.secrets:
            cause = "looks like credentials"
        else:
            cause = "is ignored or outside the project; see .fedcoreignore"
        raise ProjectError(f"spec.{field} needs {name}, which {cause}")
