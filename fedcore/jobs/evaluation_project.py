"""Turn a finished run into the project of a job that only evaluates its model."""

from __future__ import annotations

import shutil
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.project import project_files
from fedcore._util.installation import is_analysis
from fedcore.extension import require_extension
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.launch import read_project_folder
from fedcore.jobs.local.runs import find_model, find_or_copy_run
from fedcore.jobs.preparation import find_data_files
from fedcore.protocol.run_files import BEST_MODEL, HUB_ARCHIVE, JOB, MODEL
from fedcore.protocol.strategy import FLOWER_ENTRYPOINTS
from fedcore.runs.agreed_values import read_logged_values
from fedcore.runs.stored_job import load_stored_job
from fedcore.shipping.archive import unpack
from fedcore.shipping.errors import ProjectError
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.field_types import MAX_JOB_NAME_LENGTH
from fedcore.spec.loading import InvalidJobError, dump_yaml
from fedcore.spec.sections.study import STUDY_FILE

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.jobs.interface import Messenger
    from fedcore.spec import FederatedJob

_SUFFIX = "-validation"
_INHERITED: dict[str, Any] = {
    "task": True,
    "seed": True,
    "profile": True,
    "workers": {"image", "template"},
    "coordinator": {"image": True, "template": True, "checkpoint": {"ephemeral"}},
    "quorum": {"round_timeout_seconds"},
}
"""The parts of a spec that concern neither the training nor its data."""


class EvaluationProject(NamedTuple):
    """A job file, the folder with its code, and the directory of the run that it evaluates."""

    file: Path
    code: Path
    trained_run: Path


class TargetCluster(NamedTuple):
    """The cluster on which an evaluation will run."""

    trained_job: str | None
    """The name of its job that has trained the model. None if it has no such job."""


@contextmanager
def evaluation_project(
    run: str,
    project: Path | None,
    messenger: Messenger,
    *,
    best: bool,
    sites: Sequence[str] = (),
    cluster: TargetCluster | None = None,
) -> Iterator[EvaluationProject]:
    """Yield a temporary project.

    Parameters
    ----------
    run : str
        As for `find_or_copy_run`.
    project : Path or None
        Folder with the task's code. By default, the code that a hub has kept, or the folder from
        which a local run was started.
    messenger : Messenger
        Is warned of sites that have trained the model.
    best : bool
        Evaluate the best model instead of the last.
    sites : sequence of str
        The sites that will evaluate. If there are any, the code is copied to the job file's folder.
        So is the model, unless its agreed values are only in its run directory.
    cluster : TargetCluster, optional
        Without it, sites are asked through a hub.

    Raises
    ------
    JobError
        The run has no model that can be evaluated, or its code cannot be found.
    """
    ships = bool(sites)
    with TemporaryDirectory(prefix="fedcore-evaluate-") as temporary:
        folder = Path(temporary, "project")
        try:
            run_dir = find_or_copy_run(run, messenger)
            model = find_model(run_dir, best=best)
            job = load_stored_job(run_dir)
            source = _choose_source(model, cluster, messenger) if ships else str(model.absolute())
            data = evaluation_job(job, source, hash_file(model), ships=ships)
            warnings = []
            if ships or job.spec.needs_studies:
                extension = require_extension("an evaluation at sites, or of a study's job,")
                warnings = extension.adapt_evaluation(data["spec"], job, run_dir, sites)
            code = find_code(job, run_dir, project, folder)
        except (ValueError, OSError, InvalidJobError, ProjectError) as error:
            raise JobError(str(error)) from None
        for warning in warnings:
            messenger.say(f"warning: {warning}")
        folder.mkdir(exist_ok=True)
        # Sites get one folder, so the code and the model have to be beside the job file.
        if ships:
            if code != folder:
                _copy_code(code, folder)
                (folder / STUDY_FILE).unlink(missing_ok=True)  # the job has its study already
            (folder / MODEL).unlink(missing_ok=True)  # the code's own would go to the sites
            # A regression has its coefficients in the job's parameters instead.
            if data["spec"]["task"].get("initialWeights") == MODEL:
                shutil.copyfile(model, folder / MODEL)
            code = folder
        (folder / JOB).write_text(dump_yaml(data), "utf-8")
        yield EvaluationProject(folder / JOB, code, run_dir)


def _choose_source(model: Path, cluster: TargetCluster | None, messenger: Messenger) -> str:
    """Return ``task.initialWeights`` for an evaluation at sites. `MODEL` stands for a copy."""
    if not read_logged_values(model.parent).is_withheld:
        return MODEL
    # The coordinator needs hashes that must not be in the folder, since that goes to the sites.
    if cluster is None:
        return str(model.absolute())
    if cluster.trained_job is not None:
        return f"job:{cluster.trained_job}" + ("/best" if model.name == BEST_MODEL else "")
    messenger.say(
        "warning: the sites' classes are not compared with the model's, because only "
        f"{model.parent} has their hashes; if a job of this cluster has trained the model, name "
        "that job instead"
    )
    return MODEL


def evaluation_job(job: FederatedJob, model: str, sha256: str, *, ships: bool) -> dict[str, Any]:
    """Return a job in which one worker evaluates a model with the task that has trained it.

    Raise ValueError if that task cannot.
    """
    entrypoint = job.spec.task.worker_entrypoint
    if is_analysis(entrypoint) and entrypoint == BUILT_IN_ANALYSES["statistics"].task:
        raise ValueError(f"{job.name} computed statistics, so it has no model to evaluate")
    if entrypoint.startswith(FLOWER_ENTRYPOINTS):
        raise ValueError(
            f"{job.name} is a Flower app, which evaluates only through its own strategy"
        )

    spec = job.spec.model_dump(
        mode="json", by_alias=True, include=_INHERITED, exclude_defaults=True
    )
    spec["task"] |= {"initialWeights": model, "initialWeightsSha256": sha256}
    spec["workers"] |= {"replicas": 1, "evaluators": 1}
    # This parameter names the training data, which --data replaces. Sites keep it, unless it names
    # a different file for each worker.
    if not ships or "{index}" in job.spec.task.parameters.get("table", ""):
        spec["task"].get("parameters", {}).pop("table", None)

    metadata = job.metadata.model_dump(include={"namespace", "labels"}, exclude_none=True)
    room = MAX_JOB_NAME_LENGTH - len(_SUFFIX)
    metadata["name"] = job.name.removesuffix(_SUFFIX)[:room] + _SUFFIX
    return {"apiVersion": job.api_version, "kind": job.kind, "metadata": metadata, "spec": spec}


def find_code(job: FederatedJob, run_dir: Path, project: Path | None, folder: Path) -> Path:
    """Return the folder of the task's code.

    That is ``folder`` if the code had to be unpacked, or is built in or installed.
    """
    if is_analysis(job.spec.task.worker_entrypoint):
        if project is not None:
            raise ValueError(
                f"{job.name} is a built-in analysis, which has no code; leave out --project"
            )
        return folder
    # A hub keeps the code that it has shipped.
    archive = run_dir / HUB_ARCHIVE
    if project is None and archive.exists():
        unpack(archive.read_bytes(), None, folder)
        return folder
    source = project or read_project_folder(run_dir)
    # The job has never had a folder, so its code is installed.
    if source is None and job.spec.project is None:
        return folder
    if source is None or not source.is_dir():
        place = f" in {source}" if source else ""
        raise ValueError(
            f"cannot find the code of {job.name}{place}; name its folder with --project"
        )
    return source.resolve()


def _copy_code(source: Path, target: Path) -> None:
    """Copy a project without the tables that it may have been trained on."""
    for path in project_files(source):
        if find_data_files([path.name]):
            continue
        copy = target / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        # Ignore files have been applied already, and might exclude the model.
        if path.name not in {".gitignore", ".fedcoreignore"}:
            shutil.copy(path, copy)
