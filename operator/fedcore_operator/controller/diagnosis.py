"""What holds up a job, when it will fail, and whether it can be continued.

The status has the answers as values. ``kubectl get`` and ``kubectl describe`` show them, and
``why`` only puts them into words. Nothing in the operator acts on them.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason
from fedcore.shipping.launcher import IMAGE_REASONS
from fedcore.spec import format_indexes, parse_indexes
from fedcore.spec.pod_checks import describe_uncovered_workers
from fedcore.spec.retained_claim import describe_loss
from fedcore.spec.status import MAX_PROBLEMS, MESSAGE_CHARS, JobProblem
from fedcore_operator.api.conditions import (
    ConditionType,
    Reason,
    condition,
    end_condition,
    end_reason,
    is_finished,
    is_queued,
    is_true,
    reason_of,
)
from fedcore_operator.api.job import Job
from fedcore_operator.controller.admission import pod_refusal
from fedcore_operator.controller.bad_nodes import suspect_node
from fedcore_operator.controller.continuation import resumption
from fedcore_operator.controller.deadlines import next_deadline
from fedcore_operator.controller.pending_pods import (
    coordinator_problem,
    pending_workers,
    process_problem,
)
from fedcore_operator.controller.restarts import current_workers, given_up_workers
from fedcore_operator.controller.suspend import is_active
from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import LastExit
    from fedcore_operator.api.job import StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation

_SCHEDULER_PATIENCE = timedelta(seconds=60)
"""Time after which a scheduler that runs has looked at the pods of a queued job."""
_OUTLAST_THE_END = {Reason.FAILURES_ON_NODE, Reason.WORKERS_WITHOUT_DATA}
"""Problems of the whole job that may explain why it has failed."""


def diagnose(
    status: Status, job: StoredJob, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    """Return the status with its reason, its problems, its next deadline and its resumption."""
    blockers = list(_refusal(status, job, settings))
    if not isinstance(job, Job):
        return _with_problems(status, blockers, [])

    # Blockers hold up the job now; past problems say how its processes have last ended.
    had_ended = is_finished(job.status)
    job = replace(job, status=status)
    if loss := describe_loss(status, job.claim):
        blockers.insert(0, JobProblem(reason=Reason.CLAIM_LOST, message=loss))
    past: list[JobProblem] = []
    if had_ended and is_finished(status):
        # The pods may be gone by now, so only the status still knows what was wrong with them.
        past += [
            problem
            for problem in status.problems
            if problem.role is not None or problem.reason in _OUTLAST_THE_END
        ]
    elif not is_true(status, ConditionType.COMPLETE):
        if is_active(status, job):
            blockers += _blockers(job, observed, now)
        past += _past_problems(job, settings)
        past += suspect_node(status, observed)

    # Nothing is restarted once a job is asked to end.
    is_over = status.ending is not None or is_finished(status)
    if is_over:
        blockers = [problem for problem in blockers if problem.reason != Reason.RESTARTING]

    deadline = None
    if is_active(status, job) and not is_over:
        deadline = next_deadline(status, job)
    status = status.model_copy(update={"deadline": deadline, "resumption": resumption(job)})
    return _with_problems(status, blockers, past)


def _with_problems(status: Status, blockers: list[JobProblem], past: list[JobProblem]) -> Status:
    """Return the status with these problems, and with the reason that describes the job best."""
    blockers = _merge(blockers)
    reason, message = _main_reason(status, blockers)
    # `kubectl get` shows only this word, so let it say what the image needs.
    if reason == EndReason.NON_RETRYABLE_EXIT:
        reason = _find_image_reason(past) or reason
    problems = (*blockers, *_merge(past))
    return status.model_copy(
        update={
            "reason": reason,
            "message": message[:MESSAGE_CHARS],
            "problems": problems[:MAX_PROBLEMS],
        }
    )


def _find_image_reason(problems: list[JobProblem]) -> str | None:
    """Return what a team's image lacks, if that is among the problems."""
    for problem in problems:
        if problem.reason in IMAGE_REASONS:
            return problem.reason
    return None


def _main_reason(status: Status, blockers: list[JobProblem]) -> tuple[str, str]:
    """Return why a job has ended or what holds it up most, with details; empty if all is well."""
    end = end_condition(status) or status.ending
    if end is not None:
        sentences = [end.message]
        if status.summary is not None and is_true(status, ConditionType.COMPLETE):
            caveats = status.summary.caveats
            sentences += [caveat.message for caveat in caveats if not caveat.is_on_speed]
        return end.reason, "; ".join(sentences)
    if blockers:
        return blockers[0].reason, blockers[0].detail
    # Without a known cause, name the first thing that is not as in a job that trains.
    kind = ConditionType.QUORUM_MET
    if is_true(status, ConditionType.SUSPENDED):
        kind = ConditionType.SUSPENDED
    elif not status.coordinator.ready:
        kind = ConditionType.COORDINATOR_READY
    current = condition(status, kind)
    if current is None or current.reason == Reason.ENOUGH:
        return "", ""
    return current.reason, current.message


def _merge(problems: Iterable[JobProblem]) -> list[JobProblem]:
    """Merge the problems of workers that differ only in message and time."""
    groups: dict[tuple[Any, ...], list[JobProblem]] = {}
    for problem in problems:
        # Kubernetes may give one reason to an exit, which has a time, and to a wait, which has not.
        has_time = problem.time is not None
        key = (problem.reason, problem.role, problem.exit_code, problem.fix, has_time)
        groups.setdefault(key, []).append(problem)
    merged = []
    for group in groups.values():
        # The latest stands for all. If they have no time, the first does.
        latest = max(group, key=lambda problem: problem.time or 0)
        if len(group) > 1:
            indexes = parse_indexes(",".join(problem.indexes for problem in group))
            latest = latest.model_copy(update={"indexes": format_indexes(indexes)})
        merged.append(latest)
    return merged


# -- what holds up the job now ---------------------------------------------------------------------


def _refusal(status: Status, job: StoredJob, settings: OperatorSettings) -> Iterator[JobProblem]:
    """Yield why the operator does not do what the spec asks."""
    accepted = condition(status, ConditionType.ACCEPTED)
    # The resumption says why a job cannot continue.
    if accepted is None or accepted.status == "True" or accepted.reason == Reason.CANNOT_CONTINUE:
        return
    # A name that is taken, or settings that forbid the spec in force, hold up the job itself.
    is_forbidden = isinstance(job, Job) and pod_refusal(job, settings) is not None
    is_held_up = is_forbidden or accepted.reason == Reason.NAME_CONFLICT
    reason = accepted.reason
    # Any other job that is under way goes on with the spec that was last accepted.
    if not is_held_up and status.start_time is not None and not is_finished(status):
        reason = Reason.CHANGE_REFUSED
    yield JobProblem(reason=reason, message=accepted.message)


def _blockers(job: Job, observed: Observation, now: datetime) -> Iterator[JobProblem]:
    """Yield what keeps the processes of an active job from working, the most important first."""
    status = job.status
    if is_queued(status):
        yield from _queue(job, observed, now)
    else:
        problem = coordinator_problem(status, job, observed, now)
        is_silent = reason_of(status, ConditionType.QUORUM_MET) == Reason.COORDINATOR_UNREACHABLE
        if problem is not None:
            yield problem
        elif is_silent and status.coordinator.ready:
            yield process_problem(None, Reason.COORDINATOR_UNREACHABLE, status.coordinator.pod_name)

    yield from pending_workers(status, job, observed, now)
    limit = f"workers.maxRestartsPerWorker is {job.spec.workers.max_restarts_per_worker}"
    for entry in given_up_workers(status, job):
        yield process_problem(entry.index, Reason.GAVE_UP, limit)
    if not is_finished(status):
        yield from _resources_held_in_vain(job, observed)


def _queue(job: Job, observed: Observation, now: datetime) -> Iterator[JobProblem]:
    """Yield what a queued job waits for."""
    queued = condition(job.status, ConditionType.QUEUED)
    assert queued is not None
    if job.status.workload is not None:
        yield JobProblem(reason=queued.reason, message=queued.message)
        return
    # A scheduler either gives a pod a node, or notes on it why it cannot.
    pods = [pod for _, pod in current_workers(job.status, job, observed) if pod is not None]
    are_ignored = pods and not any(pod.scheduled or pod.pending for pod in pods)
    if are_ignored and now - queued.last_transition_time > _SCHEDULER_PATIENCE:
        message = f"its scheduler is {job.status.gang_scheduler}"
        yield JobProblem(reason=Reason.NO_SCHEDULER, message=message)
    yield JobProblem(reason=Reason.QUEUED, message=queued.message)


def _resources_held_in_vain(job: Job, observed: Observation) -> Iterator[JobProblem]:
    """Yield a problem if workers occupy nodes, although the rest of a quorum does not fit."""
    needed, counted = job.spec.needed_workers
    holding = 0
    without_room = 0
    for entry, pod in current_workers(job.status, job, observed):
        if pod is None or pod.terminated:
            continue
        if pod.scheduled:
            holding += 1
        is_unschedulable = pod.pending is not None and pod.pending.reason == Reason.UNSCHEDULABLE
        if is_unschedulable and entry.index < counted:
            without_room += 1
    if holding and counted - without_room < needed:
        message = f"it holds the resources of {count(holding, 'worker')}"
        yield JobProblem(reason=Reason.NO_ROOM_FOR_QUORUM, message=message)


# -- what has happened to its processes ------------------------------------------------------------


def _past_problems(job: Job, settings: OperatorSettings) -> Iterator[JobProblem]:
    """Yield how each process has last ended, and what that has cost."""
    status = job.status
    exits: dict[int | None, LastExit | None] = {None: status.coordinator.last_exit}
    for entry in status.worker_indexes:
        if entry.index < job.spec.workers.replicas:
            exits[entry.index] = entry.last_exit

    for index, last_exit in exits.items():
        if last_exit is None or not _still_matters(last_exit, status):
            continue
        fix: tuple[str, ...] = ()
        # With `templates: none`, only the profile may set resources.
        if last_exit.memory_limit is not None and settings.templates != "none":
            fix = _more_memory(job, index, last_exit.memory_limit)
        # The log of a pod does not say why it was deleted.
        message = "" if last_exit.reason == "Deleted" else last_exit.message
        yield process_problem(
            index,
            last_exit.reason,
            message,
            exit_code=last_exit.exit_code,
            time=last_exit.time,
            fix=fix,
        )

    uncovered = describe_uncovered_workers(job.spec)
    if uncovered:
        yield JobProblem(reason=Reason.WORKERS_WITHOUT_DATA, message=uncovered[:MESSAGE_CHARS])

    was_restarted = status.coordinator.restarts or status.coordinator.disruptions
    if was_restarted and not keeps_checkpoints(job) and not is_finished(status):
        message = "the progress of its earlier attempts is lost"
        yield JobProblem(reason=Reason.RESTARTED_FROM_ROUND_ONE, message=message)


def _still_matters(last_exit: LastExit, status: Status) -> bool:
    """Return whether an exit helps to explain the present state of the job."""
    # Whoever resumed the job may have removed the cause.
    if status.start_time is None or last_exit.time < status.start_time:
        return False
    if last_exit.reason != "unreachable":
        return True
    # A worker that could not reach the coordinator has a problem of its own only if the
    # coordinator is there, and still misses workers.
    if is_finished(status):
        return end_reason(status) != EndReason.COORDINATOR_FAILED
    misses_workers = reason_of(status, ConditionType.QUORUM_MET) == Reason.BELOW_QUORUM
    return status.coordinator.ready and misses_workers


def _more_memory(job: Job, index: int | None, limit: str) -> tuple[str, ...]:
    """Return the changes to the spec that double the memory limit of a process."""
    # The API server writes a quantity as a whole number with a suffix, such as 1536Mi.
    doubled = re.sub(r"^\d+", lambda number: str(2 * int(number[0])), limit)
    new_limit = f"resources.limits.memory={doubled}"
    if index is None:
        return _change_coordinator(job.spec.coordinator.template, new_limit)

    # The last data entry that limits a worker's memory wins over all other settings.
    for position, entry in reversed(list(enumerate(job.spec.workers.data))):
        limits = (entry.resources or {}).get("limits") or {}
        if "memory" in limits and index in parse_indexes(entry.indexes):
            return (f"spec.workers.data[{position}].{new_limit}",)
    return (f"spec.workers.{new_limit}",)


def _change_coordinator(template: dict[str, Any] | None, change: str) -> tuple[str, ...]:
    """Return the changes to the spec that apply a change to the coordinator's container."""
    role = "coordinator"
    path = "spec.coordinator.template.spec.containers"
    containers = (template or {}).get("spec", {}).get("containers", [])
    for position, container in enumerate(containers):
        if container.get("name") == role:
            return (f"{path}[{position}].{change}",)
    # The template does not mention the container yet, so it is added to the end of the list.
    path += f"[{len(containers)}]"
    return (f"{path}.name={role}", f"{path}.{change}")
