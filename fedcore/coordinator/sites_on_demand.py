"""Create the service for sites only once a job has any. They can be added while it runs."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore._util.installation import ExtensionError
from fedcore.protocol.messages import HUB_PATH, RPC_PATH, SITE_REPORT_PATH

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable

    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.site_service_interface import SiteService
    from fedcore.protocol.auth.keys import Challenger


class SitesOnDemand:
    """A `SiteService` that passes everything on to the one that ``create`` returns."""

    def __init__(self, runtime: Runtime, create: Callable[[], SiteService]) -> None:
        self._runtime = runtime
        self._create = create
        self._service: SiteService | None = None

    def _open(self) -> SiteService:
        if self._service is None:
            self._service = self._create()
        return self._service

    @property
    def contested(self) -> Counter[str]:
        """See `SiteService`."""
        return self._open().contested

    @property
    def has_delivered(self) -> bool:
        """See `SiteService`."""
        return self._service is not None and self._service.has_delivered

    def routes(self, challenger: Challenger) -> list[web.RouteDef]:
        """Return the routes for the sites, given the coordinator's key."""
        serve = partial(self.serve, challenger)
        return [web.post(path + RPC_PATH, serve) for path in (HUB_PATH, SITE_REPORT_PATH)]

    async def serve(self, challenger: Challenger, request: web.Request) -> web.StreamResponse:
        """Answer a site's call. A site that is not yet in the job is told so."""
        try:
            service = self._open()
        except ExtensionError as error:
            raise web.HTTPNotFound(text=str(error)) from None
        return await service.serve(challenger, request)

    async def wait_for_sites(self, seconds: float, *, include_away: bool = False) -> None:
        """After the end, wait until any sites have confirmed the results."""
        if self._service is not None:
            await self._service.wait_for_sites(seconds, include_away=include_away)

    def recheck(self) -> None:
        """Notice a change of the job's sites. Call this also when the job starts."""
        if self._service is not None or self._runtime.engine.spec.workers.sites:
            self._open().recheck()
