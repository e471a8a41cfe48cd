"""The watches of jobs, their children, claims and sites, which is all that kopf is used for.

Its handlers only fill the cache and the queue: kopf logs an exception in a handler and then forgets
the event.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import kopf

from fedcore._util.process.addresses import host_port
from fedcore_operator.api.names import GROUP, JOB_LABEL, PLURAL, ROLE_LABEL, SITES, VERSION, Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.site_cache import SiteCache
    from fedcore_operator.runtime.work_queue import WorkQueue

# Each has its API group. Given only a plural, kopf queries every API of the cluster, and fails if
# metrics-server's is unavailable.
_CHILD_RESOURCES = (
    ("", "v1", "pods"),
    ("", "v1", "services"),
    ("networking.k8s.io", "v1", "networkpolicies"),
    ("policy", "v1", "poddisruptionbudgets"),
)
"""PodGroups are not watched, because kopf stops if the CRD of a watched kind is removed. A group
matters only while workers wait for a node, and is then read and corrected every
`fedcore_operator.resources.pod_group.RETRY_SECONDS`."""


@dataclass(frozen=True, slots=True)
class Watches:
    """Kopf's handlers for the watches and the liveness probe."""

    cache: JobCache
    sites: SiteCache
    queue: WorkQueue
    on_event: Callable[[str], None]
    """Called for each event of a job or pod, with its resource."""
    on_coordinator_event: Callable[[JobKey], None]
    """Called for each event of a coordinator's pod."""
    health_problem: Callable[[], str | None]
    """Returns why this process has to be restarted, or None."""

    def registry(self) -> kopf.OperatorRegistry:
        """Return the handlers in the form that kopf runs."""
        registry = kopf.OperatorRegistry()
        kopf.on.startup(registry=registry)(_configure)
        kopf.on.login(registry=registry)(_login)
        kopf.on.probe(id="healthy", registry=registry)(self._probe)
        kopf.on.event(GROUP, VERSION, PLURAL, id=PLURAL, registry=registry)(self._job_event)
        kopf.on.event(GROUP, VERSION, SITES, id=SITES, registry=registry)(self._site_event)
        for group, version, plural in _CHILD_RESOURCES:
            kopf.on.event(group, version, plural, id=plural, registry=registry)(self._child_event)
        # A user's own claim has no label of a job, so all claims are watched. None is kept.
        claims = "persistentvolumeclaims"
        kopf.on.event("", "v1", claims, id=claims, registry=registry)(self._claim_event)
        return registry

    async def _job_event(self, event: kopf.RawEvent, **_: Any) -> None:
        self.on_event(PLURAL)
        key = self.cache.handle_job_event(event["type"], event["object"])
        if key is not None:
            self.queue.add(key)

    async def _site_event(self, event: kopf.RawEvent, **_: Any) -> None:
        if not self.sites.handle_event(event["type"], event["object"]):
            return
        for key in self.cache.job_keys():
            if key.namespace == event["object"]["metadata"]["namespace"]:
                self.queue.add(key)

    async def _claim_event(self, event: kopf.RawEvent, **_: Any) -> None:
        metadata = event["object"]["metadata"]
        for key in self.cache.jobs_with_claim(metadata["namespace"], metadata["name"]):
            self.queue.add(key)

    async def _child_event(self, event: kopf.RawEvent, resource: kopf.Resource, **_: Any) -> None:
        if resource.plural == "pods":
            self.on_event("pods")
        key = self.cache.handle_child_event(event["type"], event["object"])
        if key is None:
            return
        if event["object"]["metadata"]["labels"].get(ROLE_LABEL) == Role.COORDINATOR:
            self.on_coordinator_event(key)
        self.queue.add(key)

    async def _probe(self, **_: Any) -> str:
        problem = self.health_problem()
        if problem is not None:
            # Kopf would retry after any other exception, for a minute within the request.
            raise kopf.PermanentError(problem)
        return "ok"


async def _configure(settings: kopf.OperatorSettings, **_: Any) -> None:
    # Only children with a job's label are listed and kept.
    for resource in _CHILD_RESOURCES:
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


async def _login(**arguments: Any) -> kopf.ConnectionInfo | None:
    in_pod = kopf.login_with_service_account(**arguments)
    if in_pod is None or "KUBERNETES_SERVICE_HOST" not in os.environ:
        return kopf.login_with_kubeconfig(**arguments)
    # kopf would connect to kubernetes.default.svc, but the operator's network policy may not lead
    # to the cluster's DNS.
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = os.environ["KUBERNETES_SERVICE_PORT"]
    return replace(in_pod, server=f"https://{host_port(host, port)}")
