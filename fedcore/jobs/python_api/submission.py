"""Turn the arguments of `fedcore.run` into a project, and submit it."""

from __future__ import annotations

import ast
import copy
import os
import shutil
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from fedcore._util.files.project import project_digest, project_files
from fedcore._util.files.sync import write_atomically
from fedcore._util.installation import is_own_code
from fedcore._util.text import printable
from fedcore.integrations.flower.detection import is_flower_app
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.local.backend import LocalBackend
from fedcore.jobs.local.plan import usable_cores
from fedcore.jobs.local.runs import RUNS
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.jobs.preparation import check_not_run_directory
from fedcore.jobs.python_api.task_module import MODULE
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, JOB, TASK_CHECKSUM
from fedcore.runs.directory import open_run_directory
from fedcore.runs.event_reader import read_end
from fedcore.simulation.job import simulate
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.loading import Draft, InvalidJobError, apply, check_draft, dump_yaml, read_job
from fedcore.tasks.code_digest import hash_code, hash_imported_code

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.jobs.interface import Backend, JobHandle


@dataclass(frozen=True, slots=True)
class PythonProject:
    """A job as the arguments of `fedcore.run` describe it."""

    job: Path | Mapping[str, Any]
    """A job file, or part of the content of one."""
    name: str
    """The name of the job, unless it has one."""
    assignments: tuple[tuple[str, str], ...]
    files: Mapping[str, bytes]
    """The modules and values that were generated from a notebook or script, by file name."""

    @property
    def folder(self) -> Path | None:
        """The folder of the job file, if there is one."""
        return self.job.absolute().parent if isinstance(self.job, Path) else None

    def read(self) -> Draft:
        """Return the job without the assignments."""
        if not isinstance(self.job, Path):
            data: dict[str, Any] = {"apiVersion": API_VERSION, "kind": KIND}
            data |= copy.deepcopy(dict(self.job))
            data["metadata"] = {"name": self.name} | data.get("metadata", {})
            data["spec"] = {"rounds": 10, "workers": {"replicas": 4}} | data.get("spec", {})
            return Draft("job", data)
        if is_flower_app(self.job):
            raise JobError(
                f"{self.job} is a Flower app; run it with the command `fedcore run`, or write its "
                "job.yaml (docs/guides/flower.md)"
            )
        return read_job(self.job)


def submit_locally(
    project: PythonProject, run_dir: Path | None, *, report: bool, simulated: bool
) -> JobHandle:
    """Write the job and its generated files to a run directory, and start it there."""
    draft = project.read()
    apply(draft, project.assignments)
    if simulated:
        simulate(draft, usable_cores())
    job = check_draft(draft)
    # A relative path would start at the job file, which will be in the run directory.
    if job.spec.task.start_path is not None:
        weights = (project.folder or Path.cwd()) / job.spec.task.start_path
        apply(draft, [("spec.task.initialWeights", str(weights))])
        job = check_draft(draft)

    checksum = _task_checksum(job.spec.task.worker_entrypoint, project)
    if run_dir is not None and not _may_be_corrected(run_dir, project):
        _check_same_task(run_dir, checksum)
    with closing(open_run_directory(job, run_dir, RUNS)) as directory:
        for name, content in {**project.files, TASK_CHECKSUM: checksum.encode()}.items():
            write_atomically(directory.path / name, content)

    # The workers import from wherever this process does.
    search_path = [str(Path(entry).absolute()) for entry in sys.path]
    if project.folder is not None:
        search_path.insert(0, str(project.folder))
    options = [f"--run-dir={directory.path}", "--report" if report else "--no-report"]
    # As with ``fedcore run``, a project's task finds its tables beside the job file.
    if project.folder is not None and not project.files:
        options.append(f"--job-dir={project.folder}")
        search_path.insert(0, str(directory.path.absolute()))  # for `resume_with_code`
    file = directory.path / JOB
    try:
        return LocalBackend(TerminalMessenger()).submit(
            RunRequest(file), options, {"PYTHONPATH": os.pathsep.join(search_path)}
        )
    except JobError as error:
        if run_dir is None:
            shutil.rmtree(directory.path)
        raise _without_file(error, file) from None


def submit_elsewhere(
    project: PythonProject,
    backend: Backend,
    sites: Sequence[str],
    validation_sites: Sequence[str],
    *,
    upload_data: bool,
) -> JobHandle:
    """Ship a project to a hub or a cluster. Generated files need a temporary folder for that."""
    has_name = isinstance(project.job, Path) or "name" in project.job.get("metadata", {})
    request = RunRequest(
        Path(),
        project.assignments,
        tuple(sites),
        tuple(validation_sites),
        may_rename=not has_name,
        upload_data=upload_data,
    )
    if isinstance(project.job, Path) and not project.files:
        return backend.submit(replace(request, path=project.job))

    draft = project.read()
    if draft.problems:
        raise InvalidJobError(draft.problems)
    with TemporaryDirectory() as folder:
        _gather_files(project, project.folder, Path(folder))
        file = Path(folder, JOB)
        file.write_text(dump_yaml(draft.data), "utf-8")
        try:
            return backend.submit(replace(request, path=file))
        except JobError as error:
            raise _without_file(error, file) from None


def resume_with_code(
    job: JobHandle,
    files: Mapping[str, bytes],
    folder: Path | None,
    assignments: tuple[tuple[str, str], ...],
    *,
    upload_data: bool,
) -> None:
    """Continue a job with newly generated files, and with those of a folder if there is one."""
    spec = job.definition().spec.model_dump(mode="json", by_alias=True, exclude_unset=True)
    project = PythonProject({"spec": spec}, job.name, assignments, files)
    if job.place != "local":
        with TemporaryDirectory() as shipped:
            _gather_files(project, folder, Path(shipped))
            job.resume(project=Path(shipped), assignments=assignments, upload_data=upload_data)
        return

    if folder is not None:
        raise JobError("a local run takes either a task and a strategy, or a project")
    # A worker that restarts must not find other code than the rest.
    if not job.summary().has_ended:
        raise JobError(f"{job.name} is still running; stop it first")
    run_dir = job.files()
    contents = dict(files)
    if f"{MODULE}.py" in files:
        contents[TASK_CHECKSUM] = _task_checksum(MODULE, project).encode()
    paths = [run_dir / name for name in contents]
    earlier = {path: path.read_bytes() for path in paths if path.exists()}
    for name, content in contents.items():
        write_atomically(run_dir / name, content)
    try:
        job.resume(assignments=assignments)
    except JobError:
        # The directory must keep the code that has trained its model.
        for path, content in earlier.items():
            write_atomically(path, content)
        raise


def _gather_files(project: PythonProject, folder: Path | None, target: Path) -> None:
    """Fill ``target`` with the generated files, and those of a folder or the current one."""
    source = folder or Path.cwd()
    names = _find_needed_files(project, source)
    if folder is not None:
        check_not_run_directory(folder)
        names.update(str(path.relative_to(source)) for path in project_files(source))
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source / name, target / name)
    for name, content in project.files.items():
        (target / name).write_bytes(content)


def _find_needed_files(project: PythonProject, source: Path) -> set[str]:
    """Return the relative paths of the files in a folder that have to go with a job.

    A notebook's folder may have anything, so only the modules that the job imports go, with the
    requirements and the start weights.
    """
    draft = project.read()
    apply(draft, project.assignments)
    spec = draft.data["spec"]
    task = spec.get("task") or {}
    names = {"requirements.txt", task.get("initialWeights") or ""}
    for section in (task, spec.get("strategy") or {}):
        if section.get("entrypoint"):
            names.update(hash_code(section["entrypoint"], source))
    for name, content in project.files.items():
        if name.endswith(".py"):
            names.update(hash_imported_code(content, source))
    # The others are installed, or their absence is reported later.
    return {name for name in names if _is_project_file(name, source)}


def _is_project_file(name: str, folder: Path) -> bool:
    """Return whether a path names a file inside a folder, other than one of FedCore itself."""
    path = Path(name)
    if path.is_absolute() or ".." in path.parts:
        return False
    return (folder / path).is_file() and not is_own_code(name)


def _without_file(error: JobError, file: Path) -> JobError:
    """Return an error whose problems do not point into a job file that the user has not written."""
    lines = []
    for problem in error.problems:
        if problem.file != str(file):
            lines.append(problem.describe(override_prefix=""))
        elif problem.field:
            lines.append(printable(f"{problem.field}: {problem.message}"))
        else:
            lines.append(printable(problem.message))
    return JobError("\n".join(lines)) if lines else error


def _task_checksum(entrypoint: str, project: PythonProject) -> str:
    """Return the digest of a task's code. The comments of a generated module do not count."""
    source = project.files.get(f"{MODULE}.py")
    if source is None:
        return project_digest(hash_code(entrypoint, project.folder))
    code = ast.unparse(ast.parse(source))
    return project_digest(hash_imported_code(source, project.folder) | {MODULE: code})


def _may_be_corrected(run_dir: Path, project: PythonProject) -> bool:
    """Return whether a run has failed in a way that may need a change to the task's module."""
    end = read_end(run_dir)
    if end is None or end.phase is not Phase.FAILED:
        return False
    # A strategy may share the module of the task, unless that module was generated.
    return end.reason != EndReason.STRATEGY_FAILED or f"{MODULE}.py" not in project.files


def _check_same_task(run_dir: Path, checksum: str) -> None:
    """Raise `JobError` if the directory contains a run of different code."""
    try:
        started_with = (run_dir / TASK_CHECKSUM).read_text("ascii")
    except OSError:
        return
    if started_with != checksum and (run_dir / EVENTS).exists():
        raise JobError(
            f"{run_dir} contains a run whose task had different code or values; undo the change, "
            "or choose another directory"
        )
