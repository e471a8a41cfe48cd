"""Whether the API server admits a job's pods: invalid templates, exceeded quotas, forbidden
settings, names that are taken.

Before a job starts, a dry run of its pods decides about the ``Accepted`` condition. Later a
creation may still be refused, by a quota for example; it is then retried every
`restarts.CREATE_RETRY`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeGuard

from fedcore._util.text import first_names
from fedcore.protocol.reasons import EndReason
from fedcore.spec.retained_claim import UID_LABEL
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_reason,
    is_finished,
    remove_conditions,
    set_condition,
)
from fedcore_operator.api.job import RejectedJob
from fedcore_operator.api.profiles import profile_name
from fedcore_operator.controller.continuation import START_OVER, asks_to_continue, obstacle
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.controller.observation import DryRunResult
from fedcore_operator.resources.template_merge import template_problems

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation


def needs_dry_run(job: Job | RejectedJob, settings: OperatorSettings) -> TypeGuard[Job]:
    """Return whether to dry-run the job's pods: once for each spec, and again while the namespace
    or the settings do not admit them.
    """
    if isinstance(job, RejectedJob) or job.deleting:
        return False
    if job.problem or template_problems(job.spec) or forbidden_fields(job, settings):
        return False
    if is_finished(job.status):
        return asks_to_continue(job) and not obstacle(job)
    accepted = condition(job.status, ConditionType.ACCEPTED)
    if accepted is None or accepted.observed_generation != job.generation:
        return True
    # What the API server calls an invalid pod may be one that a LimitRange has changed.
    temporary = {
        Reason.JOB_FORBIDDEN,
        Reason.POD_FORBIDDEN,
        Reason.NAME_CONFLICT,
        Reason.INVALID_POD_TEMPLATE,
        Reason.NO_STORAGE_CLASS,
    }
    return accepted.reason in temporary | {Reason.NO_GANG_SCHEDULER}


def storage_problem(job: Job, created: Mapping[str, Any]) -> DryRunResult | None:
    """Return why a job cannot use its checkpoint volume, given an object that a dry run has
    created; None for other objects.

    The API server fills in the default StorageClass, so the operator needs no permission to list
    the classes.
    """
    if UID_LABEL not in (created["metadata"].get("labels") or {}):
        return None
    status = job.status
    if is_finished(status) and (status.progress is not None or status.result is not None):
        gone = (
            f"the claim {created['metadata']['name']} with its checkpoints no longer exists; "
            f"{START_OVER}"
        )
        return DryRunResult(Reason.CANNOT_CONTINUE, gone)
    # A template without a class may be meant for a volume that an administrator has created.
    if (
        created["spec"].get("storageClassName") is None
        and job.spec.coordinator.checkpoint.volume_claim_template is None
    ):
        return DryRunResult(
            Reason.NO_STORAGE_CLASS,
            (
                "the cluster has no default StorageClass for the volume that keeps the model; "
                "name one in "
                "spec.coordinator.checkpoint.volumeClaimTemplate.spec.storageClassName or in the "
                f"chart's profiles.{profile_name(job)}.checkpointVolume.storageClass, or do "
                "without the model with spec.coordinator.checkpoint.ephemeral: true"
            ),
        )
    return None


def set_accepted(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    """Return the status with the ``Accepted`` condition; unchanged if there is nothing new."""
    result = _acceptance(job, observed, settings)
    if result is None:
        return status
    return _set_verdict(status, job, result, now)


def _set_verdict(status: Status, job: StoredJob, verdict: DryRunResult, now: datetime) -> Status:
    """Return the status with ``Accepted``, and with ``Stalled`` if the spec asks for something that
    the job does not get.
    """
    reason, message = (
        verdict.reason,
        verdict.message or "the API server accepts the pods of this job",
    )
    state: State = "True" if verdict.accepted else "False"
    status = set_condition(
        status, ConditionType.ACCEPTED, state, reason, message, generation=job.generation, now=now
    )
    if verdict.accepted or reason is Reason.FINISHED:
        return remove_conditions(status, ConditionType.STALLED)
    return set_condition(
        status, ConditionType.STALLED, "True", reason, message, generation=job.generation, now=now
    )


def _acceptance(job: Job, observed: Observation, settings: OperatorSettings) -> DryRunResult | None:
    has_ended = is_finished(job.status)
    if has_ended and obstacle(job):
        return DryRunResult(Reason.CANNOT_CONTINUE, obstacle(job))
    if job.problem:
        return DryRunResult(
            Reason.INVALID_JOB,
            job.problem if has_ended else f"the job continues without these entries: {job.problem}",
        )
    problems = template_problems(job.spec)
    if problems:
        return DryRunResult(Reason.INVALID_POD_TEMPLATE, "; ".join(problems))
    forbidden = forbidden_fields(job, settings)
    if forbidden:
        return DryRunResult(Reason.JOB_FORBIDDEN, "; ".join(forbidden))
    taken = sorted(
        failure.taken
        for failure in observed.create_failures
        if failure.taken and (failure.index or 0) < job.spec.workers.replicas
    )
    return (
        DryRunResult(Reason.NAME_CONFLICT, describe_conflict(taken))
        if taken and not has_ended
        else observed.dry_run
    )


def describe_conflict(taken: Sequence[str]) -> str:
    """Return what is wrong if objects, given by kind and name, are not the job's."""
    exist, them = ("exists and does", "it") if len(taken) == 1 else ("exist and do", "them")
    return (
        f"{first_names(taken, 10)} {exist} not belong to this job; delete {them} or rename the job"
    )


def reject(job: RejectedJob, now: datetime) -> Status:
    """Return the status of a job with an invalid spec. Pods that run keep running."""
    status = _set_verdict(job.status, job, DryRunResult(Reason.INVALID_JOB, job.problem), now)
    return status.model_copy(
        update={"observed_generation": job.generation, "phase": status.phase or "Pending"}
    )


def ignore_change(status: Status, job: StoredJob, now: datetime) -> Status:
    """Return the status of a job that has ended, after a change of its spec.

    Tools that apply jobs wait for ``observedGeneration``.
    """
    if status.observed_generation == job.generation:
        return status
    field = "rounds" if end_reason(status) == EndReason.COMPLETED else "resumeCount"
    reason, message = (
        Reason.FINISHED,
        (
            "the job has ended, so a change has an immediate effect only on cleanPodPolicy and "
            f"ttlSecondsAfterFinished; to continue the job, increase spec.{field}"
        ),
    )
    if isinstance(job, RejectedJob):
        reason, message = Reason.INVALID_JOB, job.problem
    status = _set_verdict(status, job, DryRunResult(reason, message), now)
    return status.model_copy(update={"observed_generation": job.generation})


def is_accepted(status: Status, job: Job) -> bool:
    """Return whether the current generation of the job was accepted."""
    accepted = condition(status, ConditionType.ACCEPTED)
    return (
        accepted is not None
        and accepted.status == "True"
        and accepted.observed_generation == job.generation
    )
