"""The port for operators: metrics, progress, health checks and the live page."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, TypeAlias

from aiohttp import web

from fedcore._util.process.log import log_failure
from fedcore.coordinator.server.viewers import Viewers

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.job_file import JobInput
    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.server.application import WebView
    from fedcore.engine.engine import Engine
    from fedcore.protocol.events import Event
    from fedcore.runs.event_log import EventLog


MakeView: TypeAlias = "Callable[[Engine, str, Path, str], WebView]"
"""Creates the live page from the engine, the job's name, the run directory, and the namespace
("" outside a cluster)."""

_TICK_SECONDS = 1.0
_BLOCKED_SECONDS = 30
"""How long the event loop may be blocked before the coordinator counts as unhealthy."""


class OptionalView:
    """The view for browsers. Without ``make_view`` there is none, and the methods do nothing."""

    def __init__(self, make_view: MakeView | None, options: CoordinatorOptions) -> None:
        self._make_view = make_view
        self._options = options
        self._view: WebView | None = None

    @property
    def exists(self) -> bool:
        """Whether `open` has created a view."""
        return self._view is not None

    def open(self, engine: Engine, job_input: JobInput, event_log: EventLog) -> None:
        """Create the view, and show it the past events of the run."""
        if self._make_view is None:
            return
        job = job_input.job
        namespace = ""
        is_on_cluster = bool(job_input.uid) and not job_input.on_hub
        if is_on_cluster:
            namespace = self._options.namespace or job.metadata.namespace or "local"
        self._view = self._make_view(engine, job.name, self._options.run_dir, namespace)
        for event in event_log.past():
            self.show(event)

    def show(self, event: Event) -> None:
        """Pass an event to the view."""
        if self._view is None:
            return
        try:
            self._view.event(event)
        except Exception as error:  # noqa: BLE001 - an error in the view must not end the job
            log_failure("live_page_failed", error)

    def routes(self, viewer_token: str) -> list[web.RouteDef]:
        """Return the view's pages. Viewers on other machines need the token."""
        if self._view is None:
            return []
        viewers = Viewers(viewer_token)
        return [web.get(route.path, viewers.admit(route.handler)) for route in self._view.routes]

    async def part(self) -> None:
        """Wait briefly until connected viewers have received the outcome of the job."""
        if self._view is not None:
            await self._view.part()


class StatusEndpoint:
    """Handles ``/progress``, ``/healthz`` and ``/readyz``."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._ticked_at = time.monotonic()

    def routes(self) -> list[web.RouteDef]:
        """Return the routes."""
        return [
            web.get("/progress", self._progress),
            web.get("/healthz", self._healthz),
            web.get("/readyz", self._readyz),
        ]

    async def tick(self) -> None:
        """Record once a second that the event loop is running, until this is cancelled."""
        while True:
            self._ticked_at = time.monotonic()
            await asyncio.sleep(_TICK_SECONDS)

    async def _progress(self, _request: web.Request) -> web.Response:
        return web.json_response(text=self._runtime.progress().model_dump_json(by_alias=True))

    async def _healthz(self, _request: web.Request) -> web.Response:
        if time.monotonic() - self._ticked_at >= _BLOCKED_SECONDS:
            text = f"the event loop has been blocked for {_BLOCKED_SECONDS} s\n"
            return web.Response(status=503, text=text)
        return web.Response(text="ok\n")

    async def _readyz(self, _request: web.Request) -> web.Response:
        return web.Response(text="ok\n")
