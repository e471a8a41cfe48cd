"""Why an attempt ended: a failure costs a restart, a disruption such as an eviction does not, and a
fatal error ends the job.

A pod that exceeds a limit of its own has failed, even if the kubelet calls it an eviction: the next
attempt would exceed it too.

Only pods of current attempts are examined. Pods of earlier attempts are deleted by the operator
itself, and its own deletions must not count as disruptions.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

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
    is_lost = pod.deletion_deadline is not None and now >= pod.deletion_deadline + LOST_AFTER
    return pod.exit is not None or pod.terminated or (is_lost and not exclusive_volume)


def _awaits_verdict(pod: JobPod, now: datetime) -> bool:
    """Return whether something has stopped the container, and the kubelet may yet report that it
    was an eviction.
    """
    container = pod.exit
    if container is None or pod.has_final_phase or _is_disrupted(pod):
        return False
    was_stopped = (
        container.code in _STOPPED_BY_SIGNAL
        and container.result is None
        and container.reason != _STOPPED
    )
    return was_stopped and now < container.at + _VERDICT_WAIT


def attempt_end(pod: JobPod, now: datetime) -> AttemptEnd:
    """Return how an attempt ended, given that it has."""
    max_chars = COORDINATOR_EXIT_CHARS if pod.index is None else WORKER_EXIT_CHARS
    if limit := _exceeded_limit(pod):
        # Omit the exit code: it only says how the process took the kubelet's signal.
        time, started_at = (
            (pod.terminated_at or now, None)
            if pod.exit is None
            else (pod.exit.at, pod.exit.started_at)
        )
        return AttemptEnd(
            Cause.FAILED,
            LastExit(reason=limit, message=pod.message[:max_chars], time=time),
            started_at,
        )
    if pod.exit is None and pod.init_exit is not None and not _is_disrupted(pod):
        name, container = pod.init_exit
        # Omit the exit code field: it is not one of our codes, and must not end the job
        # immediately.
        how = f"init container {name} ended with exit code {container.code}"
        message = (
            f"{how}: {container.message[len(how) + 2 - max_chars :]}" if container.message else how
        )
        last_exit = LastExit(
            reason=f"Init:{container.kubernetes_reason}"[:128],
            message=message[:max_chars],
            time=container.at,
        )
        return AttemptEnd(Cause.FAILED, last_exit)
    if pod.exit is None:
        # Evicted before it ran, rejected by the kubelet, or on a lost node.
        time = pod.terminated_at if pod.terminated and pod.terminated_at is not None else now
        reason = (
            pod.reason
            or pod.disruption
            or ("NodeLost" if pod.deletion_deadline is not None else "Failed")
        )
        message = pod.message or "the pod ended before its container ran"
        return AttemptEnd(
            Cause.DISRUPTED,
            LastExit(reason=reason[:128], message=message[:max_chars], time=time),
            pod.running_since,
        )
    cause = _cause(pod, pod.exit)
    message = pod.exit.message or pod.message
    last_exit = LastExit(
        reason=_reason(pod, pod.exit, cause)[:128],
        exit_code=pod.exit.code,
        message=message[:max_chars],
        time=pod.exit.at,
    )
    return AttemptEnd(cause, last_exit, pod.exit.started_at)


def deleted_attempt_end(now: datetime) -> AttemptEnd:
    """Return the end of an attempt whose pod was seen before and no longer exists."""
    return AttemptEnd(
        Cause.DISRUPTED, LastExit(reason="Deleted", message="the pod no longer exists", time=now)
    )


def _exceeded_limit(pod: JobPod) -> str:
    """Return the reason in `OWN_LIMITS` for which the kubelet has stopped a pod; empty if there is
    none, or the worker had finished.
    """
    if pod.exit is not None and pod.exit.reason == _STOPPED:
        return ""
    return next(
        (
            reason
            for reason, pattern in OWN_LIMITS.items()
            if pattern.match(f"{pod.reason}: {pod.message}")
        ),
        "",
    )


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
    # These have a non-retryable exit code, but go away when the previous attempt is gone.
    is_temporary = container.reason == (_NAME_IN_USE if is_worker else _RUN_DIRECTORY_LOCKED)
    if container.code == NON_RETRYABLE_EXIT_CODE and not is_temporary:
        return Cause.FATAL
    return Cause.FAILED


def _reason(pod: JobPod, container: ContainerExit, cause: Cause) -> str:
    if container.kubernetes_reason == "OOMKilled":
        return "OOMKilled"
    reasons = [container.reason, container.kubernetes_reason, "Error"]
    if cause is Cause.DISRUPTED:
        reasons = [
            pod.reason,
            pod.disruption or "",
            "Deleted" if pod.deletion_deadline is not None else "",
            *reasons,
        ]
    return next(filter(None, reasons))
