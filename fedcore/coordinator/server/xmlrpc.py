"""Handles XML-RPC calls.

They are parsed incrementally, so that a call without a valid credential is refused early.
"""

from __future__ import annotations

import time
from contextlib import AsyncExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore.coordinator.server.headers import bearer_credential
from fedcore.coordinator.server.limits import FairSemaphore
from fedcore.http_server.bodies import RequestBody, send_response
from fedcore.http_server.budget import SMALL_BODY_BYTES
from fedcore.http_server.connection import connection_of
from fedcore.http_server.errors import HttpError
from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import RPC_PATH, FaultCode
from fedcore.protocol.methods import METHODS, RPC_CODES, check_params, method_label
from fedcore.protocol.xmlrpc import CallParser, MethodCall, encode_fault, encode_response

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.coordinator.server.application import Application
    from fedcore.coordinator.server.limits import Limits
    from fedcore.http_server.connection import ClientConnection


_XML = "text/xml"
_REGISTER = "fedcore.register"
_SUBMIT = "fedcore.submit"
_KEEP_LOG = "fedcore.keep_log"
_CHALLENGE = "fedcore.challenge"
_WITH_TOKEN = frozenset({_REGISTER, _KEEP_LOG})
_WITHOUT_SESSION = frozenset({_CHALLENGE, _KEEP_LOG})
_LONG_POLLS = frozenset({"fedcore.next_task", "fedcore.heartbeat"})
_FAULTS = {413: FaultCode.TOO_LARGE, 503: FaultCode.BUSY}
"""The fault that stands for an HTTP status; any other status is a bad request."""
_METRIC_CODES = {
    int(fault): fault.name.lower() for fault in FaultCode if fault.name.lower() in RPC_CODES
}
"""Values of the metrics' label ``code`` by fault."""


class RpcEndpoint:
    """Handles ``/RPC2`` for all connections of a server."""

    def __init__(self, app: Application, limits: Limits) -> None:
        self._app = app
        self._limits = limits
        self._submits = FairSemaphore(limits.inline_slots, limits.queue_seconds)
        self._response_slots = FairSemaphore(limits.inline_slots, limits.queue_seconds)

    def routes(self) -> list[web.RouteDef]:
        """Return the routes. Some XML-RPC clients know no other path than ``/``."""
        return [web.post(path, self._serve) for path in (RPC_PATH, "/")]

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        """Read a call and answer it.

        Every refusal gets a fault as its body, which is all that XML-RPC clients understand.
        """
        try:
            # Calls with weights take one of a limited number of slots. Hold any slot until the
            # response has been sent: a thousand responses with weights would take gigabytes.
            async with AsyncExitStack() as slots:
                return await self._answer(request, slots)
        except HttpError as refusal:
            if refusal.content_type == _XML:  # it is a fault already
                raise
            code = _FAULTS.get(refusal.status, FaultCode.BAD_REQUEST)
            raise _fault(
                code, str(refusal), refusal.reason, status=refusal.status, headers=refusal.headers
            ) from None

    async def _answer(self, request: web.Request, slots: AsyncExitStack) -> web.StreamResponse:
        """Read and execute a call, send its value or fault, and count it.

        Any slot that a call with weights takes is added to ``slots``, which the caller releases.
        """
        began = time.monotonic()
        poll = _LongPoll(connection_of(request))
        call = await self._receive(request, slots)

        def count(code: str) -> None:
            handling_seconds = time.monotonic() - began - poll.waited_seconds
            self._app.answered(method_label(call.method), code, handling_seconds)

        try:
            value = await self._execute(request, call, slots, poll)
        except RpcFaultError as fault:
            code = _METRIC_CODES.get(fault.code, "error")
            body = encode_fault(fault.code, fault.message)
        except HttpError:
            raise  # the server counts refusals
        except Exception:
            count("error")
            raise
        else:
            code = "ok"
            body = encode_response(value)
        response = await send_response(request, body, _XML)
        count(code)
        return response

    async def _receive(self, request: web.Request, slots: AsyncExitStack) -> MethodCall:
        """Read and parse a call, and check its credential before much of it is in memory."""
        limits = self._limits
        connection = connection_of(request)
        body = RequestBody(request)
        if body.length > limits.inline_call_bytes:
            problem = (
                f"the call has {body.length} bytes, at most {limits.inline_call_bytes} are allowed"
            )
            raise HttpError(
                413, f"{problem}; send larger models with PUT /v1/uploads", reason="too_large"
            )

        # 1. A credential in the header can be checked before anything is read.
        bearer = bearer_credential(request)
        has_credential = bool(bearer) and self._admit(connection, self._find_worker(bearer))
        if bearer and not has_credential and body.length > limits.early_bytes:
            raise _unauthorized(FaultCode.UNKNOWN_SESSION, "unknown session; register again")

        parser = CallParser()
        needs_slot = body.length > limits.rpc_bytes
        has_slot = False
        try:
            while body.remaining:
                # 2. Without a valid credential so far, read only the first bytes of the body, which
                #    have to contain one.
                if has_credential:
                    parser.feed(bytes(await body.read(limits.early_bytes)))
                else:
                    has_credential = await self._read_anonymously(body, parser, connection)

                # 3. Only a call with weights may be large, and only a few of them are read at a
                #    time. Any other call counts against its client's memory while it is unfinished.
                if has_slot:
                    continue
                connection.reserve_memory(body.received)
                if needs_slot and parser.method:  # the method's name has been parsed
                    self._require_submit(parser.method, body.length)
                    if has_credential:
                        connection.reserve_memory(0)
                        await self._take_submit_slot(parser, bearer, slots)
                        has_slot = True
            connection.reserve_memory(0)
            return parser.close()
        except InvalidXmlError as error:
            # XML-RPC sends faults with status 200, but a call that was cut off is an HTTP error.
            status = 400 if body.remaining else 200
            raise _fault(FaultCode.BAD_REQUEST, error.reason, "bad_xml", status=status) from None

    def _find_worker(self, bearer: str) -> str:
        """Return the worker whose session or token is in a header, or "" if it is neither."""
        return self._app.authenticate(bearer) or self._app.check_token(bearer)

    def _admit(self, connection: ClientConnection, worker: str) -> bool:
        """Authenticate a connection if a credential has named a worker, and return whether so."""
        if worker:
            connection.authenticate(self._app.owner_of(worker))
        return bool(worker)

    async def _read_anonymously(
        self, body: RequestBody, parser: CallParser, connection: ClientConnection
    ) -> bool:
        """Parse more of a call from an unknown client, and return whether it is now known."""
        allowed_bytes = self._limits.early_bytes - body.received
        parser.feed(bytes(await body.read(allowed_bytes)))
        # A small call takes too little memory to matter, and is checked when it is complete.
        is_large = body.received > SMALL_BODY_BYTES
        return is_large and self._check_credential(parser, body, connection)

    def _require_submit(self, method: str, size_bytes: int) -> None:
        if method != _SUBMIT:
            message = (
                f"the call has {size_bytes} bytes; only {_SUBMIT} may have more than "
                f"{self._limits.rpc_bytes}"
            )
            raise HttpError(413, message, reason="too_large")

    async def _take_submit_slot(
        self, parser: CallParser, bearer: str, slots: AsyncExitStack
    ) -> None:
        credential = parser.credential()
        session = bearer if credential is None else credential.secret
        worker = self._app.authenticate(session)
        await slots.enter_async_context(self._submits.taken(worker))

    def _check_credential(
        self, parser: CallParser, body: RequestBody, connection: ClientConnection
    ) -> bool:
        """Return whether the credential has arrived and is valid, and authenticate if so.

        Raise if it is invalid, or if too much was read without one.
        """
        early_bytes = self._limits.early_bytes
        is_long = body.length > early_bytes
        credential = parser.credential() if _takes_credential(parser.method) else None
        if credential is None:
            if is_long and body.received >= early_bytes:
                message = (
                    f"the call has {body.length} bytes, and no session or token within the first "
                    f"{early_bytes}"
                )
                raise _fault(FaultCode.TOO_LARGE, message, "too_large")
            return False
        if credential.method in _WITH_TOKEN:
            if self._admit(connection, self._app.check_token(credential.secret)):
                return True
            raise _unauthorized(FaultCode.UNAUTHORIZED, "the token is wrong")
        if self._admit(connection, self._app.authenticate(credential.secret)):
            return True
        if is_long:
            # Registering again would not help a call that is too large for anyone.
            if body.length > self._limits.rpc_bytes:
                self._require_submit(parser.method, body.length)
            raise _unauthorized(FaultCode.UNKNOWN_SESSION, "unknown session; register again")
        # A short call is read completely, so that the application can give a better reason.
        return False

    async def _execute(
        self, request: web.Request, call: MethodCall, slots: AsyncExitStack, poll: _LongPoll
    ) -> Any:
        """Return the value of a call, or raise `RpcFaultError` or `HttpError`."""
        if call.method.startswith("system."):
            return _introspect(call)
        connection = connection_of(request)
        params = self._with_credential(call, bearer_credential(request), connection)
        problem = check_params(call.method, params)
        if problem:
            raise RpcFaultError(FaultCode.BAD_REQUEST, problem)

        # A response with weights takes several times their size in memory, so wait for one of the
        # slots that limit the number of such responses.
        if call.method == "fedcore.weights":
            session = params[0]
            worker = self._app.authenticate(session)
            await slots.enter_async_context(self._response_slots.taken(worker))

        # Both contexts cancel a waiting call if its client disconnects. `poll.waiting` also
        # measures the wait, so that it does not count as handling time.
        waiting = poll.waiting if _is_long_poll(call.method, params) else connection.watched
        return await self._app.rpc(call.method, params, waiting)

    def _with_credential(
        self, call: MethodCall, bearer: str, connection: ClientConnection
    ) -> list[Any]:
        """Return the parameters as `Application.rpc` expects them.

        If their credential is valid, authenticate the connection.
        """
        if call.method not in METHODS:
            raise _fault(
                FaultCode.BAD_REQUEST,
                f"unknown method {call.method!r}; see system.listMethods",
                "unknown_method",
            )
        params = call.params
        if call.method in _WITHOUT_SESSION:
            return params

        if call.method == _REGISTER:
            return self._with_token(params, bearer, connection)

        # A session in the header (`bearer`) becomes the first parameter, unless the parameters
        # begin with it already.
        if bearer and params[:1] != [bearer]:
            params = [bearer, *params]
        if not params or not isinstance(params[0], str):
            raise _unauthorized(FaultCode.UNAUTHORIZED, "the first parameter must be the session")
        self._admit(connection, self._app.authenticate(params[0]))
        return params

    def _with_token(
        self, params: list[Any], bearer: str, connection: ClientConnection
    ) -> list[Any]:
        """Check the token of a registration, and put it into the struct if it came as a header."""
        hello = {}
        if params and isinstance(params[0], dict):
            hello = params[0]
        token = hello.get("token") or bearer
        if not isinstance(token, str) or not self._admit(connection, self._app.check_token(token)):
            raise _unauthorized(FaultCode.UNAUTHORIZED, "the token is wrong")
        # A missing or empty struct is left as it is, for the later checks to describe.
        if not hello:
            return params
        return [{**hello, "token": token}, *params[1:]]


class _LongPoll:
    """Watches the client of a long poll while it waits, and measures how long that is."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self.waited_seconds = 0.0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        since = time.monotonic()
        try:
            with self._connection.watched():
                yield
        finally:
            self.waited_seconds += time.monotonic() - since


def _is_long_poll(method: str, params: list[Any]) -> bool:
    """Return whether a call with valid parameters waits for the job, so that it is not timed."""
    if method == _SUBMIT:
        _session, _round, update = params
        return "next" in update
    return method in _LONG_POLLS


def _takes_credential(method: str) -> bool:
    return method in METHODS and method != _CHALLENGE and not method.startswith("system.")


def _fault(
    code: FaultCode,
    message: str,
    reason: str,
    *,
    status: int = 200,
    headers: dict[str, str] | None = None,
) -> HttpError:
    """Return a refusal whose body is an XML-RPC fault."""
    return HttpError(
        status,
        message,
        reason=reason,
        body=encode_fault(code, message),
        content_type=_XML,
        headers=headers,
    )


def _unauthorized(code: FaultCode, message: str) -> HttpError:
    return _fault(code, message, "unauthorized")


def _introspect(call: MethodCall) -> Any:
    if call.method == "system.listMethods":
        return sorted(METHODS)
    name = call.params[0] if call.params else None
    if call.method not in METHODS or not isinstance(name, str) or name not in METHODS:
        raise RpcFaultError(FaultCode.BAD_REQUEST, "unknown method; see system.listMethods")
    if call.method == "system.methodHelp":
        return METHODS[name].text
    return [METHODS[name].signature]
