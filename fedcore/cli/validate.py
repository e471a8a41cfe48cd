"""``fedcore validate``: check job files without a cluster.

The entrypoint is imported even if other fields are invalid, so that all errors are reported at
once.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.jobs.local.job_files import find_job_file, read_project
from fedcore.reporting.disclosure_wording import describe_disclosure
from fedcore.spec.loading import InvalidJobError, Problem, check_draft, resolved_yaml
from fedcore.tasks.context import Context
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore.tasks.errors import EntrypointError
from fedcore.tasks.project_lookup import find_script

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore._util.process.launcher import Launcher
    from fedcore.spec import FederatedJob
    from fedcore.spec.loading import Draft

_ENTRYPOINT = ("spec", "task", "entrypoint")
_FUNDAMENTAL = frozenset({"apiVersion", "kind", ".".join(_ENTRYPOINT)})
"""If one of these fields is invalid, the entrypoint is not imported."""
_INVALID = 2


def validate(
    paths: Sequence[Path],
    overrides: Sequence[tuple[str, str]] = (),
    *,
    resolved: bool = False,
    trial: bool = False,
) -> int:
    """Check job files and print their errors. Return the exit code: 0, or 2 if a file is invalid.

    With ``trial``, also train one batch of worker 0. With ``resolved``, print each valid job with
    all defaults and the source of each value. ``overrides`` are those of
    `fedcore.spec.loading.load_job`.
    """
    exit_code = 0
    for path in map(find_job_file, paths):
        try:
            draft = read_project(path, overrides)
            job = check_draft_and_entrypoint(draft, path.resolve().parent)
        except InvalidJobError as error:
            print(
                *error.problems, f"error: {count_problems(error, path)}", sep="\n", file=sys.stderr
            )
            exit_code = _INVALID
            continue
        if trial and not _try_task(job, path.resolve().parent):
            print(f"error: the task of {path} does not work", file=sys.stderr)
            exit_code = _INVALID
            continue
        print(
            f"{path}: valid",
            *describe_disclosure(job.spec),
            sep="\n  ",
            file=sys.stderr if resolved else sys.stdout,
        )
        _warn_of_max_norm(job)
        if resolved:
            start = "---\n" if len(paths) > 1 else ""
            print(f"{start}{resolved_yaml(draft, job)}", end="")
    return exit_code


def _warn_of_max_norm(job: FederatedJob) -> None:
    spec = job.spec
    if spec.aggregation.max_norm is not None and spec.masking is not None:
        why = "because a rejected update reveals something about their data"
        refusal = f"sites refuse spec.aggregation.maxNorm with secure aggregation, {why}"
        print(f"warning: {refusal}; use spec.aggregation.clipNorm", file=sys.stderr)


def _try_task(job: FederatedJob, job_dir: Path) -> bool:
    # `fedcore run` imports this module, too, and does not need the worker
    from fedcore.worker.trial import try_task

    return try_task(job.spec, job_dir, data_directory())


def check_draft_and_entrypoint(
    draft: Draft,
    search_dir: Path | None,
    data_dir: Path | None = None,
    launcher: Launcher | None = None,
) -> FederatedJob:
    """Validate a job, import its entrypoint and create the task. Return the job, with an absolute
    path of ``task.initialWeights``.

    Parameters
    ----------
    draft : Draft
        Result of `fedcore.spec.loading.read_job`.
    search_dir : Path or None
        Passed to `fedcore.tasks.entrypoint_check.check_entrypoint`.
    data_dir : Path or None
        Directory of the dataset, if the job will run with one.
    launcher : Launcher or None
        The launcher of the workers, if the job will run.

    Raises
    ------
    InvalidJobError
        The job is invalid, or its task cannot be created.
    """
    entrypoint = _entrypoint(draft)
    try:
        job = check_draft(draft)
    except InvalidJobError as error:
        if entrypoint is None or any(problem.field in _FUNDAMENTAL for problem in error.problems):
            raise
        raise InvalidJobError(
            [*error.problems, *_task_problems(draft, entrypoint, search_dir)]
        ) from None
    spec, problems = job.spec, []
    if (
        search_dir is not None
        and spec.task.initial_weights
        and not Path(spec.task.initial_weights).is_absolute()
    ):
        file = search_dir / spec.task.initial_weights
        if not file.is_file():
            location = draft.location(("spec", "task", "initialWeights"))
            problems.append(
                Problem.at(location, "spec.task.initialWeights", f"there is no file {file}")
            )
        spec = spec.model_copy(
            update={"task": spec.task.model_copy(update={"initial_weights": str(file)})}
        )
        job = job.model_copy(update={"spec": spec})
    context = Context(0, spec.clients, spec.seed, spec.task.parameters, data_dir)
    if spec.task.script is not None:
        problems += _script_problems(draft, spec.task.worker_entrypoint, search_dir)
    else:
        problems += _task_problems(
            draft, spec.task.worker_entrypoint, search_dir, context, launcher
        )
    if spec.strategy is not None and not problems:
        from fedcore.strategy.check import check_strategy  # most jobs do not need it

        if (wrong := check_strategy(spec.step_order, search_dir, launcher)) is not None:
            location = draft.location(("spec", "strategy", "entrypoint"))
            problems.append(
                Problem.at(location, "spec.strategy", wrong.describe(within="strategy"))
            )
    if problems:
        raise InvalidJobError(problems)
    return job


def data_directory() -> Path | None:
    """Return the directory of the dataset, from ``FEDCORE_DATA``."""
    folder = os.environ.get("FEDCORE_DATA")
    return Path(folder) if folder else None


def count_problems(error: InvalidJobError, path: Path) -> str:
    """Return a phrase such as ``2 problems in job.yaml``."""
    return f"{count(len(error.problems), 'problem')} in {path}"


def _entrypoint(draft: Draft) -> str | None:
    value = draft.data
    for name in _ENTRYPOINT:
        value = value.get(name) if isinstance(value, dict) else None
    return value if isinstance(value, str) else None


def _script_problems(draft: Draft, path: str, search_dir: Path | None) -> list[Problem]:
    try:
        find_script(path, search_dir)
    except EntrypointError as error:
        location = draft.location(("spec", "task", "script", "path"))
        return [Problem.at(location, "spec.task.script.path", str(error))]
    return []


def _task_problems(
    draft: Draft,
    entrypoint: str,
    search_dir: Path | None,
    context: Context | None = None,
    launcher: Launcher | None = None,
) -> list[Problem]:
    wrong = check_entrypoint(entrypoint, search_dir, context=context, launcher=launcher)
    if wrong is None:
        return []
    path: tuple[str, ...] = _ENTRYPOINT
    if wrong.parameter is not None:
        path = ("spec", "task", "parameters", wrong.parameter)
    location = draft.location(path)
    return [Problem.at(location, ".".join(path), wrong.message)]
