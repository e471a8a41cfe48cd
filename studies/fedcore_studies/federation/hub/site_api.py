"""The hub's port for sites.

It serves offers, code and results (`fedcore_studies.federation.offers`), and passes workers on to
their coordinator.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.auth.tokens import read_key
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH, RPC_PATH, FaultCode
from fedcore_studies.federation.hub.proxy import forward
from fedcore_studies.federation.site_endpoint import SiteCaller, SiteEndpoint

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from fedcore_studies.federation.hub.scheduler import HubRunner, ServedJob
    from fedcore_studies.federation.offers import Offer, SiteReport, StudyRequest


class SitePort:
    """Answers the sites. Raises ValueError if the hub's key cannot be read."""

    def __init__(self, runner: HubRunner, session: ClientSession) -> None:
        self._runner = runner
        self._session = session
        self._challenger = Challenger(read_key(runner.directory.token_key))

    def routes(self) -> list[web.RouteDef]:
        """Return the routes."""
        return [
            web.post(HUB_PATH + RPC_PATH, self._serve_offers),
            web.post("/jobs/{job}" + HUB_PATH + RPC_PATH, self._serve_files),
            web.route("*", "/jobs/{job}/{rest:[A-Za-z0-9/._-]+}", self._forward),
        ]

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        job = self._runner.jobs.get(request.match_info["job"])
        url = None
        if job is not None:
            # A site hears of the start at once, and would wait for seconds after a failure.
            await self._runner.polls.wait_until(lambda: job.listening or job.process is None)
            if job.listening is not None:
                url = f"{job.listening.url}/{request.match_info['rest']}"
        return await forward(self._session, request, url, self._runner.is_revoked)

    async def _serve_offers(self, request: web.Request) -> web.StreamResponse:
        return await _OfferEndpoint(self._runner).serve(self._challenger, request)

    async def _serve_files(self, request: web.Request) -> web.StreamResponse:
        job = self._runner.jobs.get(request.match_info["job"])
        if job is None:
            raise web.HTTPNotFound
        return await _JobFileEndpoint(self._runner, job).serve(job.challenger, request)


class _MemberEndpoint(SiteEndpoint):
    """Admits the sites that have joined the federation."""

    def __init__(self, runner: HubRunner) -> None:
        self._runner = runner

    def keys_of(self, site: str) -> list[str]:
        key = self._runner.federation.keys.get(site)
        return [] if key is None else [key]


class _OfferEndpoint(_MemberEndpoint):
    """Exchanges a site's report for its offers."""

    async def offers(
        self, caller: SiteCaller, report: SiteReport, seen: str
    ) -> list[Offer | StudyRequest]:
        runner = self._runner
        runner.take_report(caller.name, report)
        return await runner.polls.next_offers(lambda: runner.offers(caller.name), seen)


class _JobFileEndpoint(_MemberEndpoint):
    """Serves the files of one job, also while it has no coordinator."""

    def __init__(self, runner: HubRunner, job: ServedJob) -> None:
        super().__init__(runner)
        self._job = job

    def project(self, caller: SiteCaller) -> bytes:
        if caller.name not in self._job.sites:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "the job does not name this site")
        if self._job.request.project is None:
            raise RpcFaultError(FaultCode.BAD_REQUEST, "this job offers no code to its sites")
        return self._job.folder.archive.read_bytes()

    async def results(self, caller: SiteCaller) -> bytes:
        if not self._job.status.has_ended:
            raise RpcFaultError(FaultCode.BUSY, "the job has not ended")
        if caller.name not in self._job.status.participants:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this site has not taken part in the job")
        return self._job.folder.site_results.read_bytes()

    async def model(self, caller: SiteCaller, index: int, part: int) -> dict[str, Any]:
        return self._runner.sign_model(self._job, caller.name, caller.token, index, part)
