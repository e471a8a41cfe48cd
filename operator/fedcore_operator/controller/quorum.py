"""How many workers are ready, whether they are enough for a round, and since when they are not."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.reasons import Phase
from fedcore.spec.status import QuorumStatus
from fedcore.supervision.restart_backoff import Cause
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    is_forbidden,
    set_condition,
)
from fedcore_operator.api.names import Role
from fedcore_operator.controller.exit_causes import attempt_end, has_ended
from fedcore_operator.controller.pending_pods import first_refusal, pending_workers
from fedcore_operator.controller.progress import FRESH, fresh_poll, registered_sites, run_has_ended
from fedcore_operator.controller.restarts import given_up_workers, worker_attempts
from fedcore_operator.resources.metadata import selector

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.protocol.progress_response import Progress
    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation


def count_workers(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the numbers of workers, which `kubectl scale` and the columns of
    `kubectl get` show too.
    """
    replicas = job.spec.workers.replicas
    active, ready, finished = _count(status, job, observed, now, replicas)
    entries = status.worker_indexes
    workers = status.workers.model_copy(
        update={
            "desired": replicas,
            "active": active,
            "ready": ready,
            "finished": finished,
            "failed": len(given_up_workers(status, job)),
            "restarts": sum(entry.restarts for entry in entries),
            "disruptions": sum(entry.disruptions for entry in entries),
            "display": f"{ready}/{replicas}",
            "selector": ",".join(
                f"{key}={value}" for key, value in selector(job, Role.WORKER).items()
            ),
        }
    )
    return status.model_copy(
        update={"workers": workers, "restarts": workers.restarts + status.coordinator.restarts}
    )


def _count(
    status: Status, job: Job, observed: Observation, now: datetime, first: int
) -> tuple[int, int, int]:
    """Return how many of the ``first`` workers are active, ready and finished."""
    attempts = worker_attempts(status)
    ready = sum(index < first for index in registered_sites(status, job, observed, now))
    active = finished = 0
    for index in job.spec.workers.own_slots:
        pod = observed.pods.get(index, attempts.get(index, status.attempt_base))
        if pod is None or index >= first:
            continue
        if has_ended(pod, now):
            finished += attempt_end(pod, now).cause is Cause.FINISHED
        else:
            active += 1
            ready += pod.ready
    return active, ready, finished


def set_quorum(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the quorum. Workers that only evaluate do not count.

    The ``QuorumMet`` condition shows what the coordinator says. ``lostSince``, which decides
    whether the job fails, is set by the state of the pods alone; the coordinator can only clear it.
    """
    needed, counted = job.spec.needed_workers
    present = status.workers.ready + status.workers.finished
    if job.spec.workers.evaluators:
        present = sum(_count(status, job, observed, now, counted)[1:])
    poll = fresh_poll(status, observed, now)
    coordinator_has_quorum = poll is not None and _has_quorum(poll.progress)
    # A pod's readiness follows its worker's registration by up to a probe's period.
    if poll is not None and coordinator_has_quorum:
        present = max(present, min(poll.progress.registered, counted))
    status = _set_quorum_met(status, job, observed, present, needed, now)
    first_met = status.quorum_first_met_time or (
        now if present >= needed or coordinator_has_quorum else None
    )
    is_lost = first_met is not None and present < needed and not coordinator_has_quorum
    quorum = QuorumStatus(
        required=needed,
        present=present,
        lost_since=(status.quorum.lost_since or now) if is_lost else None,
        pod_refusal=first_refusal(status, job, observed),
    )
    return status.model_copy(update={"quorum": quorum, "quorum_first_met_time": first_met})


def _set_quorum_met(
    status: Status, job: Job, observed: Observation, present: int, needed: int, now: datetime
) -> Status:
    poll, old = fresh_poll(status, observed, now), condition(status, ConditionType.QUORUM_MET)
    was_met = old is not None and old.reason == Reason.ENOUGH
    has_failed = poll is not None and poll.progress.phase == Phase.FAILED
    if old is not None and (has_failed or (was_met and run_has_ended(status, observed, now))):
        return status  # keep the state at the end of the run while the workers leave
    stays_down = (
        is_forbidden(status) and observed.pods.get(None, status.coordinator.attempt) is None
    )
    if poll is None and not stays_down and _was_polled_recently(status, now):
        return status  # the operator has just restarted; the condition is still current
    details = [
        f"{present} of {count(job.spec.needed_workers[1], 'worker is', 'workers are')} ready, "
        f"{count(needed, 'is', 'are')} required"
    ]
    state: State
    if poll is not None and _is_met(poll.progress, was_met=was_met):
        state, reason = "True", Reason.ENOUGH
        # Workers are leaving after the last round, or have yet to find a new coordinator.
        if present < needed:
            details = ["the coordinator reports a quorum"]
    elif poll is not None or present < needed:
        state, reason = "False", Reason.BELOW_QUORUM
    else:
        state, reason = "Unknown", Reason.COORDINATOR_UNREACHABLE
        details.append("the coordinator does not answer the operator")
    # Not the poll, which is newer: the message should not change more often than the progress.
    progress = status.progress
    if poll is not None and progress is not None and progress.round:
        details.append(
            f"round {progress.display} has {count(progress.accepted, 'update')}, "
            f"{count(progress.registered, 'worker is', 'workers are')} registered"
        )
    elif poll is not None:
        details.append("the first round has not started")
    message = "; ".join(filter(None, (*details, pending_workers(status, job, observed))))
    return set_condition(
        status, ConditionType.QUORUM_MET, state, reason, message, generation=job.generation, now=now
    )


def _has_quorum(progress: Progress) -> bool:
    return progress.phase == Phase.SUCCEEDED or (
        progress.quorum_met and progress.phase != Phase.STARTING
    )


def _is_met(progress: Progress, *, was_met: bool) -> bool:
    """Return whether the condition is true.

    A restarted coordinator assumes a quorum until its workers had time to return.
    """
    return _has_quorum(progress) and (
        was_met or progress.registered >= progress.required or progress.phase == Phase.SUCCEEDED
    )


def _was_polled_recently(status: Status, now: datetime) -> bool:
    progress, quorum = status.progress, condition(status, ConditionType.QUORUM_MET)
    is_recent = (
        progress is not None
        and progress.observed_time is not None
        and now - progress.observed_time <= FRESH
    )
    return (
        is_recent and quorum is not None and quorum.reason in {Reason.ENOUGH, Reason.BELOW_QUORUM}
    )
