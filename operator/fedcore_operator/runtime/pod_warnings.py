"""Why a pod does not start although it has a node, for example because a volume cannot be mounted.

Only Kubernetes events reveal this.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore_operator.controller.observation import parse_warning
from fedcore_operator.controller.pending_pods import STARTING

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.controller.observation import JobPod, PendingReason
    from fedcore_operator.runtime.cache import JobKey

_PATIENCE = timedelta(seconds=5)
_INTERVAL_SECONDS = 1.0
"""Minimum interval between reads across all jobs, because the API server has no index of events and
scans the whole namespace."""


class PodWarnings:
    """Tracks the last warning about each job's first pod that does not start."""

    def __init__(self, kube: KubernetesApi, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._clock = clock
        self._next_read = 0.0
        self._warnings: dict[JobKey, dict[str, PendingReason]] = {}
        """For each job, the last warning by the uid of its pod. It has only one entry."""

    async def add(self, key: JobKey, pods: tuple[JobPod, ...], now: datetime) -> tuple[JobPod, ...]:
        """Return a job's pods, with a warning as the reason of the first that does not start."""
        stuck = [pod for pod in pods if _is_stuck(pod, now)]
        if not stuck:
            self.forget(key)
            return pods
        # The coordinator, which has no index, comes before the workers.
        first = min(stuck, key=lambda pod: -1 if pod.index is None else pod.index)

        if self._clock() >= self._next_read:
            self._next_read = self._clock() + _INTERVAL_SECONDS
            response = await self._kube.list_warnings(key.namespace, first.uid)
            if warning := parse_warning(response.body.get("items") or ()):
                self._warnings[key] = {first.uid: warning}

        reason = self._warnings.get(key, {}).get(first.uid, first.pending)
        return tuple(replace(pod, pending=reason) if pod is first else pod for pod in pods)

    def forget(self, key: JobKey) -> None:
        """Forget a job."""
        self._warnings.pop(key, None)


def _is_stuck(pod: JobPod, now: datetime) -> bool:
    is_starting = pod.pending is not None and pod.pending.reason in STARTING
    return is_starting and now >= pod.created_at + _PATIENCE
