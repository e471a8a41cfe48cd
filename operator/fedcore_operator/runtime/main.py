"""The command ``python -m fedcore_operator``.

``run`` starts the operator, ``check`` tests its installation, and ``hub`` starts the gateway's hub.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import aiohttp
import kopf
from aiohttp import web

# Nothing public tells whether kopf has found what to watch.
from kopf._cogs.structs.references import Insights
from prometheus_client import CollectorRegistry

from fedcore._util.installation import ExtensionError, load_extension
from fedcore._util.process.addresses import host_port
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.options import InvalidOptionsError
from fedcore.spec import KIND
from fedcore_operator.api.settings import OperatorSettings
from fedcore_operator.clients.job_credentials import (
    create_hub_key,
    open_credentials,
    reload_credentials,
)
from fedcore_operator.clients.kubernetes_api import connect
from fedcore_operator.clients.permissions import missing_requirements
from fedcore_operator.errors import CredentialsError, NoClusterError
from fedcore_operator.metrics.counters import OperatorCounters
from fedcore_operator.metrics.exposition import StateCollector, metrics_handler
from fedcore_operator.resources.network_policy import name_server_peers
from fedcore_operator.runtime.cache import JobCache, JobKey
from fedcore_operator.runtime.executor import Executor
from fedcore_operator.runtime.health import Health
from fedcore_operator.runtime.installation_check.checks import check_installation
from fedcore_operator.runtime.kueue import watch_workloads
from fedcore_operator.runtime.leader_election import LeaderElector
from fedcore_operator.runtime.logging import configure_logging
from fedcore_operator.runtime.progress_poller import ProgressPoller
from fedcore_operator.runtime.rate_limit import RateLimiter
from fedcore_operator.runtime.reconciler import Reconciler
from fedcore_operator.runtime.watches import Watches
from fedcore_operator.runtime.work_queue import WorkQueue

if TYPE_CHECKING:
    from fedcore_operator.clients.job_credentials import OperatorCredentials
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.runtime.installation_check.results import CheckResult

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NOT_READY = 4
_CONCURRENT_RECONCILES = 8
_CREATIONS_PER_SECOND = 50
_JOBS_PER_PAGE = 500
_RETRY_SECONDS = 2.0
_RELOAD_SECONDS = 30.0


def main(arguments: list[str]) -> int:
    """Run the command and return its exit code.

    0: stopped, or nothing is missing; 1: failed; 2: usage; 4: something is missing in the cluster.
    """
    if arguments == ["hub"]:
        return _serve_gateway()
    if arguments not in (["run"], ["check"]):
        print("usage: python -m fedcore_operator run | check | hub", file=sys.stderr)
        return EXIT_USAGE
    try:
        settings = OperatorSettings.read(
            {"FEDCORE_OPERATOR_POD": socket.gethostname(), **os.environ}
        )
    except InvalidOptionsError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    configure_logging(settings)
    # In a pod, whose name servers are those of the jobs' pods too.
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        name_servers = name_server_peers(Path("/etc/resolv.conf").read_text("utf-8"))
        settings = settings.model_copy(update={"dns": [*settings.dns, *name_servers]})
    try:
        return asyncio.run(_run(settings, only_check=arguments == ["check"]))
    except (NoClusterError, CredentialsError) as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_NOT_READY


def _serve_gateway() -> int:
    try:
        extension = load_extension("the gateway")
    except ExtensionError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    exit_code: int = extension.serve_gateway()
    return exit_code


async def _run(settings: OperatorSettings, *, only_check: bool) -> int:
    registry = CollectorRegistry()
    counters = OperatorCounters(registry)
    kube = await connect(counters.requested)
    try:
        missing = await missing_requirements(kube, settings)
        for problem in missing:
            print(f"error: {problem}", file=sys.stderr)
        if missing:
            return EXIT_NOT_READY
        if only_check:
            print("ok: the CRDs are installed, and the operator has its permissions", flush=True)
            return await _check(kube, settings)
        credentials = await open_credentials(kube, settings)
        if settings.hub_secret:
            await create_hub_key(kube, settings, credentials)
        return await _Operator(kube, settings, credentials, registry, counters).run()
    finally:
        await kube.close()


async def _check(kube: KubernetesApi, settings: OperatorSettings) -> int:
    """Print the results of ``helm test`` as they arrive, and return its exit code."""
    levels = set()

    def report(result: CheckResult) -> None:
        levels.add(result.level)
        print(f"{result.level}: {result.text}", flush=True)

    await check_installation(kube, settings, report)
    return EXIT_NOT_READY if "error" in levels else 0


class _Operator:
    """Creates the parts of the operator and runs them."""

    def __init__(
        self,
        kube: KubernetesApi,
        settings: OperatorSettings,
        credentials: OperatorCredentials,
        registry: CollectorRegistry,
        counters: OperatorCounters,
    ) -> None:
        self._kube = kube
        self._settings = settings
        self._registry = registry
        self._counters = counters
        clock = asyncio.get_running_loop().time
        self._clock = clock
        self._insights = Insights()
        self._session = aiohttp.ClientSession()
        self._cache = JobCache(clock)
        self._queue = WorkQueue(clock, counters.dequeued)
        self._elector = LeaderElector(
            kube, settings.operator_namespace, f"{settings.operator_pod}_{os.getpid()}", clock
        )
        self._health = Health(self._cache, self._queue, self._elector, clock)
        self._poller = ProgressPoller(
            self._session, self._queue, settings.progress_poll_seconds, clock, counters.polled
        )
        self._executor = Executor(
            kube, self._cache, credentials, RateLimiter(_CREATIONS_PER_SECOND, clock)
        )
        self._reconciler = Reconciler(
            kube,
            self._cache,
            self._queue,
            self._executor,
            self._poller,
            self._health,
            settings,
            clock,
            counters,
        )
        registry.register(
            StateCollector(self._cache, self._queue, lambda: self._elector.renewed_at is not None)
        )

    async def run(self) -> int:
        """Run until stopped; return 0 then, or 1 if a part failed or another operator took over."""
        server = await self._serve_http()
        watches = asyncio.create_task(self._watch())
        leader = asyncio.create_task(self._lead())
        try:
            await asyncio.wait({watches, leader}, return_when=asyncio.FIRST_COMPLETED)
            for part, task in (("lease", leader), ("watches", watches)):
                if not task.done() or task.cancelled():
                    continue
                if error := task.exception():
                    log_failure("operator_ended", error, part=part)
                    return EXIT_FAILED
            log_event("operator_ended")
            return 0
        finally:
            for task in (leader, watches):
                task.cancel()
            await asyncio.wait({leader, watches})
            await self._poller.close()
            await self._elector.release()
            await server.cleanup()
            await self._session.close()

    async def _watch(self) -> None:
        """Run kopf, which feeds the cache and the queue, and serves ``/healthz``."""
        # kopf identifies itself by this variable. Without it kopf looks up the name of the user,
        # which our uid does not have in a container.
        os.environ["POD_ID"] = self._elector.identity
        health_address = host_port(self._settings.bind_address, self._settings.health_port)
        watches = Watches(
            self._cache,
            self._reconciler.sites,
            self._queue,
            on_event=self._counters.watch_event,
            on_coordinator_event=self._poller.expedite,
            health_problem=self._health.problem,
        )
        await kopf.operator(
            registry=watches.registry(),
            insights=self._insights,
            standalone=True,
            liveness_endpoint=f"http://{health_address}/healthz",
            namespaces=self._settings.namespaces,
            clusterwide=not self._settings.namespaces,
        )

    async def _lead(self) -> None:
        await self._elector.acquire()
        self._health.leading()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._elector.renew())
            group.create_task(self._reconciler.run(_CONCURRENT_RECONCILES))
            group.create_task(self._first_pass())
            group.create_task(self._reload_credentials())
            for namespace in self._settings.namespaces or (None,):
                group.create_task(watch_workloads(self._kube, namespace, self._cache, self._queue))

    async def _reload_credentials(self) -> None:
        """Use the mounted credentials when they change, and update all jobs' certificates."""
        while True:
            credentials = reload_credentials(self._settings, self._executor.credentials)
            if credentials != self._executor.credentials:
                self._executor.credentials = credentials
                for key in self._cache.job_keys():
                    self._queue.add(key)
            await asyncio.sleep(_RELOAD_SECONDS)

    async def _first_pass(self) -> None:
        """List all jobs, queue them, and wait until each was reconciled.

        Watches bring them too, but do not say which one is the last.
        """
        started = self._clock()
        keys: set[JobKey] = set()
        for namespace in self._settings.namespaces or (None,):
            # The token of the next page: "" for the first, and None after the last.
            token: str | None = ""
            while token is not None:
                response = await self._kube.list_all(KIND, namespace, _JOBS_PER_PAGE, token)
                if not response.ok:
                    log_event("jobs_unreadable", at="warning", error=response.status.message[:256])
                    token = ""  # it may have expired, so start over
                    await asyncio.sleep(_RETRY_SECONDS)
                    continue
                for raw in response.body.get("items") or ():
                    key = JobKey(raw["metadata"]["namespace"], raw["metadata"]["name"])
                    keys.add(key)
                    self._cache.store_job(raw)
                    self._queue.add(key)
                token = (response.body.get("metadata") or {}).get("continue") or None
        self._health.expect(keys)
        await self._health.first_pass_over.wait()
        log_event("first_pass_over", jobs=len(keys), seconds=round(self._clock() - started, 3))

    async def _serve_http(self) -> web.AppRunner:
        async def ready(_: web.Request) -> web.Response:
            if not self._insights.watched_resources:
                return web.Response(text="not watching yet\n", status=503)
            status, text = self._health.readiness()
            return web.Response(text=f"{text}\n", status=status)

        app = web.Application()
        app.router.add_get("/readyz", ready)
        app.router.add_get("/metrics", metrics_handler(self._registry))
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, self._settings.bind_address, self._settings.metrics_port).start()
        return runner
