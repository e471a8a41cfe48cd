"""Read, authenticate and dispatch the calls of sites, at a hub, a gateway and a coordinator.

Each of the three subclasses `SiteEndpoint`, and overrides the calls that it answers.
`fedcore_studies.federation.offers` describes the calls.
"""

# ruff: noqa: ARG002 - the default methods refuse their calls

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.process.log import log_repeated
from fedcore.http_server.bodies import RequestBody, send_response
from fedcore.http_server.budget import SMALL_BODY_BYTES
from fedcore.http_server.connection import connection_of
from fedcore.protocol.auth.keys import claimed_site
from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.xmlrpc import CallParser, encode_fault, encode_response
from fedcore_studies.federation.hub_signatures import sign_offers, sign_results
from fedcore_studies.federation.offers import SiteReport

if TYPE_CHECKING:
    from collections.abc import Collection

    from aiohttp import web

    from fedcore.http_server.connection import ClientConnection
    from fedcore.protocol.auth.keys import Challenger
    from fedcore.protocol.xmlrpc import MethodCall
    from fedcore_studies.federation.offers import Offer, StudyRequest

MAX_CALL_BYTES = 2 * 2**20
"""A site may report on a thousand jobs."""
_CHALLENGE = "fedcore.challenge"
_MAX_ERROR_CHARS = 256


@dataclass(frozen=True, slots=True)
class SiteCaller:
    """The site that has authenticated a call."""

    name: str
    public_key: str
    token: str = field(repr=False)
    """A signed answer includes it, so that it cannot be replayed."""
    challenger: Challenger
    """Has the server's key, against which the site checks that signature."""
    connection: ClientConnection


class SiteEndpoint(ABC):
    """Answers sites.

    A subclass raises `RpcFaultError` to refuse a call. After an OSError, the site tries again.
    """

    @abstractmethod
    def keys_of(self, site: str) -> Collection[str]:
        """Return the public keys with which a site of this name may authenticate now."""

    async def offers(
        self, caller: SiteCaller, report: SiteReport, seen: str
    ) -> list[Offer | StudyRequest]:
        """Answer ``fedcore.jobs``: return the site's offers, once their digest is not ``seen``."""
        raise _unknown_call()

    def report(self, caller: SiteCaller, report: SiteReport) -> int:
        """Answer ``fedcore.report``: return how often another process has used the site's key."""
        raise _unknown_call()

    def project(self, caller: SiteCaller) -> bytes:
        """Answer ``fedcore.project``: return the archive of the job's code."""
        raise _unknown_call()

    async def results(self, caller: SiteCaller) -> bytes:
        """Answer ``fedcore.results``: return the archive of the job's results."""
        raise _unknown_call()

    async def model(self, caller: SiteCaller, index: int, part: int) -> dict[str, Any]:
        """Answer ``fedcore.model``: return a signed part of the final model for a worker slot."""
        raise _unknown_call()

    async def serve(self, challenger: Challenger, request: web.Request) -> web.StreamResponse:
        """Answer a request with a value or a fault. ``challenger`` has the server's key."""
        connection = connection_of(request)
        try:
            value = await self._answer(challenger, RequestBody(request), connection)
        except RpcFaultError as fault:
            response = encode_fault(fault.code, fault.message)
        except (InvalidXmlError, ValidationError) as error:
            response = encode_fault(FaultCode.BAD_REQUEST, str(error)[:_MAX_ERROR_CHARS])
        else:
            response = encode_response(value)
            # An answer holds memory until the site has read it. An archive may be larger than a
            # site's whole allowance, so it counts only as much as the longest call.
            connection.reserve_memory(min(len(response), MAX_CALL_BYTES))
        return await send_response(request, response, "text/xml")

    async def _answer(
        self, challenger: Challenger, body: RequestBody, connection: ClientConnection
    ) -> Any:
        if body.length > MAX_CALL_BYTES:
            connection.report_refusal("too_large")
            raise RpcFaultError(
                FaultCode.TOO_LARGE,
                f"the call has {body.length} bytes, at most {MAX_CALL_BYTES} are allowed",
            )

        # 1. Read only as much as is free of charge. So a site needs none of the memory that it
        #    would share with unauthenticated clients, even if all of them come through one proxy.
        parser = CallParser()
        while body.remaining and body.received < SMALL_BODY_BYTES:
            parser.feed(bytes(await body.read(SMALL_BODY_BYTES - body.received)))

        # 2. Anyone may ask for a challenge. Every other call begins with the answer to one.
        is_challenge = parser.method == _CHALLENGE
        credential = None if is_challenge else parser.credential()
        if credential is None and body.remaining:
            connection.report_refusal("too_large")
            raise RpcFaultError(
                FaultCode.TOO_LARGE,
                f"the call has {body.length} bytes, and no token within the first "
                f"{SMALL_BODY_BYTES}",
            )
        if is_challenge:
            return _challenge(challenger, parser.close())
        token = "" if credential is None else credential.secret
        caller = self._authenticate(challenger, token, connection)

        # 3. The rest of the body is charged to the site.
        async for chunk in body.chunks():
            connection.reserve_memory(body.received)
            parser.feed(bytes(chunk))

        # 4. The site may be revoked while its body arrives, or while it waits for the answer.
        self._check_not_revoked(caller)
        try:
            value = await self._dispatch(caller, parser.close())
        except OSError as error:
            log_repeated("call_failed", caller.name, method=parser.method, error=str(error))
            raise RpcFaultError(
                FaultCode.BUSY, "the job's files cannot be read at the moment"
            ) from None
        self._check_not_revoked(caller)
        return value

    def _authenticate(
        self, challenger: Challenger, token: str, connection: ClientConnection
    ) -> SiteCaller:
        """Return the site that a token proves, and use the token up."""
        name = claimed_site(token)
        keys = self.keys_of(name)
        for key in keys:
            if challenger.asks(token, name, key):
                challenger.accept(token)
                connection.authenticate(key)
                return SiteCaller(name, key, token, challenger, connection)

        # The log is limited for each name, so made-up names have to share one.
        log_repeated("site_refused", name if keys else "unknown", address=connection.address)
        raise RpcFaultError(
            FaultCode.UNAUTHORIZED,
            "no site with this name and key is known here; ask the organizer",
        )

    def _check_not_revoked(self, caller: SiteCaller) -> None:
        if caller.public_key not in self.keys_of(caller.name):
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this key has been revoked")

    async def _dispatch(self, caller: SiteCaller, call: MethodCall) -> Any:
        _token, *arguments = call.params
        match call.method, arguments:
            case "fedcore.jobs", [dict(report), str(seen)]:
                with caller.connection.watched():
                    offers = await self.offers(caller, SiteReport.model_validate(report), seen)
                return sign_offers(caller.challenger, caller.token, offers)
            case "fedcore.report", [dict(report)]:
                return self.report(caller, SiteReport.model_validate(report))
            case "fedcore.project", []:
                return self.project(caller)
            case "fedcore.results", []:
                return sign_results(caller.challenger, caller.token, await self.results(caller))
            case "fedcore.model", [int(index), int(part)]:
                return await self.model(caller, index, part)
            case _:
                raise _unknown_call()


def _challenge(challenger: Challenger, call: MethodCall) -> dict[str, str]:
    match call.params:
        case [str(question)]:
            return asdict(challenger.challenge(question))
        case _:
            raise _unknown_call()


def _unknown_call() -> RpcFaultError:
    return RpcFaultError(
        FaultCode.BAD_REQUEST,
        "unknown call at this address; a site can only fetch its offers, their code and their "
        "results, and report on them",
    )
