"""Read Kueue's objects: watch the Workloads of jobs, and look up flavors and priority classes.

kopf cannot do the watching, because Kueue may be installed or removed while the operator runs.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from fedcore_operator.api.names import JOB_LABEL

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

    from fedcore_operator.clients.kubernetes_api import ApiResponse, KubernetesApi
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.resources.workload import ClusterObject
    from fedcore_operator.runtime.cache import JobCache
    from fedcore_operator.runtime.work_queue import WorkQueue

_RETRY_SECONDS = 2.0
_FRESH_SECONDS = 10.0


async def watch_workloads(
    kube: KubernetesApi, namespace: str | None, cache: JobCache, queue: WorkQueue
) -> None:
    """Keep the cached Workloads of a namespace, or of all, up to date until cancelled."""
    while True:
        await asyncio.sleep(_RETRY_SECONDS)
        # A reconcile caches each Workload that it creates or finds. Without any, send no requests.
        known = cache.children_of_kind("Workload", namespace)
        if not known:
            continue
        async for change, raw in _changes(kube, namespace, known):
            key = cache.handle_child_event(change, raw)
            if key is not None:
                queue.add(key)


async def _changes(
    kube: KubernetesApi, namespace: str | None, known: list[Manifest]
) -> AsyncIterator[tuple[str, Manifest]]:
    """Yield what has become of the known Workloads, and then the events of one watch."""
    response = await kube.list_all("Workload", namespace, label=JOB_LABEL)
    was_uninstalled = response.status.code == 404
    if not response.ok and not was_uninstalled:
        return
    listed = {raw["metadata"]["uid"]: raw for raw in response.body.get("items") or ()}
    for raw in known:
        if raw["metadata"]["uid"] not in listed:
            yield "DELETED", raw
    for raw in listed.values():
        yield "MODIFIED", raw

    if response.ok:
        version = response.body["metadata"]["resourceVersion"]
        async for event in kube.watch("Workload", namespace, version, label=JOB_LABEL):
            yield event["type"], event["object"]


class ClusterObjectReader:
    """Reads flavors and priority classes, and keeps them briefly for other jobs."""

    def __init__(self, kube: KubernetesApi, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._clock = clock
        self._responses: dict[ClusterObject, ApiResponse] = {}
        self._expires_at = 0.0

    async def read(
        self, references: Iterable[ClusterObject]
    ) -> tuple[dict[ClusterObject, Manifest], dict[ClusterObject, str]]:
        """Return the objects that can be read, and the error for each of the others."""
        if self._clock() >= self._expires_at:
            self._responses = {}
            self._expires_at = self._clock() + _FRESH_SECONDS
        objects = {}
        errors = {}
        for reference in references:
            response = self._responses.get(reference)
            if response is None:
                response = await self._kube.get_cluster_object(reference.kind, reference.name)
                self._responses[reference] = response
            if response.ok:
                objects[reference] = dict(response.body)
            elif response.status.code == 403:
                errors[reference] = (
                    "the operator may not read it; its chart needs rbac.kueue=always"
                )
            else:
                errors[reference] = response.status.message
        return objects, errors
