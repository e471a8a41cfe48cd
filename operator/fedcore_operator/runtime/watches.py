"""The watches of jobs, their children and sites, which is all that kopf is used for.

Its handlers only fill the cache and the queue: kopf logs an exception in a handler and then forgets
the event.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import kopf

from fedcore._util.process.addresses import host_port
from fedcore_operator.api.names import GROUP, JOB_LABEL, PLURAL, ROLE_LABEL, SITES, VERSION, Role
from fedcore_operator.clients.kubernetes_api import RESOURCES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.site_cache import SiteCache
    from fedcore_operator.runtime.work_queue import WorkQueue


def watch_handlers(
    cache: JobCache,
    sites: SiteCache,
    queue: WorkQueue,
    *,
    kinds: Iterable[str],
    on_event: Callable[[str], None],
    on_coordinator_event: Callable[[JobKey], None],
    health_problem: Callable[[], str | None],
) -> kopf.OperatorRegistry:
    """Return kopf's handlers for the watches and the liveness probe.

    Parameters
    ----------
    kinds : iterable of str
        The kinds of children to watch. Only objects with a job's label are listed and kept.
    on_event : callable
        Called for each event of a job or pod, with its resource.
    on_coordinator_event : callable
        Called for each event of a coordinator's pod.
    health_problem : callable
        Returns why this process has to be restarted, or None.
    """
    registry = kopf.OperatorRegistry()
    # Name the API group of each kind. Given only a plural, kopf queries every API of the cluster,
    # and fails if metrics-server's is unavailable.
    child_resources = [_group_version_plural(kind) for kind in kinds]

    @kopf.on.startup(registry=registry)
    async def configure(settings: kopf.OperatorSettings, **_: Any) -> None:
        for resource in child_resources:
            settings.watching.label_selectors[resource] = JOB_LABEL
        settings.watching.chunk_size = 500
        settings.watching.server_timeout = 300
        settings.watching.client_timeout = 330
        settings.watching.connect_timeout = 10
        settings.queueing.idle_timeout = 0.5
        settings.networking.request_timeout = 30
        settings.networking.connect_timeout = 10
        settings.networking.enforce_retry_after = True
        # Otherwise kopf needs more permissions than list and watch on these resources.
        settings.scanning.disabled = True
        # The reconciler posts events, after it has written the status.
        settings.posting.enabled = False
        settings.process.ultimate_exiting_timeout = 20

    kopf.on.login(registry=registry)(_login)

    @kopf.on.event(GROUP, VERSION, PLURAL, registry=registry)
    async def job_event(event: kopf.RawEvent, **_: Any) -> None:
        on_event(PLURAL)
        key = cache.handle_job_event(event["type"], event["object"])
        if key is not None:
            queue.add(key)

    @kopf.on.event(GROUP, VERSION, SITES, registry=registry)
    async def site_event(event: kopf.RawEvent, **_: Any) -> None:
        if not sites.handle_event(event["type"], event["object"]):
            return
        for key in cache.job_keys():
            if key.namespace == event["object"]["metadata"]["namespace"]:
                queue.add(key)

    async def child_event(event: kopf.RawEvent, resource: kopf.Resource, **_: Any) -> None:
        if resource.plural == "pods":
            on_event("pods")
        key = cache.handle_child_event(event["type"], event["object"])
        if key is None:
            return
        if event["object"]["metadata"]["labels"].get(ROLE_LABEL) == Role.COORDINATOR:
            on_coordinator_event(key)
        queue.add(key)

    for group, version, plural in child_resources:
        kopf.on.event(group, version, plural, id=plural, registry=registry)(child_event)

    @kopf.on.probe(registry=registry)
    async def healthy(**_: Any) -> str:
        problem = health_problem()
        if problem is not None:
            # Kopf would retry after any other exception, for a minute within the request.
            raise kopf.PermanentError(problem)
        return "ok"

    return registry


async def _login(**arguments: Any) -> kopf.ConnectionInfo | None:
    in_pod = kopf.login_with_service_account(**arguments)
    if in_pod is None or "KUBERNETES_SERVICE_HOST" not in os.environ:
        return kopf.login_with_kubeconfig(**arguments)
    # kopf would connect to kubernetes.default.svc, but the operator's network policy may not lead
    # to the cluster's DNS.
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = os.environ["KUBERNETES_SERVICE_PORT"]
    return replace(in_pod, server=f"https://{host_port(host, port)}")


def _group_version_plural(kind: str) -> tuple[str, str, str]:
    """Return the names by which kopf knows a kind. The core group is the empty string."""
    path, plural = RESOURCES[kind]
    api_version = path.removeprefix("/apis/").removeprefix("/api/")
    group, _, version = api_version.rpartition("/")
    return group, version, plural
