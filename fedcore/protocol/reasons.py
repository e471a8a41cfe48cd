"""Phases, end reasons and results.

Their values are API: status, events, logs, metrics and tables use the same words.
"""

from __future__ import annotations

from enum import StrEnum

RETIRED = "Retired"
"""Reason in the stop order of a worker that was removed by scaling down."""


class Phase(StrEnum):
    """Phase of a job.

    ``INTERRUPTED`` occurs only in summaries, because such a run can be resumed.
    """

    STARTING = "Starting"
    RUNNING = "Running"
    DEGRADED = "Degraded"
    SUCCEEDED = "Succeeded"
    FAILED = "Failed"
    INTERRUPTED = "Interrupted"


class EndReason(StrEnum):
    """Why a job ended.

    ``COORDINATOR_FAILED``, ``UNSUPPORTED_ADMISSION`` and ``INTERRUPTED`` are set by the supervisor,
    ``SITE_REFUSED`` by a hub or the operator, and the others by the coordinator.
    """

    COMPLETED = "Completed"
    TARGET_REACHED = "TargetReached"
    NO_IMPROVEMENT = "NoImprovement"
    PRIVACY_BUDGET_SPENT = "PrivacyBudgetSpent"
    CHECKPOINT_FAILED = "CheckpointFailed"
    DEADLINE_EXCEEDED = "DeadlineExceeded"
    STARTUP_DEADLINE_EXCEEDED = "StartupDeadlineExceeded"
    NON_RETRYABLE_EXIT = "NonRetryableExit"
    TASK_FAILED = "TaskFailed"
    STRATEGY_FAILED = "StrategyFailed"
    UPDATES_REJECTED = "UpdatesRejected"
    DIVERGED = "Diverged"
    COORDINATOR_FAILED = "CoordinatorFailed"
    UNSUPPORTED_ADMISSION = "UnsupportedAdmission"
    SITE_REFUSED = "SiteRefused"
    INTERNAL_ERROR = "InternalError"
    QUORUM_LOST = "QuorumLost"
    QUORUM_UNREACHABLE = "QuorumUnreachable"
    INTERRUPTED = "Interrupted"


EARLY_STOPS: dict[str, tuple[str, ...]] = {
    EndReason.TARGET_REACHED: ("target",),
    EndReason.NO_IMPROVEMENT: ("patience", "min_delta"),
}
"""The fields of ``spec.evaluation`` that cause each early stop."""

EXIT_CODE: dict[EndReason, int] = {
    EndReason.COMPLETED: 0,
    EndReason.TARGET_REACHED: 0,
    EndReason.NO_IMPROVEMENT: 0,
    EndReason.PRIVACY_BUDGET_SPENT: 0,
    EndReason.CHECKPOINT_FAILED: 1,
    EndReason.DEADLINE_EXCEEDED: 1,
    EndReason.STARTUP_DEADLINE_EXCEEDED: 1,
    EndReason.NON_RETRYABLE_EXIT: 1,
    EndReason.TASK_FAILED: 1,
    EndReason.STRATEGY_FAILED: 1,
    EndReason.UPDATES_REJECTED: 1,
    EndReason.DIVERGED: 1,
    EndReason.COORDINATOR_FAILED: 1,
    EndReason.UNSUPPORTED_ADMISSION: 1,
    EndReason.SITE_REFUSED: 1,
    EndReason.INTERNAL_ERROR: 1,
    EndReason.QUORUM_LOST: 3,
    EndReason.QUORUM_UNREACHABLE: 3,
    EndReason.INTERRUPTED: 130,
}
"""Exit code of ``fedcore run`` by reason. Others: 2 for a wrong option or job, 4 if the coordinator
or cluster cannot be reached."""
SUCCESSES = frozenset(reason for reason, code in EXIT_CODE.items() if code == 0)
"""Reasons with which a job has succeeded."""
PREFIX_IN_USE = "PrefixInUse"
"""Reason of a coordinator that exits because it cannot continue what it finds in its bucket. Its
job fails with ``NonRetryableExit``."""


class Outcome(StrEnum):
    """How a round ended: with all updates, with enough of them, or because the job ended."""

    FULL = "full"
    QUORUM = "quorum"
    ABORTED = "aborted"


class Result(StrEnum):
    """Result of a submitted update. ``STALE`` is called *late* in texts, plots and tables."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"
    STALE = "stale"
    REJECTED = "rejected"


class Rejection(StrEnum):
    """The check that a rejected update failed.

    The values are listed in the order in which the checks run.
    """

    LENGTH = "length"
    HEADER = "header"
    LAYOUT = "layout"
    NON_FINITE = "non_finite"
    NORM = "norm"
    SAMPLES = "samples"
    OUT_OF_RANGE = "out_of_range"
    METRICS = "metrics"


class Uncompressed(StrEnum):
    """Why weights travel in full although a job sets ``transport.compression``."""

    FLOWER = "flower"
    SAMPLING = "sampling"
    SIMULATION = "simulation"
    WORKER = "worker"
    """A worker has uploaded plain weights."""


class FullWork(StrEnum):
    """Why the policy ``balanced`` cannot give a worker less work."""

    UNABLE = "unable"
    """It has not offered partial work."""
    WHOLE_EPOCHS = "whole_epochs"
    MIN_EPOCHS = "min_epochs"
    IGNORED = "ignored"
    """It was told to stop early, and did not."""
