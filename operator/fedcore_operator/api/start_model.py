"""The model that a job starts from, if ``task.initialWeights`` names a URL or an earlier job.

An earlier job is looked up until the new one starts. From then on ``status.startedFrom`` counts, so
no restart takes another model.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.spec.model_source import PASSED_OVER, is_path, parse_job_model
from fedcore.spec.retained_claim import RESTORE_CLAIM, describe_loss
from fedcore.spec.status import SourceVolume, StartedFrom
from fedcore_operator.api.conditions import ConditionType, is_true
from fedcore_operator.api.names import run_name

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.spec.model_source import JobModel
    from fedcore.spec.retained_claim import ClaimState
    from fedcore_operator.api.job import Job, StoredJob


def needs_other_jobs(job: Job) -> bool:
    """Return whether `with_start_model` has to look at the other jobs of the namespace."""
    names_a_job = parse_job_model(job.spec.task.initial_weights) is not None
    return names_a_job and job.status.start_time is None


def with_start_model(job: Job, others: Iterable[StoredJob]) -> Job:
    """Return the job with its ``started_from``, or with the ``start_problem`` that prevents it."""
    task = job.spec.task
    source = task.initial_weights
    if source is None or is_path(source):
        return job
    if job.status.start_time is not None:
        return replace(job, started_from=job.status.started_from)

    wanted = parse_job_model(source)
    if wanted is None:
        started_from = StartedFrom(url=source, sha256=task.initial_weights_sha256 or "")
        return replace(job, started_from=started_from)
    try:
        started_from = _locate_model(_find_job(wanted, job, others), wanted)
    except LookupError as error:
        return replace(job, start_problem=str(error))
    if task.initial_weights_sha256 not in {None, started_from.sha256}:
        problem = (
            f"the model of job {started_from.job} has the SHA-256 {started_from.sha256}, but "
            f"initialWeightsSha256 is {task.initial_weights_sha256}"
        )
        return replace(job, start_problem=problem)
    return replace(job, started_from=started_from)


def with_source_claim(job: Job, earlier: StoredJob, claim: ClaimState | None) -> Job:
    """Return the job with a ``start_problem`` if the claim of the job it starts from is lost."""
    loss = describe_loss(earlier.status, claim)
    if not loss:
        return job
    # A pattern does not fall back on an older job, which would drop training unnoticed.
    problem = (
        f"the model of job {earlier.name} cannot be read, because {loss}; {RESTORE_CLAIM}, or "
        "name another job"
    )
    return replace(job, started_from=None, start_problem=problem)


def _find_job(wanted: JobModel, job: Job, others: Iterable[StoredJob]) -> StoredJob:
    """Return the matching job that has succeeded last, or raise LookupError."""
    matching = [
        other
        for other in others
        if wanted.matches(other.name)
        and other.namespace == job.namespace
        and other.uid != job.uid
        and not other.deleting
    ]
    if not matching:
        raise LookupError(
            f"no other job in the namespace {job.namespace} is named {wanted.name}; name one that "
            "has succeeded, or remove the field to start from a new model"
        )
    successes = [other for other in matching if is_true(other.status, ConditionType.COMPLETE)]
    if not successes and wanted.is_pattern:
        raise LookupError(f"no job named {wanted.name} has succeeded; run one without this field")
    if not successes:
        phase = matching[0].status.phase or "Pending"
        raise LookupError(
            f"job {wanted.name} has not succeeded (its phase is {phase}); wait until it has, or "
            "name another job"
        )
    candidates = [other for other in successes if wanted.accepts(other.status.summary)]
    if not candidates:
        raise LookupError(f"each job named {wanted.name} {PASSED_OVER}")
    # Times have whole seconds, so further keys decide between jobs that have ended together.
    return max(
        candidates, key=lambda other: (other.status.completion_time, other.created_at, other.name)
    )


def _locate_model(earlier: StoredJob, wanted: JobModel) -> StartedFrom:
    """Return where the model of a job that has succeeded is, or raise LookupError."""
    status = earlier.status
    assert status.result is not None
    sha256 = status.result.best_sha256 if wanted.is_best else status.result.sha256
    if not sha256 and wanted.is_best:
        raise LookupError(
            f"job {earlier.name} has no best model; leave out /best to start from its final model"
        )
    if not sha256:
        raise LookupError(f"job {earlier.name} has not written a model; name another job")

    found = StartedFrom(job=earlier.name, uid=earlier.uid, sha256=sha256)
    if status.checkpoint_claim and status.reader is not None:
        volume = SourceVolume(
            claim=status.checkpoint_claim,
            path=f"{run_name(earlier)}/{wanted.file_name}",
            reader=status.reader,
        )
        return found.model_copy(update={"volume": volume})
    if status.checkpoint_url is not None:
        return found.model_copy(update={"url": f"{status.checkpoint_url}/{wanted.file_name}"})
    raise LookupError(
        f"job {earlier.name} has not kept its model, because its coordinator.checkpoint is "
        "ephemeral; name another job"
    )
