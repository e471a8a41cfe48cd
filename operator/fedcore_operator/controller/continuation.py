"""Whether an ended job runs again: after success if ``rounds`` is raised, and after a failure or an
early stop if ``resumeCount`` is.

`fedcore_operator.controller.suspend.reopen` then gives it new pods, and the coordinator continues
the run in its storage.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.reasons import EARLY_STOPS, PREFIX_IN_USE, EndReason
from fedcore.spec.status import Resumption
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_reason,
    is_finished,
    is_true,
)
from fedcore_operator.api.job import Job
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from fedcore_operator.api.job import StoredJob

START_OVER = "to start over, delete the job and apply it again"
_NEEDS_MORE_ROUNDS = "it has completed its rounds; increase spec.rounds to train further"


def asks_to_continue(job: StoredJob) -> bool:
    """Return whether the job has ended, and has a valid spec that asks for more."""
    if not isinstance(job, Job) or not is_finished(job.status):
        return False
    is_resumed = (job.spec.resume_count or 0) > (job.status.observed_resume_count or 0)
    return is_resumed or _has_more_rounds(job)


def _has_more_rounds(job: Job) -> bool:
    """Return whether a job has succeeded, and now has more rounds than its coordinator knew of."""
    status = job.status
    if status.result is None or status.progress is None:
        return False
    if not is_true(status, ConditionType.COMPLETE):
        return False

    # A run that stops early, or whose strategy may stop it, can have fewer rounds than it planned.
    planned_rounds = status.progress.total_rounds
    # Any other run has completed all that it knew of. The spec may have been raised just before the
    # end, too late for the coordinator.
    if status.result.reason == EndReason.COMPLETED and job.spec.strategy is None:
        planned_rounds = status.result.rounds
    # The same rounds are asked for only once, even if the coordinator has not taken them.
    if status.continuation is not None:
        planned_rounds = max(planned_rounds, status.continuation.rounds)
    return job.spec.rounds > planned_rounds


def obstacle(job: Job) -> str:
    """Return why a job that has ended cannot continue as its spec asks; empty if it can."""
    lasting_obstacle = _lasting_obstacle(job)
    if lasting_obstacle:
        return lasting_obstacle
    # After an early stop, only the coordinator knows whether the rule for stopping has changed.
    if end_reason(job.status) == EndReason.COMPLETED and not _has_more_rounds(job):
        return _NEEDS_MORE_ROUNDS
    return ""


def resumption(job: Job) -> Resumption:
    """Return whether and how a job can be continued once it is suspended or has ended.

    The status shows the answer. It is Impossible by the rules that refuse a continuation:
    `obstacle`, and the dry run that looks for the claim with the checkpoints.
    """
    # A job that has not started has nothing to lose.
    if job.status.start_time is None:
        return Resumption(reason="Possible")
    lasting_obstacle = _lasting_obstacle(job) or _storage_obstacle(job)
    if lasting_obstacle:
        return Resumption(reason="Impossible", message=lasting_obstacle)
    if _has_client_state(job) and not keeps_client_state(job):
        return Resumption(
            reason="NotAdvised",
            message="its workers keep their client state in their pods, so continuing the job "
            "would reset that state and change the result; to keep the state, start a new job "
            "with workers.stateClaimTemplate",
        )
    reason = end_reason(job.status)
    if reason in EARLY_STOPS:
        field = EARLY_STOPS[reason][0]
        message = f"to train further, change evaluation.{field} and resume the job"
        return Resumption(reason="NeedsChange", message=message)
    if reason != EndReason.COMPLETED:
        return Resumption(reason="Possible")
    # An evaluation has no rounds, and a built-in analysis chooses its own.
    if job.spec.rounds == 0 or job.spec.task.analysis is not None:
        return Resumption(reason="NotAdvised")
    return Resumption(reason="NeedsMoreRounds", message=_NEEDS_MORE_ROUNDS)


def _storage_obstacle(job: Job) -> str:
    """Return why the dry run of a continuation has found no checkpoints; empty if it has not."""
    accepted = condition(job.status, ConditionType.ACCEPTED)
    if accepted is None or accepted.reason != Reason.CANNOT_CONTINUE:
        return ""
    # A request without further rounds is refused with the same reason, but can be corrected.
    return "" if accepted.message == _NEEDS_MORE_ROUNDS else accepted.message


def _lasting_obstacle(job: Job) -> str:
    """Return why no change of the spec can continue a job; empty if there is no such reason."""
    if not keeps_checkpoints(job):
        return (
            "it has no checkpoint volume, so its checkpoints do not outlive its coordinator's pod; "
            f"{START_OVER}"
        )
    # The location in the bucket is immutable, so the next coordinator would refuse it too.
    last_exit = job.status.coordinator.last_exit
    if last_exit is not None and last_exit.reason == PREFIX_IN_USE:
        return (
            "its location in the bucket is in use; delete the job and apply it with another prefix "
            "in spec.coordinator.checkpoint.url"
        )
    if is_true(job.status, ConditionType.COMPLETE) and job.spec.privacy is not None:
        return (
            "its privacy budget was planned for the rounds that it has run; more training needs a "
            "new job with a new budget"
        )
    return ""


def _has_client_state(job: Job) -> bool:
    """Return whether the coordinator has reported a worker that has saved a client state."""
    reports = (job.status.result, job.status.progress)
    return any(report is not None and report.workers_with_state for report in reports)


def keeps_client_state(job: Job) -> bool:
    """Return whether client state outlives the job's pods, on claims or at sites."""
    workers = job.spec.workers
    has_claims = workers.state_claim_template is not None or workers.state_claim_name is not None
    return has_claims or not workers.own_slots
