"""``fedcore export``: write a model on tables, or let a job's script save its model."""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import typer

from fedcore._util.files.data_path import data_of_worker
from fedcore._util.files.project import is_tool_folder
from fedcore._util.text import first_names, printable
from fedcore.cli.finished_model import REFUSALS, locate_model, refuse
from fedcore.extension import find_extension
from fedcore.integrations.scripts.export.run import export_script
from fedcore.jobs.evaluation_project import find_code
from fedcore.jobs.local.environment import DATA_VARIABLE, worker_variables
from fedcore.jobs.local.launch import read_launch
from fedcore.protocol.run_files import EVENTS, JOB, SITE_REPORT
from fedcore.runs.model_files import describe_loading
from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from fedcore.spec import FederatedJob

_MAX_FILES = 12


@dataclass(frozen=True, slots=True)
class ScriptOptions:
    """The options of the command that apply only to a script."""

    project: Path | None = None
    data: Path | None = None
    overrides: tuple[tuple[str, str], ...] = ()
    is_confirmed: bool = False


def export(run: str, folder: Path, options: ScriptOptions, *, best: bool) -> int:
    """Write the folder. Return 0, or 2 if the model cannot be exported."""
    try:
        model = locate_model(run, best=best)
        job = _find_job(model, options)
        if job is None or job.spec.task.script is None:
            _export_table_model(model, folder, options)
        else:
            _export_with_script(job, model, folder, options)
    except (*REFUSALS, ProjectError) as error:
        return refuse(error)
    return 0


def _find_job(model: Path, options: ScriptOptions) -> FederatedJob | None:
    """Return the job of the model's run, or else that of the given project."""
    is_in_run = model.with_name(EVENTS).exists() and model.with_name(JOB).exists()
    folder = model.parent if is_in_run else options.project
    return None if folder is None else load_job(folder / JOB, options.overrides)


def _export_table_model(model: Path, folder: Path, options: ScriptOptions) -> None:
    if options.project or options.data or options.overrides:
        raise ValueError(
            "--project, --data and --set apply only to the model of a script; for a model file "
            "outside its run, --project must name the folder with the job and its script"
        )
    extension = find_extension()
    if extension is None:
        raise ValueError(f"a task's model needs no export; {describe_loading(model)}")
    extension.export_table_model(model, folder)
    names = ", ".join(sorted(path.name for path in folder.iterdir()))
    print(f"created {folder}: {names}")
    requirements = shlex.quote(str(folder / "requirements.txt"))
    script = shlex.quote(str(folder / "predict.py"))
    print(f"next: pip install -r {requirements} && python {script} TABLE")


def _export_with_script(
    job: FederatedJob, model: Path, folder: Path, options: ScriptOptions
) -> None:
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ValueError(f"{folder} exists and is not an empty folder; choose another name")
    # A script may also read this variable itself.
    data = options.data or os.environ.get(DATA_VARIABLE) or _find_training_data(model)
    data_path = data_of_worker(Path(data).absolute(), 0) if data else None
    if data_path is not None:
        os.environ[DATA_VARIABLE] = str(data_path)

    name = job.spec.task.worker_entrypoint
    with TemporaryDirectory(prefix="fedcore-code-") as temporary:
        project = find_code(job, model.parent, options.project, Path(temporary, "project"))
        if not (project / name).is_file():
            raise ValueError(f"cannot find the script {name}; name its project with --project")
        is_own = _is_own(project / name, model, options.project)
        has_own_variables = _has_own_variables(job, project, model, options)
        if not options.is_confirmed and not (is_own and has_own_variables):
            _ask(project / name, job)
        print(printable(f"running {name} without training, in a temporary copy"), file=sys.stderr)
        os.environ.update(worker_variables(job.spec), FEDCORE_EXPORT="1")
        result = export_script(job.spec, project, model, data_path, folder)

    print(printable(f"created {folder}: {first_names(result.files, _MAX_FILES)}"))
    if result.with_global_model:
        files = first_names(result.with_global_model, _MAX_FILES)
        print(printable(f"the global weights are in {files}"))
    if result.sums:
        sums = first_names(result.sums, _MAX_FILES)
        print(printable(f"the script got the sites' totals for {sums}"))
    else:
        print(
            "if the script fits a scaler, even inside a checkpoint, that is not the sites'; to "
            "export theirs, train with fedcore.fit_across_sites"
        )
    for remark in result.remarks:
        print(printable(remark), file=sys.stderr)


def _find_training_data(model: Path) -> Path | None:
    """Return the data of the first worker of a local run, if it is still there."""
    launch = read_launch(model.parent)
    if launch is None or not launch.environment.get(DATA_VARIABLE):
        return None
    data = data_of_worker(Path(launch.directory, launch.environment[DATA_VARIABLE]), 0)
    return data if data is not None and data.exists() else None


def _is_own(script: Path, model: Path, project: Path | None) -> bool:
    """Return whether a script is among the user's own files, and not one that a run has brought.

    A run directory from someone else can name any file of this machine as its script.
    """
    is_at_site = model.with_name(SITE_REPORT).exists() and not model.with_name(EVENTS).exists()
    own_folder = (project or Path.cwd()).resolve()
    folders = script.resolve().parents
    if is_at_site or own_folder not in folders:
        return False
    between = folders[: folders.index(own_folder)]
    return model.parent.resolve() not in between and not any(map(is_tool_folder, between))


def _has_own_variables(
    job: FederatedJob, project: Path, model: Path, options: ScriptOptions
) -> bool:
    """Return whether a job sets no variables but those in the user's own job file.

    With a variable such as ``PYTHONPATH``, a run from someone else could make any script run its
    code.
    """
    if not job.spec.workers.env:
        return True
    file = project / JOB
    if not (file.is_file() and _is_own(file, model, options.project)):
        return False
    return load_job(file, options.overrides).spec.workers.env == job.spec.workers.env


def _ask(script: Path, job: FederatedJob) -> None:
    command = f"{script} {job.spec.task.worker_parameters.get('args', '')}".strip()
    if job.spec.workers.env:
        command += f" with the run's {', '.join(entry.name for entry in job.spec.workers.env)}"
    warning = printable(
        f"this runs {command}, which may be another party's code, and can read your files and use "
        "the network"
    )
    if not sys.stdin.isatty():
        raise ValueError(f"{warning}; if you trust it, pass --yes")
    print(warning, file=sys.stderr)
    typer.confirm("Run it?", abort=True, err=True)
