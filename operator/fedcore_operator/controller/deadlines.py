"""When the operator ends a job: a deadline has passed, or too few workers are left.

The coordinator writes the report of a run, so the operator sets ``ending`` in the status and asks
the coordinator, through its job input, to end the job. It fails the job itself only if no
coordinator runs, or if the coordinator has not ended it within a minute.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names
from fedcore.protocol.reasons import EndReason
from fedcore.spec.status import MESSAGE_CHARS, Ending
from fedcore.supervision.restart_backoff import NON_RETRYABLE_EXIT_CODE
from fedcore_operator.api.conditions import ConditionType, Reason, condition, is_queued
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.exit_causes import has_ended
from fedcore_operator.controller.pending_pods import pending_workers
from fedcore_operator.controller.progress import run_has_ended
from fedcore_operator.controller.restarts import describe_exit, given_up_workers

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPods, Observation

_GRACE = timedelta(seconds=60)
"""Time that the coordinator is given to end a job, after the operator's request or its own
deadline."""


def request_end(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with ``ending`` set if the coordinator has to end the job; the first reason
    is kept.
    """
    if status.ending is not None:
        return status
    reason = _quorum_unreachable(status, job) or _passed_deadline(status, job, observed, now)
    if reason is None:
        return status
    return status.model_copy(
        update={"ending": Ending(reason=str(reason[0]), message=reason[1], since=now)}
    )


def fail_overdue_job(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status of a failed job if the coordinator should have ended it by now,
    or cannot.
    """
    ending = status.ending
    if ending is not None:
        # A run that has ended in time waits for its last scrape, and its own result counts.
        linger = (
            timedelta(seconds=job.spec.metrics.linger_seconds)
            if run_has_ended(status, observed, now)
            else timedelta(0)
        )
        if now >= ending.since + _GRACE + linger or not _coordinator_runs(
            status, observed.pods, now
        ):
            return fail(status, job, ending.reason, ending.message, now)
    lost_at = _quorum_loss_deadline(status, job)
    if lost_at is not None and now >= lost_at:
        quorum, grace = status.quorum, job.spec.quorum.loss_grace_period_seconds
        message = (
            f"only {quorum.present} of "
            f"{count(quorum.required, 'required worker is', 'required workers are')} ready, for "
            f"more than {grace} s"
        )
        return fail(status, job, EndReason.QUORUM_LOST, message, now)
    return status


def deadlines(status: Status, job: Job) -> list[datetime]:
    """Return the times at which `request_end` or `fail_overdue_job` may have to act."""
    times = [
        _startup_deadline(status, job),
        _active_deadline(status, job),
        _quorum_loss_deadline(status, job),
    ]
    if status.ending is not None:
        requested = status.ending.since + _GRACE
        times += [requested, requested + timedelta(seconds=job.spec.metrics.linger_seconds)]
    return [time for time in times if time is not None]


def _quorum_unreachable(status: Status, job: Job) -> tuple[EndReason, str] | None:
    needed, replicas = job.spec.needed_workers
    given_up = [entry for entry in given_up_workers(status, job) if entry.index < replicas]
    if replicas - len(given_up) >= needed:
        return None
    workers = first_names([f"worker-{entry.index}" for entry in given_up], 5)
    message = (
        f"{needed} of {count(replicas, 'worker is', 'workers are')} required, and {len(given_up)} "
        f"will not be restarted again: {workers}"
    )
    ends = [
        (entry.last_exit.time, entry.index, entry.last_exit)
        for entry in given_up
        if entry.last_exit is not None
    ]
    if not ends:
        return EndReason.QUORUM_UNREACHABLE, message
    _, index, last = max(ends, key=lambda end: end[:2])
    message = f"{message}; {describe_exit(f'worker-{index}', last)}"[:MESSAGE_CHARS]
    fatal = last.exit_code == NON_RETRYABLE_EXIT_CODE
    return EndReason.NON_RETRYABLE_EXIT if fatal else EndReason.QUORUM_UNREACHABLE, message


def _passed_deadline(
    status: Status, job: Job, observed: Observation, now: datetime
) -> tuple[EndReason, str] | None:
    startup, active = _startup_deadline(status, job), _active_deadline(status, job)
    if startup is not None and now >= startup:
        quorum = status.quorum
        message = (
            f"only {quorum.present} of "
            f"{count(quorum.required, 'required worker was', 'required workers were')} ready "
            f"within {job.spec.startup_deadline_seconds} s"
        )
        # Once the job has ended its pods are gone, and only this message still says what they
        # waited for.
        details = [message, _pending_coordinator(status), pending_workers(status, job, observed)]
        return EndReason.STARTUP_DEADLINE_EXCEEDED, "; ".join(filter(None, details))[:MESSAGE_CHARS]
    if active is not None and now >= active:
        return (
            EndReason.DEADLINE_EXCEEDED,
            f"the job ran for more than {job.spec.active_deadline_seconds} s",
        )
    return None


def _pending_coordinator(status: Status) -> str:
    ready = condition(status, ConditionType.COORDINATOR_READY)
    pending = {
        Reason.UNSCHEDULABLE,
        Reason.IMAGE_PULL_FAILED,
        Reason.POD_CREATE_FAILED,
        Reason.BUCKET_UNAVAILABLE,
    }
    return ready.message if ready is not None and ready.reason in pending else ""


def _startup_deadline(status: Status, job: Job) -> datetime | None:
    seconds = job.spec.startup_deadline_seconds
    if (
        not seconds
        or status.start_time is None
        or status.quorum_first_met_time is not None
        or is_queued(status)
    ):
        return None
    return status.start_time + timedelta(seconds=seconds)


def _active_deadline(status: Status, job: Job) -> datetime | None:
    seconds = job.spec.active_deadline_seconds
    if seconds is None or status.start_time is None or is_queued(status):
        return None
    return status.start_time + timedelta(seconds=seconds)


def _quorum_loss_deadline(status: Status, job: Job) -> datetime | None:
    """Return when the operator fails a job that has lost its quorum: a minute after the coordinator
    should have, by its own clock.
    """
    seconds, since = job.spec.quorum.loss_grace_period_seconds, status.quorum.lost_since
    return None if not seconds or since is None else since + timedelta(seconds=seconds) + _GRACE


def _coordinator_runs(status: Status, pods: JobPods, now: datetime) -> bool:
    """Return whether the current attempt of the coordinator runs, so that it can be asked to end
    the job.
    """
    pod = pods.get(None, status.coordinator.attempt)
    return pod is not None and pod.running_since is not None and not has_ended(pod, now)
