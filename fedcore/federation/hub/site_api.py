"""The hub's port for sites.

It serves offers, code and results (`fedcore.federation.offers`), and passes workers on to their
coordinator.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from aiohttp import web
from pydantic import ValidationError

from fedcore._util.process.log import log_repeated
from fedcore.federation.hub.proxy import forward
from fedcore.federation.hub_signatures import sign_offers, sign_results
from fedcore.federation.offers import Offer, SiteReport
from fedcore.http_server.bodies import RequestBody, send_response
from fedcore.http_server.connection import connection_of
from fedcore.protocol.auth.keys import Challenger, claimed_site
from fedcore.protocol.auth.tokens import read_key
from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import HUB_PATH, RPC_PATH, FaultCode
from fedcore.protocol.xmlrpc import encode_fault, encode_response, parse_call

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from fedcore.federation.hub.scheduler import HubRunner, ServedJob
    from fedcore.http_server.connection import ClientConnection
    from fedcore.protocol.xmlrpc import MethodCall

_MAX_CALL_BYTES = 2 * 2**20
"""A site may report on a thousand jobs."""


class SitePort:
    """Answers the sites. Raises ValueError if the hub's key cannot be read."""

    def __init__(self, runner: HubRunner, session: ClientSession) -> None:
        self._runner = runner
        self._session = session
        self._challenger = Challenger(read_key(runner.directory.token_key))

    def routes(self) -> list[web.RouteDef]:
        """Return the routes."""
        return [
            web.post(HUB_PATH + RPC_PATH, self._serve),
            web.post("/jobs/{job}" + HUB_PATH + RPC_PATH, self._serve),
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
        return await forward(self._session, request, url)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        job = self._runner.jobs.get(request.match_info.get("job", ""))
        if job is None and "job" in request.match_info:
            raise web.HTTPNotFound
        call_text = await RequestBody(request).read_all(_MAX_CALL_BYTES)
        try:
            result = await self._call(parse_call(call_text), job, connection_of(request))
            body = encode_response(result)
        except RpcFaultError as fault:
            body = encode_fault(fault.code, fault.message)
        except (InvalidXmlError, ValidationError) as error:
            body = encode_fault(FaultCode.BAD_REQUEST, str(error)[:256])
        except OSError as error:
            log_repeated("call_failed", "hub", error=repr(error))
            body = encode_fault(FaultCode.BUSY, "the hub cannot answer at the moment")
        return await send_response(request, body, "text/xml")

    async def _call(
        self, call: MethodCall, job: ServedJob | None, connection: ClientConnection
    ) -> Any:
        challenger = self._challenger if job is None else job.challenger
        match call.method, call.params:
            case "fedcore.challenge", [str(question)]:
                return asdict(challenger.challenge(question))
            case "fedcore.jobs", [str(token), dict(report), str(seen)] if job is None:
                site = self._identify(challenger, token, connection)
                with connection.watched():
                    offers = await self._poll(site, SiteReport.model_validate(report), seen)
                return sign_offers(challenger, token, offers)
            case "fedcore.project", [str(token)] if job is not None:
                if self._identify(challenger, token, connection) not in job.sites:
                    raise RpcFaultError(FaultCode.UNAUTHORIZED, "the job does not name this site")
                if job.request.project is None:
                    raise RpcFaultError(
                        FaultCode.BAD_REQUEST, "this job offers no code to its sites"
                    )
                return job.folder.archive.read_bytes()
            case "fedcore.results", [str(token)] if job is not None:
                site = self._identify(challenger, token, connection)
                if not job.status.has_ended:
                    raise RpcFaultError(FaultCode.BUSY, "the job has not ended")
                if site not in job.status.participants:
                    raise RpcFaultError(
                        FaultCode.UNAUTHORIZED, "this site has not taken part in the job"
                    )
                return sign_results(challenger, token, job.folder.site_results.read_bytes())
            case "fedcore.model", [str(token), int(index), int(part)] if job is not None:
                return self._runner.sign_model(
                    job, self._identify(challenger, token, connection), token, index, part
                )
            case _:
                raise RpcFaultError(
                    FaultCode.BAD_REQUEST,
                    "this is a hub: a site can only fetch its offers, their code and their results",
                )

    async def _poll(self, site: str, report: SiteReport, seen: str) -> list[Offer]:
        runner = self._runner
        key = runner.federation.keys[site]
        runner.take_report(site, report)
        offers = await runner.polls.next_offers(lambda: runner.offers(site), seen)
        # The organizer may have locked the site out while it waited.
        if runner.federation.keys.get(site) != key:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this key has been revoked")
        return offers

    def _identify(self, challenger: Challenger, token: str, connection: ClientConnection) -> str:
        name = claimed_site(token)
        if not challenger.asks(token, name, self._runner.federation.keys.get(name)):
            log_repeated(
                "site_refused",
                name if name in self._runner.federation.sites else "unknown",
                address=connection.address,
            )
            raise RpcFaultError(
                FaultCode.UNAUTHORIZED,
                "no site with this name and key is known here; ask the organizer",
            )
        challenger.accept(token)
        connection.authenticate()
        return name
