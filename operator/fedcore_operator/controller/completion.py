"""How a job ends: with the result that its coordinator reports, or by `fail`.

An end stays until the job is continued.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.protocol.reasons import SUCCESSES, EndReason
from fedcore.spec.status import DeliveryStatus, ProgressStatus, ResultStatus
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    is_finished,
    is_queued,
    is_true,
    remove_conditions,
    set_condition,
)
from fedcore_operator.controller.progress import (
    format_best,
    format_metrics,
    metric_fields,
    set_final_progress,
    without_outlook,
)

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.controller.observation import CoordinatorResult, JobPods, Observation


def apply_result(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the result that the coordinator has reported, if it has."""
    result = _find_result(status, observed.pods)
    if result is None:
        return status
    return _finish(set_final_progress(status, observed, now), job, result, now)


def _find_result(status: Status, pods: JobPods) -> CoordinatorResult | None:
    """Return the result that the coordinator reported.

    An earlier attempt counts only if it completed the job, for example while it was being
    suspended. If it failed, it may have been cut off on a lost node: its workers had left for the
    next attempt, and it reported, correctly from its point of view, that the quorum was lost.
    """
    first = 1 if status.continuation is None else status.continuation.first_attempt
    for pod in reversed(pods.attempts(None)):
        if pod.attempt < first or pod.exit is None or pod.exit.result is None:
            continue
        result = pod.exit.result
        if pod.attempt == status.coordinator.attempt or result.reason in SUCCESSES:
            return result
    return None


def _finish(status: Status, job: Job, result: CoordinatorResult, now: datetime) -> Status:
    """Return the status of a job that has ended with the result that its coordinator reported."""
    metrics = format_metrics(dict(result.metrics), result.main_metric)
    best = format_best(result.main_metric, result.best_round, result.best_value)
    # A short job may end between two reconciles. If a round closed, there was a quorum.
    met_at = status.quorum_first_met_time
    if met_at is None and result.rounds:
        met_at = now
    result_status = ResultStatus(
        reason=str(result.reason),
        rounds=result.rounds,
        metrics=metrics,
        best=best,
        artifact=result.artifact,
        sha256=result.sha256,
        best_sha256=result.best_sha256 or None,
        workers_with_state=result.workers_with_state,
    )
    status = status.model_copy(
        update={"result": result_status, "summary": result.summary, "quorum_first_met_time": met_at}
    )

    # The result is newer than the last poll, so it corrects the progress.
    total = job.spec.rounds
    final: dict[str, Any] = {
        "round": result.rounds,
        "total_rounds": total,
        "display": f"{result.rounds}/{total}",
        "missing": (),
    }
    progress = status.progress or ProgressStatus()
    if result.reason not in SUCCESSES:
        if result.rounds > progress.round:  # rounds have closed since the last poll
            status = status.model_copy(update={"progress": progress.model_copy(update=final)})
        return fail(status, job, result.reason, result.message, now)

    # The job has succeeded.
    if metrics:
        final |= metric_fields(metrics) | {"metrics_version": result.rounds}
    elif result.metrics_missing:  # the progress still has the metrics of an earlier model
        final |= {"metric_display": "not evaluated", "accuracy": ""}
    if best is not None:
        final["best"] = best
    summary = filter(None, [count(result.rounds, "round"), final.get("metric_display")])
    message = result.message or ", ".join(summary)

    # Sites that were away get the model from later attempts of the coordinator.
    delivery = None
    if result.undelivered:
        first_attempt = status.coordinator.attempt + 1
        delivery = DeliveryStatus(sites=result.undelivered, first_attempt=first_attempt)
    status = status.model_copy(
        update={"progress": progress.model_copy(update=final), "delivery": delivery}
    )
    return _end(status, job, ConditionType.COMPLETE, result.reason, message, now)


def fail(
    status: Status, job: StoredJob, reason: EndReason | str, message: str, now: datetime
) -> Status:
    """Return the status of a job that has failed; unchanged if it has ended already."""
    if is_finished(status):
        return status
    return _end(status, job, ConditionType.FAILED, reason, message, now)


def _end(
    status: Status, job: StoredJob, kind: ConditionType, reason: str, message: str, now: datetime
) -> Status:
    """Return the status with ``Complete`` or ``Failed``, and with nothing running anymore."""
    # QuorumMet keeps its last state, except that no job completes without a quorum.
    had_quorum = kind is ConditionType.COMPLETE or is_true(status, ConditionType.QUORUM_MET)
    quorum_state: State = "True" if had_quorum else "False"
    if is_queued(status):
        status = remove_conditions(status, ConditionType.QUEUED)
    status = remove_conditions(status, ConditionType.GATED)
    with_condition = partial(set_condition, generation=job.generation, now=now)
    ended = (Reason.FINISHED, "the job has ended")
    status = with_condition(status, kind, "True", reason, message)
    status = with_condition(status, ConditionType.COORDINATOR_READY, "False", *ended)
    status = with_condition(status, ConditionType.QUORUM_MET, quorum_state, *ended)

    # The status is not updated after the end, so it would show for ever how many workers happened
    # to be left at this moment.
    display = f"0/{status.workers.desired}"
    workers = status.workers.model_copy(update={"active": 0, "ready": 0, "display": display})
    coordinator = status.coordinator.model_copy(update={"ready": False})
    return without_outlook(status).model_copy(
        update={"completion_time": now, "coordinator": coordinator, "workers": workers}
    )
