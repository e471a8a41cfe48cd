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
        self._found: dict[JobKey, tuple[str, PendingReason]] = {}
        """With the uid of the pod."""

    async def add(self, key: JobKey, pods: tuple[JobPod, ...], now: datetime) -> tuple[JobPod, ...]:
        """Return the pods of a job, the first that does not start with the last warning about it as
        its reason.
        """
        waiting = [
            pod
            for pod in pods
            if pod.pending is not None
            and pod.pending.reason in STARTING
            and now >= pod.created_at + _PATIENCE
        ]
        if not waiting:
            self.forget(key)
            return pods
        first = min(waiting, key=lambda pod: -1 if pod.index is None else pod.index)
        if self._clock() >= self._next_read:
            self._next_read = self._clock() + _INTERVAL_SECONDS
            warning = parse_warning(
                (await self._kube.list_warnings(key.namespace, first.uid)).body.get("items") or ()
            )
            if warning is not None:
                self._found[key] = (first.uid, warning)
        uid, reason = self._found.get(key, ("", None))
        return tuple(
            replace(pod, pending=reason) if pod is first and pod.uid == uid else pod for pod in pods
        )

    def forget(self, key: JobKey) -> None:
        """Forget a job."""
        self._found.pop(key, None)
