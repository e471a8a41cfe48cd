"""Keep a copy of a job's run directory on this machine, from a pod, a volume or a bucket."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.fetch import READER_CONTAINER, fetch, reader_pod
from fedcore.jobs.kubernetes.watcher import is_at_rest
from fedcore.jobs.local.download import download
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, JOB, MODEL, RESULTS, SUMMARY
from fedcore.reporting.write_report import NoRunError, locked, rebuild
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.locks import COORDINATOR_LOCK, RUNNER_LOCK, RunDirectoryLockedError

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource

_FILES = (JOB, EVENTS, SUMMARY, RESULTS, MODEL, BEST_MODEL)
"""All other files are generated from these."""


def copy_run(source: JobSource, snapshot: Snapshot, run_dir: Path) -> None:
    """Copy a job's run directory, and write its tables and its summary.

    Raises
    ------
    JobError
        The job has no files, access is denied, or the directory cannot be used.
    """
    try:
        run_dir.parent.mkdir(parents=True, exist_ok=True)
        # A copy that fails must leave an earlier one intact.
        with tempfile.TemporaryDirectory(dir=run_dir.parent, prefix=f".{run_dir.name}-") as name:
            fetched = Path(name)
            _fetch_files(source, snapshot, fetched)
            if not (fetched / EVENTS).exists():
                raise JobError(f"the run directory of job {snapshot.name} has no {EVENTS} yet")
            run_dir.mkdir(mode=0o700, exist_ok=True)
            with locked(run_dir):
                _replace_files(fetched, run_dir)
                rebuild(run_dir, snapshot.result)
    except (OSError, RunDirectoryLockedError) as error:
        raise JobError(f"cannot copy job {snapshot.name} to {run_dir}: {error}") from error


def _fetch_files(source: JobSource, snapshot: Snapshot, folder: Path) -> None:
    """Fetch the files from the place that has them at the moment."""
    pod = snapshot.current.get(None)
    if pod is not None and pod.started and not pod.over and not pod.deleting:
        fetch(source.kubectl, pod.name, pod.role, _FILES, folder)
    # While the job is active, a reader could keep its next coordinator from mounting the volume.
    elif snapshot.claim and is_at_rest(snapshot):
        with reader_pod(source, snapshot) as name:
            fetch(source.kubectl, name, READER_CONTAINER, _FILES, folder)
    elif snapshot.url:
        _download(snapshot, folder)
    elif not is_at_rest(snapshot):
        raise JobError(
            f"the coordinator of job {snapshot.name} is not running; try again later. "
            f"`{source.command('why')}` explains why"
        )
    elif snapshot.status.start_time is None:
        raise JobError(f"job {snapshot.name} has never started")
    else:
        raise JobError(
            f"the files of job {snapshot.name} were deleted with its coordinator's pod; to keep "
            "them, do not set coordinator.checkpoint.ephemeral in your next job"
        )


def _download(snapshot: Snapshot, folder: Path) -> None:
    url = snapshot.url
    try:
        manifest = download(url, folder, models=True)
    except NoRunError as error:
        raise JobError(
            f"job {snapshot.name} is read from its bucket, with the AWS credentials of this "
            f"shell: {error}"
        ) from None
    if manifest.uid == snapshot.uid:
        return
    message = (
        f"the run in {url} belongs to another job, so it was not copied; `fedcore report {url}` "
        "reads it"
    )
    end = snapshot.end
    if end is not None and end.type == "Failed":
        message = f"job {snapshot.name} has failed ({end.reason}): {end.message}\n{message}"
    raise JobError(message)


def _replace_files(fetched: Path, run_dir: Path) -> None:
    """Move files into a directory that is empty, or has an earlier copy of the same run."""
    names = {entry.name for entry in run_dir.iterdir()} - {COORDINATOR_LOCK, RUNNER_LOCK}
    if names and read_run_id(run_dir) != read_run_id(fetched):
        raise JobError(f"{run_dir} contains other files; choose another directory with --run-dir")
    # If the job has been resumed, an earlier model must not pass for its current one.
    for name in (MODEL, BEST_MODEL, SUMMARY):
        (run_dir / name).unlink(missing_ok=True)
    for file in sorted(fetched.rglob("*")):
        target = run_dir / file.relative_to(fetched)
        if file.is_dir():
            target.mkdir(exist_ok=True)
        else:
            file.replace(target)
