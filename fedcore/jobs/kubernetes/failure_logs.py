"""Read the logs of failed workers whose pods are gone.

The end of a log, which may quote the data, is on the worker's own volume. The job's run directory
has only the types and frames of the error, for workers whose volumes cannot be read. Reading either
may take a pod which mounts a claim, so it is done only if such a log is missing.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.claims import read_claim
from fedcore.jobs.kubernetes.fetch import READER_CONTAINER, fetch, fetch_with_log_reader, reader_pod
from fedcore.jobs.kubernetes.run_copy import is_volume_free, running_coordinator
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import FAILURE_LOGS, worker_name
from fedcore.reporting.views.explanations import AdvisedCommand, Remark
from fedcore.runs.failure_logs import WorkerAttempt, read_failure_logs
from fedcore.runs.object_storage.errors import BucketError
from fedcore.spec.retained_claim import is_another_claim
from fedcore.spec.state_claims import state_claim_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from fedcore.jobs.interface import LogSelection
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource
    from fedcore.spec.retained_claim import ClaimState

_ENDS_BY_WORKERS = {
    EndReason.NON_RETRYABLE_EXIT,
    EndReason.QUORUM_UNREACHABLE,
    EndReason.TASK_FAILED,
}
_MAX_VOLUMES = 8
"""Each may take a pod of its own, and workers mostly fail alike."""
_MAX_QUOTED_WORKERS = 3
_MAX_QUOTED_CHARS = 1000


def find_lost_attempts(snapshot: Snapshot) -> set[WorkerAttempt]:
    """Return the last attempts of workers that may have failed, and whose pods are gone."""
    failed = set()
    for entry in snapshot.status.worker_indexes:
        if entry.gave_up:
            failed.add(WorkerAttempt(entry.index, entry.attempt))
        elif entry.restarts:
            failed.add(WorkerAttempt(entry.index, entry.attempt - 1))
    # A worker may have ended the job before the operator saw it exit.
    if snapshot.end is not None and snapshot.end.reason in _ENDS_BY_WORKERS:
        for index in range(snapshot.replicas):
            if worker_name(index) not in (snapshot.sites or {}):
                failed.add(WorkerAttempt(index, snapshot.attempts[index]))
    return failed - _attempts_with_pods(snapshot)


def read_lost_logs(source: JobSource, snapshot: Snapshot, selection: LogSelection) -> Iterator[str]:
    """Yield the selected lines of the kept logs, each with the name of the pod that is gone."""
    with_pods = _attempts_with_pods(snapshot)
    lost = find_lost_attempts(snapshot)
    wanted = sorted(attempt for attempt in lost if is_selected(attempt, snapshot, selection))
    if len(wanted) > _MAX_VOLUMES and snapshot.status.log_reader is not None:
        source.messenger.say(
            f"note: the volumes of only {_MAX_VOLUMES} workers are read; choose others with --index"
        )
    for attempt, lines in _fetch_logs(source, snapshot, wanted[:_MAX_VOLUMES]).items():
        if attempt in with_pods or not is_selected(attempt, snapshot, selection):
            continue
        pod = f"{snapshot.name}-{attempt}"
        source.messenger.say(f"note: pod {pod} is gone; the job has kept the end of its log")
        first = 0 if selection.tail is None else max(len(lines) - selection.tail, 0)
        yield from (f"[{pod}] {line}" for line in lines[first:])


def is_selected(attempt: WorkerAttempt, snapshot: Snapshot, selection: LogSelection) -> bool:
    """Return whether the user has asked for the log of this attempt."""
    if selection.role == "coordinator":
        return False
    if selection.indexes and attempt.worker not in selection.indexes:
        return False
    is_current = attempt.number == snapshot.attempts.get(attempt.worker)
    return not (selection.previous and is_current)


def quote_lost_logs(source: JobSource, snapshot: Snapshot) -> list[Remark]:
    """Quote the error of each worker that has held up the job, and whose pod is gone."""
    has_worker_problem = any(problem.role == "worker" for problem in snapshot.status.problems)
    lost = find_lost_attempts(snapshot)
    if not lost or not (has_worker_problem or snapshot.condition("Failed")):
        return []

    # Workers often fail alike, so the first one with each error stands for the others.
    worker_by_error: dict[str, str] = {}
    for attempt, lines in _fetch_logs(source, snapshot, sorted(lost)[:_MAX_QUOTED_WORKERS]).items():
        if attempt in lost and lines:
            worker_by_error.setdefault(lines[-1][:_MAX_QUOTED_CHARS], worker_name(attempt.worker))
    advice = (AdvisedCommand.WORKER_LOGS.advice(source.command),)
    return [
        Remark(f'The pod of {worker} is gone, and its log ended with "{error}"', advice)
        for error, worker in list(worker_by_error.items())[:_MAX_QUOTED_WORKERS]
    ]


def _attempts_with_pods(snapshot: Snapshot) -> set[WorkerAttempt]:
    # A pod that is being deleted may be on a node that no longer serves its log.
    return {
        WorkerAttempt(pod.index, pod.attempt)
        for pod in snapshot.pods
        if pod.index is not None and not pod.deleting
    }


def _fetch_logs(
    source: JobSource, snapshot: Snapshot, wanted: Collection[WorkerAttempt]
) -> dict[WorkerAttempt, list[str]]:
    """Return the lines of the kept logs, which for the wanted attempts come from their volumes."""
    logs: dict[WorkerAttempt, list[str]] = {}
    for attempt in wanted:
        logs |= _fetch_from_worker(source, snapshot, attempt.worker)
    if not logs or not logs.keys() >= find_lost_attempts(snapshot):
        logs = _fetch_from_run(source, snapshot) | logs
    return dict(sorted(logs.items()))


def _fetch_from_worker(
    source: JobSource, snapshot: Snapshot, index: int
) -> dict[WorkerAttempt, list[str]]:
    """Return the logs on a worker's volume. If they cannot be read, say so and return none."""
    if snapshot.status.log_reader is None:
        return {}
    claim = state_claim_name(snapshot.name, snapshot.status, index, snapshot.own_state_claim)
    if not _is_mountable(read_claim(source, claim)):
        return {}
    pod = snapshot.current.get(index)
    with TemporaryDirectory() as name:
        folder = Path(name)
        try:
            if pod is None or pod.over or pod.deleting:
                source.messenger.say(f"note: reading logs from claim {claim}")
                fetch_with_log_reader(source, snapshot, claim, folder)
            elif pod.started:  # otherwise it is about to take the volume, or cannot reach it
                fetch(source.kubectl, pod.name, pod.role, [FAILURE_LOGS], folder)
        except JobError as error:
            source.messenger.say(f"warning: the logs on claim {claim} cannot be read: {error}")
        return read_failure_logs(folder)


def _fetch_from_run(source: JobSource, snapshot: Snapshot) -> dict[WorkerAttempt, list[str]]:
    """Return the logs in the run directory. If they cannot be read, say so and return none."""
    coordinator = running_coordinator(snapshot)
    with TemporaryDirectory() as name:
        folder = Path(name)
        try:
            if coordinator is not None:
                fetch(source.kubectl, coordinator.name, coordinator.role, [FAILURE_LOGS], folder)
            elif snapshot.claim and is_volume_free(snapshot) and _may_mount(source, snapshot):
                source.messenger.say(f"note: reading logs from claim {snapshot.claim}")
                with reader_pod(source, snapshot) as reader:
                    fetch(source.kubectl, reader, READER_CONTAINER, [FAILURE_LOGS], folder)
            elif snapshot.url:
                _download(snapshot, folder)
        except JobError as error:
            source.messenger.say(f"warning: the logs of deleted pods cannot be read: {error}")
        return read_failure_logs(folder)


def _may_mount(source: JobSource, snapshot: Snapshot) -> bool:
    """Return False if a pod would wait for the job's claim in vain, or would find another."""
    claim = read_claim(source, snapshot.claim)
    return _is_mountable(claim) and not (claim and is_another_claim(snapshot.status, claim))


def _is_mountable(claim: ClaimState | None) -> bool:
    """Return whether a claim has a volume to mount. It is None if the user may not read it."""
    return claim is None or (bool(claim.volume) and not claim.is_being_deleted)


def _download(snapshot: Snapshot, folder: Path) -> None:
    try:
        from fedcore.runs.object_storage.download import download_failure_logs  # needs an extra

        download_failure_logs(snapshot.url, snapshot.uid, folder)
    except BucketError as error:
        raise JobError(
            f"they are read from the job's bucket, with the AWS credentials of this shell: {error}"
        ) from None
