"""The claims that hold runs: those that deleted jobs have left, and a job's own."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.spec.retained_claim import (
    RESTORE_CLAIM,
    UID_LABEL,
    describe_loss,
    parse_claim,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource
    from fedcore.spec.retained_claim import ClaimState

_JOB_LABEL = "fedcore.dev/job"


def find_retained_runs(source: JobSource) -> list[Snapshot]:
    """Return the runs on the claims that have the source's name, or whose jobs had it.

    The newest is first. Each has the form of a suspended job without pods.
    """
    path = f"{source.core_path}/persistentvolumeclaims"
    try:
        claims = source.kubectl.http.items(path, labelSelector=f"{_JOB_LABEL},{UID_LABEL}")
    except ApiError:  # not everyone may list claims
        return []
    runs = []
    for raw in claims:
        metadata = raw["metadata"]
        job_name = metadata["labels"][_JOB_LABEL]
        claim = parse_claim(raw)
        is_readable = claim.reader and not claim.is_being_deleted
        if not is_readable or source.name not in {job_name, metadata["name"]}:
            continue
        status = {"phase": "Suspended", "checkpointClaim": metadata["name"], "reader": claim.reader}
        job = {
            "metadata": {**metadata, "name": job_name, "uid": metadata["labels"][UID_LABEL]},
            "spec": {"suspend": True},
            "status": status,
        }
        runs.append(take_snapshot(job))
    return sorted(runs, key=lambda run: (run.created, run.claim), reverse=True)


def name_other_runs(source: JobSource, runs: Iterable[Snapshot], chosen: Snapshot) -> None:
    """Tell the user how to get each run that the chosen one hides, because it has the same name."""
    for run in runs:
        if run.uid == chosen.uid:
            continue
        source.messenger.say(
            f"note: another job named {run.name} has left the claim {run.claim}, created "
            f"{run.created:%Y-%m-%d %H:%M:%S} UTC; to get its model, run "
            f"`{source.command_for(run.claim, 'report')}`"
        )


def read_claim(source: JobSource, name: str) -> ClaimState | None:
    """Return the state of a claim; None if the user may not read it."""
    try:
        raw = source.kubectl.http.get(f"{source.core_path}/persistentvolumeclaims/{name}")
    except ApiError as error:
        return parse_claim(None) if error.code == HTTPStatus.NOT_FOUND else None
    return parse_claim(raw)


def check_claim(source: JobSource, snapshot: Snapshot) -> None:
    """Raise `JobError` if a pod would wait for the job's claim in vain, or would find another."""
    loss = describe_loss(snapshot.status, read_claim(source, snapshot.claim))
    if loss:
        raise JobError(
            f"the files of job {snapshot.name} cannot be read, because {loss}; {RESTORE_CLAIM}"
        )
