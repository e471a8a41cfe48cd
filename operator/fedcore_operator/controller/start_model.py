"""Get the model that a job starts from to its coordinator, and note when that has its own copy.

`fedcore_operator.api.start_model` chooses the model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.status import StartedFrom
from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation, ReaderPod


def describe_start_problem(job: Job) -> str:
    """Return why the job cannot start from the model that it names; empty if it can."""
    if job.start_problem:
        return f"spec.task.initialWeights: {job.start_problem}"
    # Sites approve the spec, so the spec must say which model they get.
    is_pinned = job.spec.task.initial_weights_sha256 is not None
    if job.started_from is not None and job.spec.workers.sites and not is_pinned:
        digest = job.started_from.sha256 or "the SHA-256 of the model"
        return f"spec.task.initialWeightsSha256: a job with sites needs it; set it to {digest}"
    return ""


def note_copy(status: Status, job: Job) -> Status:
    """Return the status with the digest of the coordinator's copy, once it has reported one."""
    started_from = status.started_from
    sha256 = status.summary and status.summary.start_sha256
    if started_from is None or not sha256:
        return status
    if started_from.sha256 not in {"", sha256}:
        # The job continues a run in its bucket that has started from another model.
        return status.model_copy(update={"started_from": StartedFrom(sha256=sha256)})

    # A coordinator without storage loses the copy with its pod, and needs the volume again.
    volume = None if keeps_checkpoints(job) else started_from.volume
    started_from = started_from.model_copy(update={"sha256": sha256, "volume": volume})
    return status.model_copy(update={"started_from": started_from})


def waiting_coordinator(status: Status, observed: Observation) -> JobPod | None:
    """Return the coordinator's pod if it waits for the model on an earlier job's volume."""
    if status.started_from is None or status.started_from.volume is None or is_finished(status):
        return None
    pod = observed.pods.get(None, status.coordinator.attempt)
    if pod is None or not pod.is_live or pod.ready or not pod.ip:
        return None
    return pod


def current_reader(status: Status, job: Job, observed: Observation) -> ReaderPod | None:
    """Return the reader of the current coordinator, if it exists."""
    name = names.reader_name(job, status.coordinator.attempt)
    return next((reader for reader in observed.readers if reader.name == name), None)


def describe_reader_problem(status: Status, job: Job, observed: Observation) -> str:
    """Return what keeps the model on an earlier job's volume from being read; empty if nothing."""
    if status.started_from is None or waiting_coordinator(status, observed) is None:
        return ""
    name = names.reader_name(job, status.coordinator.attempt)
    reader = current_reader(status, job, observed)
    if reader is None:
        refusals = (failure for failure in observed.create_failures if failure.attempt is None)
        cause = next((failure.message for failure in refusals), "")
    else:
        cause = reader.obstacle
    if not cause:
        return ""
    return f"pod {name}, which reads the model of job {status.started_from.job}, waits: {cause}"
