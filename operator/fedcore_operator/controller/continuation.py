"""Whether an ended job runs again: after success if ``rounds`` is raised, and after a failure or an
early stop if ``resumeCount`` is.

`fedcore_operator.controller.suspend.reopen` then gives it new pods, and the coordinator continues
the run in its storage.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.reasons import PREFIX_IN_USE, EndReason
from fedcore.spec.retained_claim import RESTORE_CLAIM, describe_loss
from fedcore.spec.status import Resumption
from fedcore_operator.api.conditions import (
    ConditionType,
    end_reason,
    is_finished,
    is_true,
)
from fedcore_operator.api.job import Job
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore_operator.api.job import StoredJob

_START_OVER = "to start over, delete the job and apply it again"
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

    # A run that has stopped early, or that its strategy has completed, can have fewer rounds than
    # it planned.
    planned_rounds = status.progress.total_rounds
    # Any other run has completed all that it knew of. The spec may have been raised just before the
    # end, too late for the coordinator.
    if _reported(status).reason == "NeedsMoreRounds":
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

    The status shows the answer. It is Impossible by the rules that refuse a continuation.
    """
    # A job that has not started has nothing to lose.
    if job.status.start_time is None:
        return Resumption(reason="Possible")
    lasting_obstacle = _lasting_obstacle(job)
    if lasting_obstacle:
        return Resumption(reason="Impossible", message=lasting_obstacle)
    if _would_lose_client_state(job):
        return Resumption(
            reason="NotAdvised",
            message="its workers have no volumes, so they would go on without their client state, "
            "or stop if they cannot; to keep the state, start a new job with "
            "workers.stateVolume: true",
        )
    return _reported(job.status)


def _reported(status: Status) -> Resumption:
    """Return what the coordinator has said about continuing its run."""
    if status.summary is not None and status.summary.resumption is not None:
        return status.summary.resumption
    # Without its word, let the user try. The next coordinator refuses a run that cannot go on.
    if end_reason(status) == EndReason.COMPLETED:
        return Resumption(reason="NeedsMoreRounds")
    return Resumption(reason="Possible")


def claim_obstacle(job: Job) -> str:
    """Return what has become of the claim with the checkpoints, and what to do; empty if fine."""
    loss = describe_loss(job.status, job.claim)
    return f"{loss}; {RESTORE_CLAIM}; {_START_OVER}" if loss else ""


def _lasting_obstacle(job: Job) -> str:
    """Return why no change of the spec can continue a job; empty if there is no such reason."""
    if not keeps_checkpoints(job):
        return (
            "it has no checkpoint volume, so its checkpoints do not outlive its coordinator's pod; "
            f"{_START_OVER}"
        )
    if lost_claim := claim_obstacle(job):
        return lost_claim
    # The location in the bucket is immutable, so the next coordinator would refuse it too.
    last_exit = job.status.coordinator.last_exit
    if last_exit is not None and last_exit.reason == PREFIX_IN_USE:
        return (
            "its location in the bucket is in use; delete the job and apply it with another prefix "
            "in spec.coordinator.checkpoint.url"
        )
    reported = _reported(job.status)
    return reported.message if reported.reason == "Impossible" else ""


def _would_lose_client_state(job: Job) -> bool:
    """Return whether a worker is known to have a client state that would go with its pod."""
    reports = (job.status.result, job.status.progress)
    has_state = any(report is not None and report.workers_with_state for report in reports)
    workers = job.spec.workers
    has_claims = workers.state_claim_template is not None or workers.state_claim_name is not None
    return has_state and bool(workers.own_slots) and not has_claims
