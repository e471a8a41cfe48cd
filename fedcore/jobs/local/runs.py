"""Find the run directories on this machine, and their models."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.local.download import S3, download, updating_copy
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, HUB_JOBS, MODEL, SUMMARY
from fedcore.reporting.write_report import NoRunError, check_run_dir, newest_run, read_summary
from fedcore.runs.formats.migration import check_format
from fedcore.runs.locks import find_process
from fedcore.runs.model_files import check_published

if TYPE_CHECKING:
    from fedcore.jobs.interface import Messenger, PlaceName
    from fedcore.runs.summary import RunSummary

LATEST = "latest"
RUNS = Path("runs")


def current_summary(run_dir: Path) -> RunSummary:
    """Return the summary of a run, which may be running."""
    # Look for the process first. A run that ends in between must not pass for an interrupted one.
    has_process = find_process(run_dir) is not None
    summary = read_summary(run_dir)
    # The process outlasts the run's end, for example to draw the report.
    if has_process and summary.phase == Phase.INTERRUPTED:
        mark_running(summary)
    return summary


def mark_running(summary: RunSummary) -> None:
    """Correct the summary of a job that is running. Its events alone look like an interruption."""
    summary.phase = str(Phase.RUNNING)
    summary.reason = summary.phase
    summary.message = f"It was still running at {datetime.now().astimezone():%H:%M:%S}."


def find_hub() -> Path:
    """Return the directory in which commands look for a hub. It may not exist."""
    return Path(os.environ.get("FEDCORE_HUB_DIR") or "hub")


def find_hub_job(hub_dir: Path, name: str) -> Path | None:
    """Return the directory of a hub's newest job with this name or ID, or of its ``latest`` one."""
    for log in sorted((hub_dir / HUB_JOBS).glob(f"[0-9]*/{EVENTS}"), reverse=True):
        job_id = log.parent.name  # <date>-<time>-<name>
        if name in {LATEST, job_id, job_id.split("-", 2)[-1]}:
            return log.parent
    return None


def find_run(name: str, *, at_hub: bool = True) -> Path:
    """Return a run directory, given its path, its name in ./runs, or ``latest`` for the newest.

    With ``at_hub``, the jobs of this machine's hub count too.

    Raises
    ------
    NoRunError
        It does not exist, or is not a run directory.
    StoredFormatError
        Its format is unknown.
    """
    run_dir = _locate_run(name, at_hub=at_hub)
    check_format(run_dir)
    return run_dir


def _locate_run(name: str, *, at_hub: bool) -> Path:
    if name.startswith(S3):
        raise NoRunError(
            f"this command needs a run on this computer; for {name}, use `fedcore why` or "
            "`fedcore report`"
        )
    path = Path(name)
    if (path / EVENTS).exists():
        return path
    hub_job = find_hub_job(find_hub(), name) if at_hub else None
    if name == LATEST:
        candidates = [run for run in (newest_run(RUNS), hub_job) if run is not None]
        if not candidates:
            raise NoRunError(f"no run found in {RUNS}/; `fedcore run` starts one")
        return max(candidates, key=lambda run: (run / EVENTS).stat().st_mtime)
    # A job is often named after its project, so a folder of that name does not hide it.
    if hub_job is not None:
        return hub_job
    if not path.exists():
        path = RUNS / name
    if not path.exists():
        raise NoRunError(f"{name} does not exist; `fedcore list` shows the runs in {RUNS}/")
    check_run_dir(path)
    return path


def find_or_copy_run(name: str, messenger: Messenger) -> Path:
    """Return a run directory as `find_run` does, or the copy of an ``s3://`` location."""
    return find_run(copy_if_in_bucket(name, messenger))


def copy_if_in_bucket(name: str, messenger: Messenger) -> str:
    """Copy a run from an ``s3://`` location to ./runs, and return its path; or else the name."""
    if not name.startswith(S3):
        return name
    location = name.removeprefix(S3).strip("/")
    run_dir = RUNS / f"s3-{location.replace('/', '-')}"
    with updating_copy(run_dir) as fetched:
        download(name, fetched, models=True)
    if not (run_dir / SUMMARY).exists():
        messenger.say(f"note: the run in {name} has not ended; this is its latest state")
    return str(run_dir)


def check_place(name: str, place: PlaceName | None) -> None:
    """Raise `JobError` if an ``s3://`` location is to be looked for at a hub or on a cluster."""
    # A bucket is always read from this computer, with its credentials.
    if name.startswith(S3) and place not in {None, "local"}:
        raise JobError(
            f"{name} is read from its bucket, not from a hub or a cluster; name a job instead, or "
            f"run `fedcore why {name}` or `fedcore report {name}` without --on"
        )


def is_run_location(name: str) -> bool:
    """Return whether a name is the path of a run directory, or an ``s3://`` location."""
    return name.startswith(S3) or Path(name, EVENTS).exists()


def find_model(run_dir: Path, *, best: bool) -> Path:
    """Return the file of a run's last or best model.

    Raise ValueError if there is none, only the checkpoint of an unfinished run, or a damaged one.
    """
    summary = read_summary(run_dir)
    if summary.phase != Phase.SUCCEEDED:
        raise ValueError(
            f"{run_dir} has not succeeded, so it has no finished model; see `fedcore why {run_dir}`"
        )
    model = run_dir / (BEST_MODEL if best else MODEL)
    if not model.is_file():
        advice = "; leave out --best" if best else ""
        raise ValueError(f"{model} does not exist{advice}")
    check_published(model, summary)
    return model
