"""Check that a job can run on this machine: its fields, its task and its strategy.

The entrypoint is imported even if other fields are invalid, so that all errors are reported at
once.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.data_path import data_of_worker
from fedcore.engine.welcome import make_welcome
from fedcore.extension import extension_for
from fedcore.jobs.local.environment import choose_launcher, data_directory
from fedcore.spec.field_schema import show_field
from fedcore.spec.loading import InvalidJobError, Problem, check_draft
from fedcore.spec.pod_checks import find_pod_problems
from fedcore.tasks.context import Context, context_arguments
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore.tasks.errors import EntrypointError
from fedcore.tasks.project_lookup import find_script

if TYPE_CHECKING:
    from fedcore._util.process.launcher import Launcher
    from fedcore.spec import FederatedJob
    from fedcore.spec.field_schema import FieldPath
    from fedcore.spec.loading import Draft

_ENTRYPOINT = ("spec", "task", "entrypoint")
_FUNDAMENTAL = frozenset({"apiVersion", "kind", ".".join(_ENTRYPOINT)})
"""If one of these fields is invalid, the entrypoint is not imported."""


def check_draft_and_entrypoint(
    draft: Draft,
    search_dir: Path | None,
    launcher: Launcher | None = None,
    *,
    with_data: bool = False,
) -> FederatedJob:
    """Validate a job, import its entrypoint and create the task.

    Return the job, with an absolute path of ``task.initialWeights``.

    Parameters
    ----------
    draft : Draft
        Result of `fedcore.spec.loading.read_job`.
    search_dir : Path or None
        Passed to `fedcore.tasks.entrypoint_check.check_entrypoint`.
    launcher : Launcher or None
        The launcher of the workers, if the job will run.
    with_data : bool
        Whether the task's check gets the path of the data.

    Raises
    ------
    InvalidJobError
        The job is invalid, or its task cannot be created.
    """
    _add_codebook(draft, search_dir)
    entrypoint = _read_entrypoint(draft)
    try:
        job = check_draft(draft)
    except InvalidJobError as error:
        if entrypoint is None or any(problem.field in _FUNDAMENTAL for problem in error.problems):
            raise
        import_problems = _task_problems(draft, entrypoint, search_dir)
        raise InvalidJobError([*error.problems, *import_problems]) from None

    spec = job.spec
    launcher = choose_launcher(spec, launcher)
    problems = [_problem(draft, *problem) for problem in find_pod_problems(spec)]

    # A relative path of the initial weights starts at the job file, not where the processes run.
    weights = spec.task.start_path
    if search_dir is not None and weights and not Path(weights).is_absolute():
        file = search_dir / weights
        if not file.is_file():
            field = ("spec", "task", "initialWeights")
            problems.append(_problem(draft, field, f"there is no file {file}"))
        task = spec.task.model_copy(update={"initial_weights": str(file)})
        spec = spec.model_copy(update={"task": task})

    # A script trains when it is imported, so it is only looked for. A task is created for worker 0.
    entrypoint = spec.task.worker_entrypoint
    if spec.task.script is not None:
        try:
            find_script(entrypoint, search_dir)
        except EntrypointError as error:
            problems.append(_problem(draft, ("spec", "task", "script", "path"), str(error)))
    else:
        data = data_of_worker(data_directory(spec), 0) if with_data else None
        context = Context(**context_arguments(make_welcome(spec, "")), data_dir=data)
        problems += _task_problems(draft, entrypoint, search_dir, context, launcher)
    if problems:
        raise InvalidJobError(problems)

    # The strategy comes last: it is often in the task's module, and would repeat its errors.
    if spec.strategy is not None:
        from fedcore.strategy.check import check_strategy  # most jobs do not need it

        failure = check_strategy(spec.step_order, search_dir, launcher)
        if failure is not None:
            location = draft.location(("spec", "strategy", "entrypoint"))
            message = failure.describe(within="strategy")
            raise InvalidJobError([Problem.at(location, "spec.strategy", message)])
    return job.model_copy(update={"spec": spec})


def _add_codebook(draft: Draft, job_dir: Path | None) -> None:
    """Give the job of a study its codebook. Raise `InvalidJobError` without the studies."""
    extension = extension_for(draft, job_dir)
    if extension is not None:
        extension.add_codebook(draft, job_dir, data_directory())


def _read_entrypoint(draft: Draft) -> str | None:
    """Return the entrypoint of a draft, which may be invalid in any other way."""
    match draft.data:
        case {"spec": {"task": {"entrypoint": str(entrypoint)}}}:
            return entrypoint
    return None


def _task_problems(
    draft: Draft,
    entrypoint: str,
    search_dir: Path | None,
    context: Context | None = None,
    launcher: Launcher | None = None,
) -> list[Problem]:
    """Import an entrypoint, create its task if there is a context, and return what went wrong."""
    failure = check_entrypoint(entrypoint, search_dir, context=context, launcher=launcher)
    if failure is None:
        return []
    field: tuple[str, ...] = _ENTRYPOINT
    if failure.parameter is not None:
        field = ("spec", "task", "parameters", failure.parameter)
    return [_problem(draft, field, failure.message)]


def _problem(draft: Draft, field: FieldPath, message: str) -> Problem:
    return Problem.at(draft.location(field), show_field(field), message)
