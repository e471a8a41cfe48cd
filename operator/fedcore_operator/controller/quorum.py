"""How many workers are ready, whether they are enough for a round, and since when they are not."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count
from fedcore.protocol.reasons import Phase
from fedcore.spec.status import QuorumStatus
from fedcore.supervision.restart_backoff import Cause
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    has_trained,
    is_finished,
    reason_of,
    set_condition,
)
from fedcore_operator.api.names import Role
from fedcore_operator.controller.exit_causes import attempt_end, has_ended
from fedcore_operator.controller.pending_pods import coordinator_problem
from fedcore_operator.controller.progress import (
    fresh_poll,
    recent_progress,
    registered_sites,
    run_has_ended,
)
from fedcore_operator.controller.restarts import current_workers, given_up_workers
from fedcore_operator.resources.metadata import selector

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.protocol.progress_response import Progress
    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation, ProgressPoll


class _WorkerCounts(NamedTuple):
    active: int
    ready: int
    finished: int


def count_workers(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the numbers of workers, for `kubectl get` and `kubectl scale`."""
    replicas = job.spec.workers.replicas
    labels = selector(job, Role.WORKER)
    entries = status.worker_indexes
    update = {
        "desired": replicas,
        "failed": len(given_up_workers(status, job)),
        "restarts": sum(entry.restarts for entry in entries),
        "disruptions": sum(entry.disruptions for entry in entries),
        "selector": ",".join(f"{key}={value}" for key, value in labels.items()),
    }
    # A job that has ended has no workers, even if some of their pods have yet to exit.
    if is_finished(status):
        update["display"] = f"0/{replicas}"
    else:
        counts = _count(status, job, observed, now, replicas)
        update |= counts._asdict() | {"display": f"{counts.ready}/{replicas}"}
    workers = status.workers.model_copy(update=update)
    restarts = workers.restarts + status.coordinator.restarts
    disruptions = workers.disruptions + status.coordinator.disruptions
    return status.model_copy(
        update={"workers": workers, "restarts": restarts, "replaced_pods": restarts + disruptions}
    )


def _count(
    status: Status, job: Job, observed: Observation, now: datetime, limit: int
) -> _WorkerCounts:
    """Count the workers whose index is below a limit."""
    active = 0
    ready = sum(index < limit for index in registered_sites(status, job, observed, now))
    finished = 0
    for entry, pod in current_workers(status, job, observed):
        if pod is None or entry.index >= limit:
            continue
        if has_ended(pod, now):
            finished += attempt_end(pod, now).cause is Cause.FINISHED
        else:
            active += 1
            ready += pod.ready
    return _WorkerCounts(active, ready, finished)


def set_quorum(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the quorum. Workers that only evaluate do not count.

    The ``QuorumMet`` condition shows what the coordinator says. ``lostSince``, which decides
    whether the job fails, is set by the state of the pods alone; the coordinator can only clear it.
    """
    needed, counted = job.spec.needed_workers
    counts = _count(status, job, observed, now, counted)
    present = counts.ready + counts.finished
    has_quorum = present >= needed
    poll = fresh_poll(status, observed, now)
    if poll is not None and _has_quorum(poll.progress):
        has_quorum = True
        # A pod's readiness follows its worker's registration by up to a probe's period.
        present = max(present, min(poll.progress.registered, counted))

    # Only a quorum that was once met can be lost.
    first_met = status.quorum_first_met_time
    lost_since = None
    if has_quorum:
        first_met = first_met or now
    elif first_met is not None:
        lost_since = status.quorum.lost_since or now
    quorum = QuorumStatus(required=needed, present=present, lost_since=lost_since)
    status = status.model_copy(update={"quorum": quorum, "quorum_first_met_time": first_met})

    if _keeps_condition(status, job, observed, now):
        return status
    state, reason, message = _quorum_state(status, counted, poll)
    return set_condition(
        status, ConditionType.QUORUM_MET, state, reason, message, generation=job.generation, now=now
    )


def _keeps_condition(status: Status, job: Job, observed: Observation, now: datetime) -> bool:
    """Return whether ``QuorumMet`` stays as it is, whatever the numbers of workers are."""
    reason = reason_of(status, ConditionType.QUORUM_MET)
    poll = fresh_poll(status, observed, now)
    if poll is not None:
        # Keep the state at the end of the run while the workers leave.
        if reason and poll.progress.phase == Phase.FAILED:
            return True
        return reason == Reason.ENOUGH and run_has_ended(status, observed, now)

    # A coordinator that cannot start will not confirm its predecessor's report soon.
    problem = coordinator_problem(status, job, observed, now)
    if problem is not None and problem.reason != Reason.RESTARTING:
        return False
    # The last report bridges a restart of the operator or of the coordinator.
    is_recent = recent_progress(status, now) is not None
    return is_recent and reason in {Reason.ENOUGH, Reason.BELOW_QUORUM}


def _quorum_state(
    status: Status, counted: int, poll: ProgressPoll | None
) -> tuple[State, Reason, str]:
    """Return state, reason and message of ``QuorumMet``. ``counted`` workers count towards it."""
    quorum = status.quorum
    are_enough = quorum.present >= quorum.required
    message = (
        f"{quorum.present} of {count(counted, 'worker is', 'workers are')} ready, "
        f"{count(quorum.required, 'is', 'are')} required"
    )
    if poll is None:
        silence = "the coordinator does not answer the operator"
        if are_enough:
            return "Unknown", Reason.COORDINATOR_UNREACHABLE, f"{message}; {silence}"
        # A worker is ready only while it reaches the coordinator. So once a coordinator has
        # fallen silent, the number of ready workers says nothing about them.
        if has_trained(status):
            return "Unknown", Reason.COORDINATOR_UNREACHABLE, silence
        return "False", Reason.BELOW_QUORUM, message

    current_round = _describe_round(status)
    was_met = reason_of(status, ConditionType.QUORUM_MET) == Reason.ENOUGH
    if not _is_met(poll.progress, was_met=was_met):
        return "False", Reason.BELOW_QUORUM, f"{message}; {current_round}"
    # Workers are leaving after the last round, or have yet to find a new coordinator.
    if not are_enough:
        message = "the coordinator reports a quorum"
    return "True", Reason.ENOUGH, f"{message}; {current_round}"


def _describe_round(status: Status) -> str:
    # Not the poll, which is newer: the message should not change more often than the progress.
    progress = status.progress
    if progress is None or not progress.round:
        return "the first round has not started"
    return (
        f"round {progress.display} has {count(progress.accepted, 'update')}, "
        f"{count(progress.registered, 'worker is', 'workers are')} registered"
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
