"""Whether and when to restart a pod of the operator, or a process of `fedcore run`.

The caller translates exit codes and pod states to a `Cause`. Times are seconds on any clock, as
long as it is always the same.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

NON_RETRYABLE_EXIT_CODE = 2
"""Exit code after which a restart would not help: the job or an option is invalid, or the worker
was refused."""
MAX_BACKOFF_SECONDS = 300.0
STABLE_SECONDS = 600.0
"""An attempt that runs for this long counts as stable, and resets the backoff."""
FREE_DISRUPTIONS = 3
"""Number of consecutive disruptions after which a process restarts without backoff. The limit
exists because a pod can cause its own eviction, for example by filling the disk.
"""
_MAX_DOUBLINGS = 16
"""This is far beyond the longest backoff, and prevents overflow."""


class Cause(StrEnum):
    """Why an attempt ended, as far as a restart is concerned."""

    FINISHED = "finished"
    """It has done its work: no restart."""
    DISRUPTED = "disrupted"
    """It was terminated externally (eviction, a lost node, an unreachable coordinator): restart
    without using the budget."""
    FAILED = "failed"
    """It failed, which includes running out of memory: restart and use the budget."""
    FATAL = "fatal"
    """A restart would fail too, for example because the entrypoint cannot be imported."""


@dataclass(frozen=True, slots=True)
class Record:
    """The restart history of one worker, or of the coordinator."""

    attempt: int = 1
    """The current attempt, which is running or will start at ``not_before``. It never decreases."""
    restarts: int = 0
    """Restarts after failures; the budget limits them."""
    disruptions: int = 0
    """Restarts after disruptions."""
    streak: int = 0
    """Failures and disruptions in a row, without a stable attempt between them."""
    not_before: float = 0.0
    """Earliest start of the current attempt."""


@dataclass(frozen=True, slots=True)
class GaveUp:
    """No restart, because the budget is exhausted (`Cause.FAILED`) or because it would not help
    (`Cause.FATAL`).
    """

    record: Record
    """The unchanged record. With a larger budget, `after_end` returns the next attempt for it."""
    cause: Cause


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The job's restart settings."""

    max_restarts: int
    """The restart budget: how many restarts after failures are allowed."""
    backoff_seconds: float
    """Delay after the second exit in a row; the first has none. It doubles with each further one,
    up to ``max_backoff_seconds``."""
    max_backoff_seconds: float = MAX_BACKOFF_SECONDS
    stable_seconds: float = STABLE_SECONDS

    def backoff(self, streak: int) -> float:
        """Return the delay in seconds after this many consecutive exits."""
        # As for the kubelet, a single failure is not yet a crash loop.
        if streak == 1:
            return 0.0
        doublings = min(streak - 2, _MAX_DOUBLINGS)
        return min(self.backoff_seconds * 2.0**doublings, self.max_backoff_seconds)


def after_end(
    record: Record, cause: Cause, started_at: float | None, ended_at: float, policy: RestartPolicy
) -> Record | GaveUp:
    """Decide on the next attempt after the current one has ended.

    Parameters
    ----------
    record
        The record of the attempt that has ended.
    started_at, ended_at
        When it started and ended; ``started_at`` is None if that is unknown.

    Returns
    -------
    Record | GaveUp
        The record of the next attempt, or the same one after `Cause.FINISHED`.
    """
    if cause is Cause.FINISHED:
        return record
    if cause is Cause.FATAL:
        return GaveUp(record, cause)
    if cause is Cause.FAILED and record.restarts >= policy.max_restarts:
        return GaveUp(record, cause)

    # The streak counts the attempts that have ended in quick succession, and sets the backoff. An
    # attempt that has run for long enough begins a new streak.
    was_stable = started_at is not None and ended_at - started_at >= policy.stable_seconds
    streak = 1 if was_stable else record.streak + 1
    if cause is Cause.DISRUPTED and streak <= FREE_DISRUPTIONS:
        not_before = ended_at
    else:
        not_before = ended_at + policy.backoff(streak)

    next_attempt = replace(record, attempt=record.attempt + 1, streak=streak, not_before=not_before)
    # A disruption is not the process's fault, so it does not use the budget.
    if cause is Cause.DISRUPTED:
        return replace(next_attempt, disruptions=record.disruptions + 1)
    return replace(next_attempt, restarts=record.restarts + 1)
