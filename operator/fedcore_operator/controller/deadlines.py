"""When the operator ends a job: a deadline has passed, or too few workers or sites are left.

The coordinator writes the report of a run, so the operator sets ``ending`` in the status and asks
the coordinator, through its job input, to end the job. It fails the job itself only if no
coordinator runs, or if the coordinator has not ended it within a minute.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names
from fedcore.protocol.reasons import EndReason
from fedcore.spec.needed_sites import OTHER_SITES_SECONDS, describe_refusals, find_shortage
from fedcore.spec.status import MESSAGE_CHARS, Deadline, Ending
from fedcore_operator.api.conditions import ConditionType, Reason, condition, is_queued, reason_of
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.exit_causes import has_ended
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
    """Return the status with ``ending`` set if the coordinator has to end the job."""
    # The first reason is kept.
    if status.ending is not None:
        return status
    cause = (
        _quorum_unreachable(status, job)
        or _refused_by_sites(status, job, observed)
        or _passed_deadline(status, job, now)
    )
    if cause is None:
        return status
    reason, message = cause
    ending = Ending(reason=str(reason), message=message[:MESSAGE_CHARS], since=now)
    return status.model_copy(update={"ending": ending})


def fail_overdue_job(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status as failed if the coordinator should have ended the job, or cannot."""
    ending = status.ending
    # The operator has asked the coordinator to end the job.
    if ending is not None:
        overdue_at = ending.since + _GRACE
        # A run that has ended in time waits for its last scrape, and its own result counts.
        if run_has_ended(status, observed, now):
            overdue_at += timedelta(seconds=job.spec.metrics.linger_seconds)
        if now >= overdue_at or not _coordinator_runs(status, observed.pods, now):
            return fail(status, job, ending.reason, ending.message, now)

    # The coordinator measures a lost quorum by its own clock, and is given time to end the job.
    loss = _quorum_loss_deadline(status, job)
    if loss is None or now < loss.time + _GRACE:
        return status
    if loss.reason == EndReason.COORDINATOR_FAILED:
        message = "the coordinator was unavailable"
    else:
        required = count(status.quorum.required, "required worker is", "required workers are")
        message = f"only {status.quorum.present} of {required} ready,"
    message += f" for more than {_loss_grace_seconds(status, job)} s"
    return fail(status, job, loss.reason, message, now)


def deadlines(status: Status, job: Job) -> list[datetime]:
    """Return the times at which `request_end` or `fail_overdue_job` may have to act."""
    limits = filter(None, [_startup_deadline(status, job), _active_deadline(status, job)])
    times = [limit.time for limit in limits]
    loss = _quorum_loss_deadline(status, job)
    if loss is not None:
        times.append(loss.time + _GRACE)
    if status.ending is not None:
        overdue_at = status.ending.since + _GRACE
        times += [overdue_at, overdue_at + timedelta(seconds=job.spec.metrics.linger_seconds)]
    return times


def next_deadline(status: Status, job: Job) -> Deadline | None:
    """Return the earliest time limit of an active job; None if it has none."""
    limits = [
        _startup_deadline(status, job),
        _active_deadline(status, job),
        _quorum_loss_deadline(status, job),
    ]
    return min(filter(None, limits), key=lambda limit: limit.time, default=None)


def _quorum_unreachable(status: Status, job: Job) -> tuple[EndReason, str] | None:
    """Return the reason and the message of the end if too many workers have been given up."""
    needed, counted = job.spec.needed_workers
    given_up = [entry for entry in given_up_workers(status, job) if entry.index < counted]
    if counted - len(given_up) >= needed:
        return None
    workers = first_names([f"worker-{entry.index}" for entry in given_up], 5)
    message = (
        f"{needed} of {count(counted, 'worker is', 'workers are')} required, and {len(given_up)} "
        f"will not be restarted again: {workers}"
    )
    exits = {entry.index: entry.last_exit for entry in given_up if entry.last_exit is not None}
    if not exits:
        return EndReason.QUORUM_UNREACHABLE, message

    # The last exit has made the quorum unreachable, so it decides the reason.
    last = max(exits, key=lambda index: (exits[index].time, index))
    message += "; " + describe_exit(f"worker-{last}", exits[last])
    if any(entry.fatal and entry.index == last for entry in given_up):
        return EndReason.NON_RETRYABLE_EXIT, message
    return EndReason.QUORUM_UNREACHABLE, message


def _refused_by_sites(
    status: Status, job: Job, observed: Observation
) -> tuple[EndReason, str] | None:
    """Return the reason and the message of the end if sites that the job needs have refused it."""
    if status.start_time is None:
        return None
    sites = {site.name for site in job.spec.workers.sites}
    refusals = [refusal for refusal in observed.site_refusals if refusal.site in sites]

    # A refusal counts once it is repeated some time after the job has started or resumed. By then
    # it is not about an earlier spec or job, and the other sites have had time to answer.
    counts_from = status.start_time + timedelta(seconds=OTHER_SITES_SECONDS)
    refusing = {refusal.site for refusal in refusals if refusal.repeated_at >= counts_from}
    if not refusing or not find_shortage(job.spec, sites - refusing):
        return None
    reasons = {refusal.site: refusal.reason for refusal in refusals}
    return EndReason.SITE_REFUSED, describe_refusals(reasons)


def _passed_deadline(status: Status, job: Job, now: datetime) -> tuple[EndReason, str] | None:
    """Return the reason and the message of the end if the job has started or run too slowly."""
    startup = _startup_deadline(status, job)
    if startup is not None and now >= startup.time:
        required = count(status.quorum.required, "required worker was", "required workers were")
        return EndReason.STARTUP_DEADLINE_EXCEEDED, (
            f"only {status.quorum.present} of {required} ready within "
            f"{job.spec.startup_deadline_seconds} s"
        )
    active = _active_deadline(status, job)
    if active is not None and now >= active.time:
        message = f"the job ran for more than {job.spec.active_deadline_seconds} s"
        return EndReason.DEADLINE_EXCEEDED, message
    return None


def _startup_deadline(status: Status, job: Job) -> Deadline | None:
    if status.quorum_first_met_time is not None or is_queued(status):
        return None
    since = status.start_time
    gated = condition(status, ConditionType.GATED)
    if since is not None and gated is not None:
        since = None if gated.status == "True" else max(since, gated.last_transition_time)
    reason = EndReason.STARTUP_DEADLINE_EXCEEDED
    return _deadline(reason, since, job.spec.startup_deadline_seconds)


def _active_deadline(status: Status, job: Job) -> Deadline | None:
    if is_queued(status):
        return None
    reason = EndReason.DEADLINE_EXCEEDED
    return _deadline(reason, status.start_time, job.spec.active_deadline_seconds)


def _quorum_loss_deadline(status: Status, job: Job) -> Deadline | None:
    reason = EndReason.QUORUM_LOST
    # No worker can be ready without a coordinator, so then the workers are not to blame.
    if reason_of(status, ConditionType.QUORUM_MET) == Reason.COORDINATOR_UNREACHABLE:
        reason = EndReason.COORDINATOR_FAILED
    return _deadline(reason, status.quorum.lost_since, _loss_grace_seconds(status, job))


def _loss_grace_seconds(status: Status, job: Job) -> int:
    """Return for how long the job may lack its quorum. By default, long rounds extend that."""
    quorum = job.spec.quorum
    if quorum.loss_grace_period_seconds is not None:
        return quorum.loss_grace_period_seconds
    reported = 0 if status.progress is None else status.progress.loss_grace_seconds
    return max(quorum.least_loss_grace_seconds, reported)


def _deadline(reason: EndReason, since: datetime | None, seconds: int | None) -> Deadline | None:
    """Return the end of a time limit; None if its clock does not run, or the job has no limit."""
    if since is None or not seconds:
        return None
    return Deadline(reason=str(reason), time=since + timedelta(seconds=seconds))


def _coordinator_runs(status: Status, pods: JobPods, now: datetime) -> bool:
    """Return whether the current coordinator runs, so that it can be asked to end the job."""
    pod = pods.get(None, status.coordinator.attempt)
    return pod is not None and pod.running_since is not None and not has_ended(pod, now)
