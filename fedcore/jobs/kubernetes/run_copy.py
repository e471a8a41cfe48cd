"""Keep a copy of a job's run directory on this machine, from a pod, a volume or a bucket."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.claims import check_claim
from fedcore.jobs.kubernetes.fetch import NEWEST_CHECKPOINT, READER_CONTAINER, fetch, reader_pod
from fedcore.jobs.kubernetes.watcher import is_at_rest
from fedcore.jobs.local.download import download, updating_copy
from fedcore.protocol.format_number import FORMAT_FILE
from fedcore.protocol.run_files import (
    BEST_MODEL,
    ENDED,
    EVENTS,
    JOB,
    MODEL,
    RESULTS,
    SUMMARY,
    VERSIONS,
)
from fedcore.reporting.write_report import NoRunError, locked, rebuild
from fedcore.runs.event_reader import read_events
from fedcore.runs.locks import RunDirectoryLockedError
from fedcore.runs.model_files import (
    best_checkpoint_paths,
    publish_best_version,
    publish_newest_version,
)
from fedcore.runs.summary import summarize

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from fedcore.jobs.kubernetes.pods import PodSummary
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource
    from fedcore.protocol.events import Event

_RECORDS = (FORMAT_FILE, JOB, EVENTS, SUMMARY, RESULTS)
"""All other files but the models are generated from these."""
_ATTEMPTS = 3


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


def running_coordinator(snapshot: Snapshot) -> PodSummary | None:
    """Return the coordinator's pod if files can be fetched from it."""
    pod = snapshot.current.get(None)
    is_running = pod is not None and pod.started and not pod.over and not pod.deleting
    return pod if is_running else None


def fetch_events(source: JobSource, coordinator: PodSummary) -> Iterator[Event]:
    """Yield the events that a running coordinator has recorded."""
    with TemporaryDirectory() as folder:
        fetch(
            source.kubectl, coordinator.name, coordinator.role, [FORMAT_FILE, EVENTS], Path(folder)
        )
        yield from read_events(Path(folder, EVENTS))


def _fetch_files(source: JobSource, snapshot: Snapshot, folder: Path) -> None:
    """Fetch the files from the place that has them at the moment."""
    pod = running_coordinator(snapshot)
    if pod is not None:
        _fetch_run(partial(fetch, source.kubectl, pod.name, pod.role), folder)
    elif snapshot.claim and is_volume_free(snapshot):
        check_claim(source, snapshot)
        with reader_pod(source, snapshot) as name:
            _fetch_run(partial(fetch, source.kubectl, name, READER_CONTAINER), folder)
    elif snapshot.url:
        _download(snapshot, folder)
    elif snapshot.status.phase == "Queued" and not snapshot.rounds_completed:
        raise JobError(f"job {snapshot.name} is queued, and has no model yet")
    elif not is_at_rest(snapshot):
        raise JobError(
            f"the coordinator of job {snapshot.name} is not running; try again later. "
            f"`{source.command('why')}` explains why"
        )
    elif snapshot.status.start_time is None or snapshot.claim:
        raise JobError(f"job {snapshot.name} has never started")
    else:
        raise JobError(
            f"the files of job {snapshot.name} were deleted with its coordinator's pod; to keep "
            "them, do not set coordinator.checkpoint.ephemeral in your next job"
        )


def is_volume_free(snapshot: Snapshot) -> bool:
    """Return whether a coordinator has used the volume, and none is about to mount it."""
    status = snapshot.status
    # The claim is created with the first coordinator, which a job in a queue has yet to get.
    has_had_coordinator = status.coordinator.pod_name or status.continuation
    if (status.queue or status.phase == "Queued") and not has_had_coordinator:
        return False
    is_held_up = any(
        problem.role == "coordinator" and not problem.time for problem in status.problems
    )
    is_idle = None not in snapshot.current or is_held_up
    return is_at_rest(snapshot) or (is_idle and snapshot.rounds_completed > 0)


def _fetch_run(fetch_files: Callable[[Sequence[str], Path], None], folder: Path) -> None:
    """Fetch the records of a run, its latest and its best model, and those of its earlier ends."""
    fetch_files((*_RECORDS, ENDED), folder)
    # The summary is the last file that a run writes at its end.
    if (folder / SUMMARY).exists():
        fetch_files((MODEL, BEST_MODEL), folder)
        return
    if not (folder / EVENTS).exists():
        return

    # Any other run has only checkpoints, which its coordinator may be replacing.
    for _ in range(_ATTEMPTS):
        summary = summarize(read_events(folder / EVENTS), run_dir=folder)
        fetch_files([*NEWEST_CHECKPOINT, *best_checkpoint_paths(summary)], folder)
        publish_newest_version(folder)
        publish_best_version(folder, summary)
        shutil.rmtree(folder / VERSIONS, ignore_errors=True)
        lacks_model = summary.rounds_completed and not (folder / MODEL).exists()
        lacks_best = summary.best is not None and not (folder / BEST_MODEL).exists()
        if not lacks_model and not lacks_best:
            return
        fetch_files([EVENTS], folder)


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
