"""Turn a finished run into the project of a job that only evaluates its model.

Both ``evaluate`` commands use this.
"""

from __future__ import annotations

import shutil
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.project import project_files
from fedcore.federation.hub.jobs import HubJob
from fedcore.jobs.local.resume_command import read_project_folder
from fedcore.jobs.local.runs import find_model, find_run
from fedcore.jobs.preparation import find_data_files
from fedcore.protocol.run_files import JOB, MODEL
from fedcore.reporting.write_report import NoRunError
from fedcore.shipping.archive import unpack
from fedcore.shipping.errors import ProjectError
from fedcore.spec import Study
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import InvalidJobError, dump_yaml, load_job
from fedcore.tasks.job_disclosure_level import ANALYSES
from fedcore.tasks.project_lookup import FLOWER_ENTRYPOINTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.spec import FederatedJob

_METRICS = (
    "roc_auc",
    "brier_score",
    "calibration",
    "calibration_slope",
    "calibration_intercept",
    "rmse",
    "r2",
    "concordance",
)
"""What a validation asks the sites for, in addition to the metrics of the training."""
_SUFFIX = "-validation"
_KEPT: dict[str, Any] = {
    **dict.fromkeys(("task", "seed", "profile"), True),
    "workers": {"image", "template", "code"},
    "coordinator": {"image": True, "template": True, "checkpoint": {"ephemeral"}},
    "quorum": {"round_timeout_seconds"},
}
"""The parts of a spec that concern neither the training nor its data."""


class EvaluationProject(NamedTuple):
    """A job file, and the folder with its code."""

    file: Path
    code: Path


@contextmanager
def evaluation_project(
    run: str, project: Path | None, *, best: bool, ships: bool, sites: str = ""
) -> Iterator[EvaluationProject]:
    """Yield a temporary project.

    Parameters
    ----------
    run : str
        As for `find_run`.
    project : Path or None
        Folder with the task's code. By default, the code that a hub has kept, or the folder from
        which a local run was started.
    best : bool
        Evaluate the best model instead of the last.
    ships : bool
        Whether the job runs elsewhere. Code and model are then copied to the job file's folder.
    sites : str
        The sites that will evaluate, separated by commas. A warning names those that have trained
        the model.

    Raises
    ------
    ValueError
        The run has no model that can be evaluated, or its code cannot be found.
    """
    with TemporaryDirectory(prefix="fedcore-evaluate-") as temporary:
        folder = Path(temporary, "project")
        try:
            run_dir = find_run(run, download=True)
            model, job = find_model(run_dir, best=best), load_job(run_dir / JOB)
            data = evaluation_job(
                job, MODEL if ships else str(model.absolute()), hash_file(model), ships=ships
            )
            code = _find_code(job, run_dir, project, folder)
        except (NoRunError, InvalidJobError, ProjectError) as error:
            raise ValueError(str(error)) from None
        workers, named = job.spec.workers, {name.strip() for name in sites.split(",")}
        if trained := [
            site.name
            for site in workers.sites
            if site.name in named and min(site.slots) < workers.trainers
        ]:
            problem = (
                "so the results are optimistic unless the dataset now contains different rows; "
                "this is not an external validation"
            )
            print(
                f"warning: {', '.join(trained)} took part in training, {problem}", file=sys.stderr
            )
        folder.mkdir(exist_ok=True)
        if ships:
            _copy_code(code, folder)
            shutil.copyfile(model, folder / MODEL)
        (folder / JOB).write_text(dump_yaml(data), "utf-8")
        yield EvaluationProject(folder / JOB, folder if ships else code)


def evaluation_job(job: FederatedJob, model: str, sha256: str, *, ships: bool) -> dict[str, Any]:
    """Return a job in which one worker evaluates a model with the task that has trained it.

    Raise ValueError if that task cannot.
    """
    entrypoint = job.spec.task.worker_entrypoint
    if entrypoint == BUILT_IN_ANALYSES["statistics"].task:
        raise ValueError(f"{job.name} computed statistics, so it has no model to evaluate")
    if entrypoint.startswith(FLOWER_ENTRYPOINTS):
        raise ValueError(
            f"{job.name} is a Flower app, which evaluates only through its own strategy"
        )
    spec = job.spec.model_dump(mode="json", by_alias=True, include=_KEPT, exclude_defaults=True)
    spec["task"] |= {"initialWeights": model, "initialWeightsSha256": sha256}
    spec["workers"] |= {"replicas": 1, "evaluators": 1}
    # It names the training data.
    if not ships or "{index}" in job.spec.task.parameters.get("table", ""):
        spec["task"].get("parameters", {}).pop("table", None)
    if ships or job.spec.study is not None:
        study = job.spec.study or Study()
        purpose = (
            f"Measure how well the finished model of {job.name} predicts on this site's data. "
            "Nothing is trained."
        )
        main = (job.spec.evaluation.metric or "").removeprefix("test_")
        spec["study"] = study.model_dump(by_alias=True) | {
            "title": f"Validation: {study.title or job.name}"[:200],
            "purpose": (
                f"{purpose}{study.purpose and f' The purpose of that job was: {study.purpose}'}"
            )[:2000],
            "metrics": list(dict.fromkeys(filter(None, [main, *study.metrics, *_METRICS]))),
        }
    metadata = job.metadata.model_dump(include={"namespace", "labels"}, exclude_none=True)
    metadata["name"] = job.name.removesuffix(_SUFFIX)[: 45 - len(_SUFFIX)] + _SUFFIX
    return {"apiVersion": job.api_version, "kind": job.kind, "metadata": metadata, "spec": spec}


def _find_code(job: FederatedJob, run_dir: Path, project: Path | None, folder: Path) -> Path:
    """Return the folder of the task's code.

    That is ``folder`` if the code had to be unpacked, or is built in or installed.
    """
    if job.spec.task.worker_entrypoint.startswith(ANALYSES):
        if project is not None:
            raise ValueError(
                f"{job.name} is a built-in analysis, which has no code; leave out --project"
            )
        return folder
    if project is None and (archive := HubJob(run_dir).archive).exists():
        unpack(archive.read_bytes(), None, folder)
        return folder
    found = project or read_project_folder(run_dir)
    if found is None and job.spec.project is None:
        return folder
    if found is None or not found.is_dir():
        raise ValueError(
            f"cannot find the code of {job.name}{f' in {found}' if found else ''}; name its "
            "folder with --project"
        )
    return found.resolve()


def _copy_code(source: Path, target: Path) -> None:
    """Copy a project without the tables that it may have been trained on."""
    for path in project_files(source) if source != target else ():
        if not find_data_files([path.name]):
            (copy := target / path.relative_to(source)).parent.mkdir(parents=True, exist_ok=True)
            # They have been applied, and might exclude the model.
            if path.name not in {".gitignore", ".fedcoreignore"}:
                shutil.copy(path, copy)
