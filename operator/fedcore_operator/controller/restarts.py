"""Restarts: when a pod has ended, the process gets a new attempt, with backoff and within its
budget.

`fedcore.supervision.restart_backoff` has the rules; the status keeps the counts of the coordinator
and of each worker that has ended before. An attempt is a pod with its own name, and attempts only
ever increase.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason
from fedcore.spec import format_indexes, parse_indexes
from fedcore.spec.status import CoordinatorStatus, LastExit, WorkerIndex
from fedcore.supervision.restart_backoff import (
    NON_RETRYABLE_EXIT_CODE,
    Cause,
    GaveUp,
    Record,
    RestartPolicy,
    after_end,
)
from fedcore_operator.api import names
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.exit_causes import (
    AttemptEnd,
    attempt_end,
    deleted_attempt_end,
    has_ended,
)
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation

CREATE_RETRY = timedelta(seconds=30)
"""Time until an object that the API server refused is created again."""


def restart_coordinator(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the next attempt of the coordinator if the current one has ended;
    failed if no restart is left.
    """
    entry = status.coordinator
    pod = observed.pods.get(None, entry.attempt)
    if pod is not None and not entry.started:
        entry = entry.model_copy(update={"started": True})
        status = status.model_copy(update={"coordinator": entry})
    if status.ending is not None:
        return status  # nothing is restarted anymore, see `deadlines`
    if pod is None:
        return (
            _next_coordinator(status, job, deleted_attempt_end(now), now)
            if entry.started
            else status
        )
    if has_ended(pod, now, exclusive_volume=has_checkpoint_volume(job)):
        return _next_coordinator(status, job, attempt_end(pod, now), now)
    return status


def _next_coordinator(status: Status, job: Job, end: AttemptEnd, now: datetime) -> Status:
    entry = status.coordinator
    policy = RestartPolicy(
        job.spec.coordinator.max_restarts, job.spec.failure_policy.restart_backoff_seconds
    )
    update = _next_attempt(entry, end, policy)
    if not isinstance(update, GaveUp):
        return status.model_copy(
            update={
                "coordinator": entry.model_copy(update={**update, "started": False, "ready": False})
            }
        )
    status = status.model_copy(
        update={"coordinator": entry.model_copy(update={"last_exit": end.exit, "ready": False})}
    )
    message = describe_exit(names.pod_name(job, None, entry.attempt), end.exit)
    if end.cause is Cause.FATAL:
        return fail(status, job, EndReason.NON_RETRYABLE_EXIT, message, now)
    used = (
        f"{message}; {entry.restarts} of {count(job.spec.coordinator.max_restarts, 'restart')} used"
    )
    return fail(status, job, EndReason.COORDINATOR_FAILED, used, now)


def restart_workers(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the next attempt of every worker whose current one has ended.

    A worker is given up if it has no restarts left, or if its error would only repeat. The job
    continues without it as long as the others are a quorum.
    """
    entries = {entry.index: entry for entry in status.worker_indexes}
    started = started_workers(status)
    policy = RestartPolicy(
        job.spec.workers.max_restarts_per_worker, job.spec.failure_policy.restart_backoff_seconds
    )
    coordinator = observed.pods.get(None, status.coordinator.attempt)
    for index in job.spec.workers.own_slots:
        entry = entries.get(index) or WorkerIndex(index=index, attempt=status.attempt_base)
        pod = observed.pods.get(index, entry.attempt)
        if pod is not None:
            started.add(index)
        if status.ending is not None:
            continue  # as for the coordinator, nothing is restarted anymore
        if entry.gave_up:
            revived = _revive(entry, policy)
            if revived is not None:
                entries[index] = revived
                started.discard(index)
            continue
        if pod is None:
            end = deleted_attempt_end(now) if index in started else None
        else:
            end = attempt_end(pod, now) if has_ended(pod, now) else None
        if (
            end is not None
            and end.cause is Cause.FINISHED
            and _was_stopped_by_earlier_coordinator(end, coordinator)
        ):
            end = replace(end, cause=Cause.DISRUPTED)
        if end is None or end.cause is Cause.FINISHED:
            continue
        update = _next_attempt(entry, end, policy)
        if not isinstance(update, GaveUp):
            entries[index] = entry.model_copy(update=update)
            started.discard(index)
        else:
            entries[index] = entry.model_copy(update={"gave_up": True, "last_exit": end.exit})
    return with_workers(status, entries.values(), started)


def earliest_start(
    index: int | None,
    attempt: int,
    not_before: datetime | None,
    observed: Observation,
    now: datetime,
) -> datetime:
    """Return when an attempt may start, ``now`` or later.

    Parameters
    ----------
    not_before : datetime or None
        End of its backoff, from the status.
    """
    failures = [failure for failure in observed.create_failures if failure.holds_up(index, attempt)]
    return max(
        [
            now,
            *(failure.at + CREATE_RETRY for failure in failures),
            *([] if not_before is None else [not_before]),
        ]
    )


def worker_attempts(status: Status) -> dict[int, int]:
    """Return the current attempt of each worker that has ended before.

    All others are at ``attempt_base``.
    """
    return {entry.index: entry.attempt for entry in status.worker_indexes}


def started_workers(status: Status) -> set[int]:
    """Return the indexes of workers whose current attempt has been seen in the cluster."""
    return set(parse_indexes(status.workers.started)) if status.workers.started else set()


def given_up_workers(status: Status, job: Job) -> tuple[WorkerIndex, ...]:
    """Return the workers that will not be restarted again, unless the restart budget
    is increased.
    """
    own = set(job.spec.workers.own_slots)
    return tuple(entry for entry in status.worker_indexes if entry.gave_up and entry.index in own)


def with_workers(status: Status, entries: Iterable[WorkerIndex], started: Iterable[int]) -> Status:
    """Return the status with new entries of workers and with the workers that have started."""
    workers = status.workers.model_copy(update={"started": format_indexes(started)})
    return status.model_copy(
        update={
            "worker_indexes": tuple(sorted(entries, key=lambda entry: entry.index)),
            "workers": workers,
        }
    )


def _next_attempt(
    entry: CoordinatorStatus | WorkerIndex, end: AttemptEnd, policy: RestartPolicy
) -> dict[str, object] | GaveUp:
    """Return the fields of a status entry that change with the next attempt, or that there
    is none.
    """
    record = Record(
        attempt=entry.attempt,
        restarts=entry.restarts,
        disruptions=entry.disruptions,
        streak=entry.streak,
        not_before=0.0 if entry.not_before is None else entry.not_before.timestamp(),
    )
    started_at = None if end.started_at is None else end.started_at.timestamp()
    following = after_end(record, end.cause, started_at, end.exit.time.timestamp(), policy)
    if isinstance(following, GaveUp):
        return following
    return {
        "attempt": following.attempt,
        "restarts": following.restarts,
        "disruptions": following.disruptions,
        "streak": following.streak,
        "not_before": datetime.fromtimestamp(following.not_before, UTC),
        "last_exit": end.exit,
    }


def _revive(entry: WorkerIndex, policy: RestartPolicy) -> WorkerIndex | None:
    """Return the next attempt of a worker that was given up, if the job's failure policy allows one
    now.
    """
    if entry.last_exit is None or entry.last_exit.exit_code == NON_RETRYABLE_EXIT_CODE:
        return None
    update = _next_attempt(entry, AttemptEnd(Cause.FAILED, entry.last_exit), policy)
    return (
        None
        if isinstance(update, GaveUp)
        else entry.model_copy(update={**update, "gave_up": False})
    )


def _was_stopped_by_earlier_coordinator(end: AttemptEnd, coordinator: JobPod | None) -> bool:
    """Return whether the worker exited before the current coordinator started, which still needs
    workers.
    """
    return (
        coordinator is not None
        and coordinator.running_since is not None
        and coordinator.running_since > end.exit.time
    )


def describe_exit(name: str, last_exit: LastExit) -> str:
    """Return how a process ended, as a clause."""
    code = "" if last_exit.exit_code is None else f" with exit code {last_exit.exit_code}"
    return (
        f"{name} ended{code} "
        f"({last_exit.reason}){f': {last_exit.message}' if last_exit.message else ''}"
    )
