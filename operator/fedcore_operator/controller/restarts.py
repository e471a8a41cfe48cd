"""Restarts: when a pod has ended, the process gets a new attempt, with backoff and within its
budget.

`fedcore.supervision.restart_backoff` has the rules; the status keeps the counts of the coordinator
and of each worker that has ended before. An attempt is a pod with its own name, and attempts only
ever increase. Each end is recorded in ``status.endedAttempts``, from which the Kubernetes events
and ``watch`` report it.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, TypeVar

from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason
from fedcore.spec import format_indexes, parse_indexes
from fedcore.spec.status import (
    MAX_ENDED_ATTEMPTS,
    MAX_WORKER_EXITS,
    CoordinatorStatus,
    EndedAttempt,
    LastExit,
    WorkerIndex,
)
from fedcore.supervision.restart_backoff import (
    Cause,
    GaveUp,
    Record,
    RestartPolicy,
    after_end,
)
from fedcore_operator.api import names
from fedcore_operator.controller.bad_nodes import note_end
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.exit_causes import (
    AttemptEnd,
    attempt_end,
    deleted_attempt_end,
    has_ended,
)
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation

CREATE_RETRY = timedelta(seconds=30)
"""Time until an object that the API server refused is created again."""

_Entry = TypeVar("_Entry", CoordinatorStatus, WorkerIndex)


def restart_coordinator(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the next attempt of the coordinator if the current one has ended.

    The job fails if no restart is left.
    """
    entry = status.coordinator
    pod = observed.pods.get(None, entry.attempt)
    if pod is not None and not entry.started:
        entry = entry.model_copy(update={"started": True})
        status = status.model_copy(update={"coordinator": entry})
    if status.ending is not None:
        return status  # nothing is restarted anymore, see `deadlines`
    if pod is None and entry.started:
        return _next_coordinator(status, job, deleted_attempt_end(now), now)
    if pod is not None and has_ended(pod, now, exclusive_volume=has_checkpoint_volume(job)):
        return _next_coordinator(status, job, attempt_end(pod, now), now)
    return status


def _next_coordinator(status: Status, job: Job, end: AttemptEnd, now: datetime) -> Status:
    status = note_end(status, end)
    entry = status.coordinator.model_copy(update={"last_exit": end.exit, "ready": False})
    max_restarts = job.spec.coordinator.max_restarts
    policy = RestartPolicy(max_restarts, job.spec.failure_policy.restart_backoff_seconds)
    successor = _next_attempt(entry, end, policy)
    if successor is not None:
        status = _record(status, None, entry, successor, end, policy)
        successor = successor.model_copy(update={"started": False})
        return status.model_copy(update={"coordinator": successor})

    status = status.model_copy(update={"coordinator": entry})
    message = describe_exit(names.pod_name(job, None, entry.attempt), end.exit)
    if end.cause is Cause.FATAL:
        return fail(status, job, EndReason.NON_RETRYABLE_EXIT, message, now)
    message += f"; {entry.restarts} of {count(max_restarts, 'restart')} used"
    return fail(status, job, EndReason.COORDINATOR_FAILED, message, now)


def restart_workers(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the next attempt of every worker whose current one has ended.

    A worker is given up if it has no restarts left, or if its error would only repeat. The job
    continues without it as long as the others are a quorum.
    """
    entries = worker_entries(status)
    started = started_workers(status)
    policy = _worker_policy(job)
    coordinator = observed.pods.get(None, status.coordinator.attempt)
    for entry, pod in current_workers(status, job, observed):
        index = entry.index
        if pod is not None:
            started.add(index)
        if status.ending is not None:
            continue  # as for the coordinator, nothing is restarted anymore

        # A worker that was given up is judged again, because its budget may have been increased.
        if entry.gave_up:
            end = _retryable_end(entry, now)
        else:
            end = _worker_end(pod, coordinator, now, was_started=index in started)
        if end is None:
            continue

        # The attempt has ended: restart the worker, or give it up.
        if not entry.gave_up:
            status = note_end(status, end)
        successor = _next_attempt(entry, end, policy)
        if successor is not None:
            entries[index] = successor.model_copy(update={"gave_up": False})
            started.discard(index)
        elif entry.gave_up:
            continue  # its restart budget has not been increased
        else:
            entries[index] = _give_up(entry, end)
        status = _record(status, index, entry, successor, end, policy)
    return with_workers(status, _with_few_exits(entries.values()), started)


def replace_worker(status: Status, job: Job, entry: WorkerIndex, last_exit: LastExit) -> Status:
    """Return the status with the next attempt of a worker whose pod will never start."""
    policy = _worker_policy(job)
    end = AttemptEnd(Cause.DISRUPTED, last_exit)
    successor = _next_attempt(entry, end, policy)
    assert successor is not None, "disruptions are not limited"
    status = _record(status, entry.index, entry, successor, end, policy)
    entries = worker_entries(status) | {entry.index: successor}
    started = started_workers(status) - {entry.index}
    return with_workers(status, _with_few_exits(entries.values()), started)


def _worker_policy(job: Job) -> RestartPolicy:
    spec = job.spec
    return RestartPolicy(
        spec.workers.max_restarts_per_worker, spec.failure_policy.restart_backoff_seconds
    )


def _give_up(entry: WorkerIndex, end: AttemptEnd) -> WorkerIndex:
    is_fatal = end.cause is Cause.FATAL
    return entry.model_copy(
        update={"gave_up": True, "fatal": is_fatal, "last_exit": end.exit, "not_before": None}
    )


def _with_few_exits(entries: Collection[WorkerIndex]) -> Iterator[WorkerIndex]:
    """Yield the entries, of which only a few keep their last exit, so that the status stays small.

    Workers that were given up have precedence, and then the latest exits.
    """
    ranks = [
        (entry.gave_up, entry.last_exit.time, entry.index) for entry in entries if entry.last_exit
    ]
    surplus = {index for _, _, index in sorted(ranks)[:-MAX_WORKER_EXITS]}
    for entry in entries:
        yield entry.model_copy(update={"last_exit": None}) if entry.index in surplus else entry


def _worker_end(
    pod: JobPod | None, coordinator: JobPod | None, now: datetime, *, was_started: bool
) -> AttemptEnd | None:
    """Return how a worker's current attempt ended; None if it runs on, or has done its work."""
    if pod is None:
        return deleted_attempt_end(now) if was_started else None
    if not has_ended(pod, now):
        return None
    end = attempt_end(pod, now)
    if end.cause is not Cause.FINISHED:
        return end
    # An earlier coordinator has told the worker to stop, but the current one still needs it.
    coordinator_start = None if coordinator is None else coordinator.running_since
    if coordinator_start is not None and coordinator_start > end.exit.time:
        return replace(end, cause=Cause.DISRUPTED)
    return None


def _retryable_end(entry: WorkerIndex, now: datetime) -> AttemptEnd | None:
    """Return the last end of a worker that was given up, unless its error would only repeat."""
    if entry.fatal:
        return None
    return AttemptEnd(Cause.FAILED, entry.last_exit or LastExit(reason="Error", time=now))


def _next_attempt(entry: _Entry, end: AttemptEnd, policy: RestartPolicy) -> _Entry | None:
    """Return the status entry of a process at its next attempt; None if it gets none."""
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
        return None
    not_before = datetime.fromtimestamp(following.not_before, UTC)
    return entry.model_copy(
        update=asdict(following) | {"not_before": not_before, "last_exit": end.exit}
    )


def _record(
    status: Status,
    index: int | None,
    entry: _Entry,
    successor: _Entry | None,
    end: AttemptEnd,
    policy: RestartPolicy,
) -> Status:
    """Return the status with a record of the attempt in ``entry``, which has ended."""
    # Without a successor, the process is given up.
    ended = EndedAttempt(
        index=index,
        attempt=entry.attempt,
        exit=end.exit,
        outcome="GaveUp",
        count=entry.restarts,
        limit=policy.max_restarts,
    )
    if successor is not None:
        assert successor.not_before is not None
        delay = successor.not_before - end.exit.time
        update = {
            "outcome": "Restarted",
            "count": successor.restarts,
            "delay_seconds": int(delay.total_seconds()),
        }
        # A disruption is no fault of the process, so it has a counter of its own.
        if end.cause is Cause.DISRUPTED:
            update |= {"outcome": "Disrupted", "count": successor.disruptions}
        ended = ended.model_copy(update=update)
    attempts = (*status.ended_attempts, ended)
    return status.model_copy(update={"ended_attempts": attempts[-MAX_ENDED_ATTEMPTS:]})


def current_workers(
    status: Status, job: Job, observed: Observation
) -> Iterator[tuple[WorkerIndex, JobPod | None]]:
    """Yield the status entry of each worker that runs in the cluster, and its current pod."""
    entries = worker_entries(status)
    for index in job.spec.workers.own_slots:
        entry = entries.get(index) or WorkerIndex(index=index, attempt=status.attempt_base)
        yield entry, observed.pods.get(index, entry.attempt)


def worker_entries(status: Status) -> dict[int, WorkerIndex]:
    """Return the status entry of each worker that has ended before, by index.

    All other workers are at ``attempt_base``.
    """
    return {entry.index: entry for entry in status.worker_indexes}


def started_workers(status: Status) -> set[int]:
    """Return the indexes of workers whose current attempt has been seen in the cluster."""
    return set(parse_indexes(status.workers.started)) if status.workers.started else set()


def given_up_workers(status: Status, job: Job) -> tuple[WorkerIndex, ...]:
    """Return the workers that are not restarted again, unless the restart budget is increased."""
    slots = set(job.spec.workers.own_slots)
    return tuple(entry for entry in status.worker_indexes if entry.gave_up and entry.index in slots)


def with_workers(status: Status, entries: Iterable[WorkerIndex], started: Iterable[int]) -> Status:
    """Return the status with new entries of workers and with the workers that have started."""
    workers = status.workers.model_copy(update={"started": format_indexes(started)})
    return status.model_copy(
        update={
            "worker_indexes": tuple(sorted(entries, key=lambda entry: entry.index)),
            "workers": workers,
        }
    )


def describe_exit(name: str, last_exit: LastExit) -> str:
    """Return how a process ended, as a clause."""
    clause = f"{name} ended"
    if last_exit.exit_code is not None:
        clause += f" with exit code {last_exit.exit_code}"
    clause += f" ({last_exit.reason})"
    if last_exit.message:
        clause += f": {last_exit.message}"
    return clause
