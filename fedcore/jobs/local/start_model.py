"""Find the local run that ``task.initialWeights: job:NAME`` means."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.runs import RUNS, find_model
from fedcore.protocol.events import RunStarted
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS
from fedcore.protocol.start_model import ModelLocation
from fedcore.runs.account import for_status
from fedcore.runs.event_reader import read_end, read_events, read_run_id
from fedcore.runs.summary import summarize
from fedcore.spec.model_source import PASSED_OVER, parse_job_model

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec.model_source import JobModel
    from fedcore.spec.sections.task import TaskSpec


def find_start_model(task: TaskSpec) -> ModelLocation | None:
    """Return the model of the run in ./runs that a task names; None if it names no job.

    Raises
    ------
    JobError
        No such run has succeeded, or it lacks the model.
    """
    wanted = parse_job_model(task.initial_weights)
    if wanted is None:
        return None
    try:
        return _locate_model(_find_last_success(wanted), wanted, task.initial_weights_sha256)
    except (ValueError, OSError) as error:
        raise JobError(f"spec.task.initialWeights: {error}; nothing was started") from None


def _locate_model(run_dir: Path, wanted: JobModel, expected_sha256: str | None) -> ModelLocation:
    """Return the model of a run that has succeeded. Raise ValueError if it is not as expected."""
    if wanted.is_best and not (run_dir / wanted.file_name).exists():
        raise ValueError(f"{run_dir} has no best model; leave out /best")
    model = find_model(run_dir, best=wanted.is_best)
    sha256 = hash_file(model)
    if expected_sha256 not in {None, sha256}:
        raise ValueError(
            f"{model} has the SHA-256 {sha256}, but initialWeightsSha256 is {expected_sha256}"
        )
    return ModelLocation(
        job=run_dir.name, uid=read_run_id(run_dir), sha256=sha256, path=str(model.absolute())
    )


def _find_last_success(wanted: JobModel) -> Path:
    """Return the matching run that has succeeded last. Raise ValueError if there is none."""
    # All runs of a job have its name, and each has a directory with a name of its own.
    matching = [
        log.parent
        for log in RUNS.glob(f"*/{EVENTS}")
        if wanted.matches(log.parent.name) or wanted.matches(_read_job_name(log))
    ]
    if not matching:
        raise ValueError(f"no run in {RUNS}/ is named {wanted.name} (see `fedcore list`)")

    successes = []
    for run_dir in matching:
        end = read_end(run_dir)
        if end is not None and end.phase is Phase.SUCCEEDED:
            successes.append((end.time, run_dir))
    if not successes:
        raise ValueError(f"no run named {wanted.name} has succeeded (see `fedcore list`)")
    for _, run_dir in sorted(successes, reverse=True):
        summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir)
        if wanted.accepts(for_status(summary)):
            return run_dir
    raise ValueError(f"each run named {wanted.name} {PASSED_OVER}")


def _read_job_name(log: Path) -> str:
    return next((event.job for event in read_events(log, RunStarted)), "")
