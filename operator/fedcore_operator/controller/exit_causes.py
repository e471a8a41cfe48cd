"""Why an attempt ended: a failure costs a restart, a disruption such as an eviction does not, and a
fatal error ends the job.

A pod that exceeds a limit of its own has failed, even if the kubelet calls it an eviction: the next
attempt would exceed it too.

Only pods of current attempts are examined. Pods of earlier attempts are deleted by the operator
itself, and its own deletions must not count as disruptions.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore.shipping.launcher import IMAGE_REASONS
from fedcore.spec.status import COORDINATOR_EXIT_CHARS, WORKER_EXIT_CHARS, LastExit
from fedcore.supervision.restart_backoff import NON_RETRYABLE_EXIT_CODE, Cause

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore_operator.controller.observation import ContainerExit, JobPod

LOST_AFTER = timedelta(seconds=30)
"""A pod still present this long after its deletion deadline is on a node that is unresponsive. The
deadline includes the grace period."""
DISRUPTION_REASONS = {"Evicted", "NodeShutdown", "Preempting", "NodeLost", "Terminated", "Shutdown"}
"""Reasons of pods that the kubelet or a controller ended. ``Terminated`` and ``Shutdown``: the node
shut down, depending on its version."""
OWN_LIMITS = {
    "EmptyDirLimitExceeded": re.compile(r"Evicted: Usage of EmptyDir volume "),
    "StorageLimitExceeded": re.compile(
        r"Evicted: (Pod ephemeral local storage usage exceeds|Container \S+ exceeded its local "
        r"ephemeral)"
    ),
    "DeadlineExceeded": re.compile(r"DeadlineExceeded: "),
}
"""Our reason for each ``reason: message`` of a pod that has exceeded a limit of its own.

The messages are those of Kubernetes' pkg/kubelet/eviction/helpers.go. The lack of a
DisruptionTarget condition would not do: a pod that a node under pressure refuses to admit is
Evicted without one too.
"""

_VERDICT_WAIT = timedelta(seconds=15)
"""How long to wait for the final phase of a pod whose container was stopped. It takes a second or
two, unless a sidecar keeps running."""
_STOPPED_BY_SIGNAL = {0, 137, 143}
"""Exit codes after SIGTERM or SIGKILL. A worker handles the former, and leaves with 0."""
OUT_OF_MEMORY = "OOMKilled"
_STOPPED = "stopped"
_NAME_IN_USE = "name_in_use"
_RUN_DIRECTORY_LOCKED = "RunDirectoryLocked"
_NOT_THE_WORKERS_FAULT = {0, 3, 4}
"""Exit codes of a worker that was asked to leave, was told that the quorum is lost, or could not
reach the coordinator."""


@dataclass(frozen=True, slots=True)
class AttemptEnd:
    """How an attempt ended."""

    cause: Cause
    exit: LastExit
    started_at: datetime | None = None


def has_ended(pod: JobPod, now: datetime, *, exclusive_volume: bool = False) -> bool:
    """Return whether an attempt has ended.

    Parameters
    ----------
    exclusive_volume : bool
        The pod writes to a volume that the next attempt will write to. Then a pod on a node that is
        unresponsive has not ended: it may still write.
    """
    if _awaits_verdict(pod, now):
        return False
    if pod.exit is not None or pod.terminated:
        return True
    return is_lost(pod, now) and not exclusive_volume


def is_lost(pod: JobPod, now: datetime) -> bool:
    """Return whether a pod should be gone, but may still run on a node that does not respond."""
    if pod.deletion_deadline is None or pod.exit is not None or pod.terminated:
        return False
    return now >= pod.deletion_deadline + LOST_AFTER


def _awaits_verdict(pod: JobPod, now: datetime) -> bool:
    """Return whether the container was stopped, and the kubelet may yet call it an eviction."""
    container = pod.exit
    if container is None or pod.has_final_phase or _is_disrupted(pod):
        return False
    # A container without a time has already been removed, so the verdict has been given.
    if container.at is None:
        return False
    was_stopped = (
        container.code in _STOPPED_BY_SIGNAL
        and container.result is None
        and container.reason != _STOPPED
    )
    return was_stopped and now < container.at + _VERDICT_WAIT


def attempt_end(pod: JobPod, now: datetime) -> AttemptEnd:
    """Return how and where an attempt ended, given that it has."""
    end = _find_end(pod, now)
    return replace(end, exit=end.exit.model_copy(update={"node": pod.node}))


def _find_end(pod: JobPod, now: datetime) -> AttemptEnd:
    max_chars = COORDINATOR_EXIT_CHARS if pod.index is None else WORKER_EXIT_CHARS
    container = pod.exit
    limit = _exceeded_limit(pod)
    if limit:
        # Omit the exit code: it only says how the process took the kubelet's signal.
        time = pod.terminated_at or now
        started_at = None
        if container is not None:
            time = container.at or now
            started_at = container.started_at
        last_exit = LastExit(reason=limit, message=pod.message[:max_chars], time=time)
        return AttemptEnd(Cause.FAILED, last_exit, started_at)
    if container is None:
        if pod.init_exit is not None and not _is_disrupted(pod):
            return _failed_init(*pod.init_exit, now, max_chars)
        return _end_without_exit(pod, now, max_chars)

    cause = _cause(pod, container)
    reason = _reason(pod, container, cause)
    message = container.message or pod.message
    last_exit = LastExit(
        reason=reason[:128],
        exit_code=container.code,
        message=message[:max_chars],
        time=container.at or now,
        memory_limit=pod.memory_limit if reason == OUT_OF_MEMORY else None,
    )
    return AttemptEnd(cause, last_exit, container.started_at)


def _failed_init(name: str, container: ContainerExit, now: datetime, max_chars: int) -> AttemptEnd:
    """Return the end of an attempt whose init container has failed."""
    message = f"init container {name} ended with exit code {container.code}"
    if container.message:
        # The end of a log says more than its start.
        message += ": "
        room = max_chars - len(message)
        message += container.message[-room:]
    # Omit the exit code: it is not one of ours, and must not end the job immediately.
    reason = f"Init:{container.kubernetes_reason}"
    last_exit = LastExit(reason=reason[:128], message=message[:max_chars], time=container.at or now)
    return AttemptEnd(Cause.FAILED, last_exit)


def _end_without_exit(pod: JobPod, now: datetime, max_chars: int) -> AttemptEnd:
    """Return the end of a pod that was evicted before it ran, rejected by its node, or lost."""
    time = now
    if pod.terminated and pod.terminated_at is not None:
        time = pod.terminated_at
    default_reason = "Failed" if pod.deletion_deadline is None else "NodeLost"
    reason = pod.reason or pod.disruption or default_reason
    message = pod.message or "the pod ended before its container ran"
    last_exit = LastExit(reason=reason[:128], message=message[:max_chars], time=time)
    return AttemptEnd(Cause.DISRUPTED, last_exit, pod.running_since)


def deleted_attempt_end(now: datetime) -> AttemptEnd:
    """Return the end of an attempt whose pod was seen before and no longer exists."""
    return AttemptEnd(
        Cause.DISRUPTED, LastExit(reason="Deleted", message="the pod no longer exists", time=now)
    )


def _exceeded_limit(pod: JobPod) -> str:
    """Return the reason in `OWN_LIMITS` for which the kubelet has stopped a pod, if any."""
    # A worker that had finished has not failed, whatever became of its pod.
    if pod.exit is not None and pod.exit.reason == _STOPPED:
        return ""
    for reason, pattern in OWN_LIMITS.items():
        if pattern.match(f"{pod.reason}: {pod.message}"):
            return reason
    return ""


def _is_disrupted(pod: JobPod) -> bool:
    return (
        pod.disruption is not None
        or pod.reason in DISRUPTION_REASONS
        or pod.deletion_deadline is not None
    )


def _cause(pod: JobPod, container: ContainerExit) -> Cause:
    is_worker = pod.index is not None
    if is_worker and container.reason == _STOPPED:
        return Cause.FINISHED
    if _is_disrupted(pod):
        return Cause.DISRUPTED
    if is_worker and container.code in _NOT_THE_WORKERS_FAULT:
        return Cause.DISRUPTED
    if container.reason in IMAGE_REASONS:
        return Cause.FATAL
    # These have a non-retryable exit code, but go away when the previous attempt is gone.
    temporary_reason = _NAME_IN_USE if is_worker else _RUN_DIRECTORY_LOCKED
    if container.code == NON_RETRYABLE_EXIT_CODE and container.reason != temporary_reason:
        return Cause.FATAL
    return Cause.FAILED


def _reason(pod: JobPod, container: ContainerExit, cause: Cause) -> str:
    """Return the most telling of the reasons that the pod and its container give for an exit."""
    if container.kubernetes_reason == OUT_OF_MEMORY:
        return OUT_OF_MEMORY
    # The container of a disrupted pod knows only that it was stopped, and not why.
    if cause is Cause.DISRUPTED:
        disruption = pod.reason or pod.disruption
        if disruption:
            return disruption
        if pod.deletion_deadline is not None:
            return "Deleted"
    return container.reason or container.kubernetes_reason or "Error"
