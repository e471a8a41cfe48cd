"""Keep a copy of a job's run directory on this machine, from a pod, a volume or a bucket."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.fetch import READER_CONTAINER, fetch, reader_pod
from fedcore.jobs.kubernetes.watcher import is_at_rest
from fedcore.jobs.local.download import download, updating_copy
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, JOB, MODEL, RESULTS, SUMMARY
from fedcore.reporting.write_report import NoRunError, locked, rebuild
from fedcore.runs.locks import RunDirectoryLockedError

if TYPE_CHECKING:
    from pathlib import Path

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
        with updating_copy(run_dir) as fetched:
            _fetch_files(source, snapshot, fetched)
            if not (fetched / EVENTS).exists():
                raise JobError(f"the run directory of job {snapshot.name} has no {EVENTS} yet")
        with locked(run_dir):
            rebuild(run_dir, snapshot.result)
    except (NoRunError, OSError, RunDirectoryLockedError) as error:
        raise JobError(f"cannot copy job {snapshot.name}: {error}") from error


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
