"""Whether an ended job runs again: after success if ``rounds`` is raised, and after a failure or an
early stop if ``resumeCount`` is.

`fedcore_operator.controller.suspend.reopen` then gives it new pods, and the coordinator continues
the run in its storage.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.reasons import EndReason
from fedcore_operator.api.conditions import ConditionType, end_reason, is_finished, is_true
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job

START_OVER = "to start over, delete the job and apply it again"


def asks_to_continue(job: Job) -> bool:
    """Return whether the job has ended and its spec asks for more."""
    status = job.status
    if not is_finished(status):
        return False
    return (job.spec.resume_count or 0) > (status.observed_resume_count or 0) or _has_more_rounds(
        job
    )


def _has_more_rounds(job: Job) -> bool:
    """Return whether a job has succeeded, and now has more rounds than its coordinator knew of."""
    status = job.status
    if (
        not is_true(status, ConditionType.COMPLETE)
        or status.result is None
        or status.progress is None
    ):
        return False
    # The rounds may have been raised just before the end, too late for the coordinator. Only a run
    # that stopped early may have fewer.
    ran_all = status.result.reason == EndReason.COMPLETED and job.spec.strategy is None
    known = status.result.rounds if ran_all else status.progress.total_rounds
    return job.spec.rounds > max(
        known, 0 if status.continuation is None else status.continuation.rounds
    )


def obstacle(job: Job) -> str:
    """Return why a job that has ended cannot continue as its spec asks; empty if it can."""
    if not keeps_checkpoints(job):
        return (
            "it has no checkpoint volume, so its checkpoints were deleted with its pod; "
            f"{START_OVER}"
        )
    if not is_true(job.status, ConditionType.COMPLETE):
        return ""
    if job.spec.privacy is not None:
        return (
            "its privacy budget was planned for the rounds that it has run; more training needs a "
            "new job with a new budget"
        )
    # After an early stop, only the coordinator knows whether the rule for stopping has changed.
    if end_reason(job.status) == EndReason.COMPLETED and not _has_more_rounds(job):
        return "it has completed its rounds; increase spec.rounds to train further"
    return ""
