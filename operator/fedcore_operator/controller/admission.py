"""Whether the operator accepts a job's spec, and the ``Accepted`` condition that says so.

A spec is refused if it is invalid, if the operator's settings forbid it, if the job's coordinator
is too old for it, or if the API server refuses its pods in a dry run. An accepted spec is recorded
in ``status.acceptedSpec``, and the job falls back on it while a later edit is refused. The record
is in the status because it is then written together with the verdict, and because those who may
edit a job cannot change it.

The API server may still refuse to create a pod of an accepted spec, because of a quota for example.
That is retried every `restarts.CREATE_RETRY`.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, TypeGuard

from fedcore._util.text import first_names
from fedcore.protocol.reasons import EndReason
from fedcore.spec.immutability import POD_FIELDS
from fedcore.spec.pod_checks import find_lost_state, find_pod_problems
from fedcore.spec.retained_claim import UID_LABEL
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_reason,
    is_finished,
    is_true,
    remove_conditions,
    set_condition,
    waits_for_kueue,
)
from fedcore_operator.api.job import RejectedJob
from fedcore_operator.api.profiles import profile_name
from fedcore_operator.controller.continuation import asks_to_continue, claim_obstacle, obstacle
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.controller.kueue.refusals import queue_problems
from fedcore_operator.controller.observation import DryRunResult
from fedcore_operator.controller.start_model import describe_start_problem
from fedcore_operator.controller.version_skew import describe_skew

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation


def judge_spec(
    job: Job | RejectedJob, observed: Observation, settings: OperatorSettings
) -> DryRunResult | None:
    """Return the verdict on the job's current spec; None if there is nothing new to say."""
    # A job that has ended for good is only judged again after an edit.
    is_over = is_finished(job.status) and not asks_to_continue(job)
    if is_over and job.status.observed_generation == job.generation:
        return None
    if isinstance(job, RejectedJob):
        return DryRunResult(Reason.INVALID_JOB, job.problem)
    if is_over:
        # Such a job gets no more workers, so its pods are only judged when it continues.
        return (
            _forbidden_change(job)
            or refuse_other_delivery_pod(job)
            or _skew_refusal(job, observed, settings)
            or _too_late(job)
        )

    refusal = _refusal(job, settings) or _skew_refusal(job, observed, settings)
    if refusal is not None:
        # JobForbidden means that a job gets no pods. One that may go on as before does get them.
        if refusal.reason is Reason.JOB_FORBIDDEN and _may_go_on(observed.last_accepted, settings):
            return DryRunResult(Reason.CHANGE_REFUSED, refusal.message)
        return refusal
    if _has_untried_pods(job):
        return observed.dry_run

    # Keep what an earlier dry run of this spec has said.
    accepted = condition(job.status, ConditionType.ACCEPTED)
    if accepted is not None and is_accepted(job.status, job):
        return DryRunResult(Reason(accepted.reason), accepted.message)
    return DryRunResult(Reason.VALID)


def takes_effect(verdict: DryRunResult | None) -> bool:
    """Return whether a spec with this verdict replaces the one that was last accepted."""
    return verdict is not None and (verdict.accepted or verdict.reason is Reason.FINISHED)


def needs_dry_run(job: Job | RejectedJob, settings: OperatorSettings) -> TypeGuard[Job]:
    """Return whether the verdict on the job's spec depends on a dry run of its pods."""
    if isinstance(job, RejectedJob) or job.deleting:
        return False
    return _has_untried_pods(job) and _refusal(job, settings) is None


def pod_refusal(job: Job, settings: OperatorSettings) -> DryRunResult | None:
    """Return why the operator must not create pods for a spec; None if it may."""
    if mistakes := [*find_pod_problems(job.spec), *find_lost_state(job.spec)]:
        return DryRunResult(Reason.INVALID_POD_TEMPLATE, "; ".join(map(str, mistakes)))
    if problems := forbidden_fields(job, settings):
        return DryRunResult(Reason.JOB_FORBIDDEN, "; ".join(problems))
    return None


def _refusal(job: Job, settings: OperatorSettings) -> DryRunResult | None:
    """Return why a valid spec is refused without asking the API server; None if it is not."""
    if is_finished(job.status) and obstacle(job):
        return DryRunResult(Reason.CANNOT_CONTINUE, obstacle(job))
    is_resumed = is_true(job.status, ConditionType.SUSPENDED) and not job.spec.suspend
    if is_resumed and claim_obstacle(job):
        return DryRunResult(Reason.CANNOT_CONTINUE, claim_obstacle(job))
    if problem := describe_start_problem(job):
        return DryRunResult(Reason.NO_START_MODEL, problem)
    return _forbidden_change(job) or pod_refusal(job, settings) or _queue_refusal(job, settings)


def _skew_refusal(
    job: Job, observed: Observation, settings: OperatorSettings
) -> DryRunResult | None:
    """Refuse a spec that the job's coordinator is too old for."""
    problem = describe_skew(job, observed, settings)
    return DryRunResult(Reason.CHANGE_REFUSED, problem) if problem else None


def _queue_refusal(job: Job, settings: OperatorSettings) -> DryRunResult | None:
    """Refuse what FedCore does not support of Kueue, and another queue for pods that run."""
    problems = list(queue_problems(job, settings))
    status = job.status
    is_stopped = job.spec.suspend or is_finished(status) or is_true(status, ConditionType.SUSPENDED)
    has_pods = status.start_time is not None and not is_stopped and not waits_for_kueue(status)
    if has_pods and job.queue != status.queue:
        problems.append("metadata.labels: to change the queue or the priority, stop the job first")
    return DryRunResult(Reason.INVALID_JOB, "; ".join(problems)) if problems else None


def _may_go_on(accepted: Job | None, settings: OperatorSettings) -> bool:
    """Return whether a job is under way, and may have pods of its last accepted spec."""
    if accepted is None or accepted.status.start_time is None or is_finished(accepted.status):
        return False
    return pod_refusal(accepted, settings) is None


def _forbidden_change(job: Job) -> DryRunResult | None:
    """Refuse a spec that has lost rounds or data since it was last accepted.

    The CRD has the same rules, but lifts them while a spec is refused, so that any edit can be
    undone.
    """
    status = job.status
    if status.start_time is None or status.accepted_spec is None:
        return None
    accepted = json.loads(status.accepted_spec)

    min_rounds = accepted.get("rounds", 0)
    if status.result is not None and is_true(status, ConditionType.COMPLETE):
        # Rounds that were raised too late for the coordinator can be taken back.
        min_rounds = min(min_rounds, status.result.rounds)
    if job.spec.rounds < min_rounds:
        return DryRunResult(Reason.INVALID_JOB, f"spec.rounds: must be at least {min_rounds}")

    is_stopped = is_finished(status) or is_true(status, ConditionType.SUSPENDED)
    entries = job.raw_spec["workers"].get("data", ())
    has_lost_data = any(entry not in entries for entry in accepted["workers"].get("data", ()))
    if has_lost_data and not is_stopped:
        return DryRunResult(
            Reason.INVALID_JOB, "spec.workers.data: entries can only be added while the job runs"
        )
    return None


def refuse_other_delivery_pod(job: Job) -> DryRunResult | None:
    """Refuse a change to the pods of a job that has ended, while sites still lack its model.

    The coordinator that delivers the model passes neither a dry run nor Kueue, so it has to be the
    one that the job has run with.
    """
    status = job.status
    if status.delivery is None or not status.delivery.sites or status.accepted_spec is None:
        return None
    has_same_pods = _pod_fields(job.raw_spec) == _pod_fields(json.loads(status.accepted_spec))
    if has_same_pods and job.queue == status.queue:
        return None
    return DryRunResult(
        Reason.CHANGE_REFUSED,
        "some sites still lack the final model, so the job's pods and its queue can change only "
        "if it continues; undo the change, or continue the job",
    )


def _too_late(job: Job) -> DryRunResult:
    """Return the verdict on an edit of a job that has ended and does not ask for more."""
    field = "rounds" if end_reason(job.status) == EndReason.COMPLETED else "resumeCount"
    return DryRunResult(
        Reason.FINISHED,
        "the job has ended, so a change has an immediate effect only on cleanPodPolicy and "
        f"ttlSecondsAfterFinished; to continue the job, increase spec.{field}",
    )


def _has_untried_pods(job: Job) -> bool:
    """Return whether the spec asks for pods that have not passed a dry run."""
    status = job.status
    if is_finished(status):
        return asks_to_continue(job)
    # A change of labels is no new generation.
    if job.queue != status.queue:
        return True
    if is_accepted(status, job):
        return False
    if status.start_time is None or status.accepted_spec is None:
        return True
    # Other edits are not tried: a job whose own pods fill its quota could not even be scaled down.
    return _pod_fields(job.raw_spec) != _pod_fields(json.loads(status.accepted_spec))


def _pod_fields(raw_spec: Mapping[str, Any]) -> list[Any]:
    """Return the values of the fields that decide what the pods of a job look like."""
    values = []
    for path in (*POD_FIELDS, "spec.workers.data"):
        value: Any = {"spec": raw_spec}
        for name in path.split("."):
            value = value.get(name, {})
        values.append(value)
    return values


def storage_problem(job: Job, created: Mapping[str, Any]) -> DryRunResult | None:
    """Return why a job cannot use the checkpoint volume that a dry run has created.

    Return None for all other objects. The API server fills in the default StorageClass, so the
    operator needs no permission to list the classes.
    """
    if UID_LABEL not in (created["metadata"].get("labels") or {}):
        return None

    # A template without a class may be meant for a volume that an administrator has created.
    has_template = job.spec.coordinator.checkpoint.volume_claim_template is not None
    if created["spec"].get("storageClassName") is None and not has_template:
        return DryRunResult(
            Reason.NO_STORAGE_CLASS,
            "the cluster has no default StorageClass for the volume that keeps the model; name one "
            "in spec.coordinator.checkpoint.volumeClaimTemplate.spec.storageClassName or in the "
            f"chart's profiles.{profile_name(job)}.checkpointVolume.storageClass, or do without "
            "the model with spec.coordinator.checkpoint.ephemeral: true",
        )
    return None


def set_accepted(
    job: Job | RejectedJob, verdict: DryRunResult | None, observed: Observation, now: datetime
) -> Status:
    """Return the job's status with a verdict on its spec, and with the spec if it takes effect.

    ``Stalled`` is set if the spec asks for something that the job does not get.
    """
    # Tools that apply jobs wait for the generation.
    status = job.status.model_copy(update={"observed_generation": job.generation})
    if verdict is None:
        return status
    if takes_effect(verdict):
        record = json.dumps(job.raw_spec, separators=(",", ":"), sort_keys=True)
        status = status.model_copy(update={"accepted_spec": record, "queue": job.queue})

    # A name that is taken holds up pods, but is no fault of an edit, which takes effect anyway.
    taken = _taken_names(job, observed)
    if verdict.accepted and taken:
        verdict = DryRunResult(Reason.NAME_CONFLICT, describe_conflict(taken))

    reason = verdict.reason
    message = verdict.message or "the API server accepts the pods of this job"
    state: State = "True" if verdict.accepted else "False"
    status = set_condition(
        status, ConditionType.ACCEPTED, state, reason, message, generation=job.generation, now=now
    )
    if takes_effect(verdict):
        return remove_conditions(status, ConditionType.STALLED)
    return set_condition(
        status, ConditionType.STALLED, "True", reason, message, generation=job.generation, now=now
    )


def _taken_names(job: Job | RejectedJob, observed: Observation) -> list[str]:
    """Return kind and name of the objects that the job needs now, and that belong to others."""
    if isinstance(job, RejectedJob) or is_finished(job.status):
        return []
    return sorted(
        failure.taken
        for failure in observed.create_failures
        if failure.taken and (failure.index or 0) < job.spec.workers.replicas
    )


def describe_conflict(taken: Sequence[str]) -> str:
    """Return what is wrong if objects, given by kind and name, are not the job's."""
    if len(taken) == 1:
        return f"{taken[0]} exists and does not belong to this job; delete it or rename the job"
    listed = first_names(taken, 10)
    return f"{listed} exist and do not belong to this job; delete them or rename the job"


def is_accepted(status: Status, job: StoredJob) -> bool:
    """Return whether the current generation of the job was accepted."""
    accepted = condition(status, ConditionType.ACCEPTED)
    return (
        accepted is not None
        and accepted.status == "True"
        and accepted.observed_generation == job.generation
    )
