"""Handles XML-RPC calls. They are parsed incrementally, so that a call without a valid credential is refused early."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import TYPE_CHECKING, Any

from fedcore.coordinator.errors import HttpError, IncompleteBodyError
from fedcore.coordinator.server.connection import CONTINUE
from fedcore.coordinator.server.limits import FairSemaphore
from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.methods import METHODS, RPC_CODES, check_params, method_label
from fedcore.protocol.xmlrpc import CallParser, Credential, MethodCall, encode_fault, encode_response

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.coordinator.server.application import Application
    from fedcore.coordinator.server.connection import ClientConnection
    from fedcore.coordinator.server.limits import Limits
    from fedcore.coordinator.server.request import RequestHead


_XML = "text/xml"
_REGISTER = "fedcore.register"
_WITHOUT_SESSION = frozenset({"fedcore.challenge", "fedcore.jobs", "fedcore.project", "fedcore.results", "fedcore.model"})
_SUBMIT = "fedcore.submit"
_LONG_POLLS = frozenset({"fedcore.next_task", "fedcore.heartbeat"})
_SMALL_BYTES = 8 * 1024
"""Calls up to this length are read without a credential: they take less memory than their connection."""


class RpcEndpoint:
    """Handles ``/RPC2`` for all connections of a server."""

    def __init__(self, app: Application, limits: Limits) -> None:
        self._app = app
        self._limits = limits
        self._submits = FairSemaphore(limits.inline_slots, limits.queue_seconds)
        self._answers = FairSemaphore(limits.inline_slots, limits.queue_seconds)
        self._anonymous_bytes = 0

    async def serve(self, connection: ClientConnection, head: RequestHead, identified: Callable[[], object]) -> None:
        """Read a call and answer it.

        Parameters
        ----------
        connection, head
            The client, and the head of its request.
        identified : callable
            Called when the client has sent a valid credential, or its whole call. Until then the server may close the connection.

        Raises
        ------
        HttpError
            The call was refused.
        StalledError, IncompleteBodyError
            The client is too slow, or has disconnected.
        """
        length = self._length(head)
        began, code = time.monotonic(), "ok"
        poll = _LongPoll(connection)
        async with contextlib.AsyncExitStack() as slots:
            call, bearer = await self._receive(connection, head, length, slots, identified)
            identified()
            try:
                value = await self._value(connection, call, bearer, slots, poll)
            except RpcFaultError as fault:
                code, body = _code(fault.code), encode_fault(fault.code, fault.message)
            except HttpError:
                raise
            except Exception:
                self._app.answered(method_label(call.method), "error", time.monotonic() - began - poll.seconds)
                raise
            else:
                body = encode_response(value)
            # Hold the slots until the response has been sent: a thousand responses with weights would take gigabytes.
            await connection.answer(200, _XML, body, keep_alive=head.keep_alive, pace=self._limits.pace)
            self._app.answered(method_label(call.method), code, time.monotonic() - began - poll.seconds)

    async def _value(
        self, connection: ClientConnection, call: MethodCall, bearer: str, slots: contextlib.AsyncExitStack, poll: _LongPoll
    ) -> Any:
        if call.method.startswith("system."):
            return _introspect(call)
        params = self._with_session(call, bearer)
        if problem := check_params(call.method, params):
            raise RpcFaultError(FaultCode.BAD_REQUEST, problem)
        if call.method == "fedcore.weights":
            await _take(self._answers, slots, self._app.authenticate(params[0]))
        is_poll = call.method in _LONG_POLLS or (call.method == _SUBMIT and "next" in params[2])
        value = await self._app.rpc(call.method, params, poll.waiting if is_poll else connection.watched)
        connection.known = True
        return value

    def _length(self, head: RequestHead) -> int:
        try:
            length = head.body_length()
        except HttpError as uncounted:
            raise _as_fault(uncounted, FaultCode.BAD_REQUEST) from None
        max_bytes = self._limits.inline_call_bytes
        if length > max_bytes:
            refusal = HttpError(
                413,
                f"the call has {length} bytes, at most {max_bytes} are allowed; send larger models with PUT /v1/uploads",
                reason="too_large",
            )
            raise _as_fault(refusal, FaultCode.TOO_LARGE)
        return length

    async def _receive(
        self,
        connection: ClientConnection,
        head: RequestHead,
        length: int,
        slots: contextlib.AsyncExitStack,
        identified: Callable[[], object],
    ) -> tuple[MethodCall, str]:
        """Read and parse a call, and check its credential before much of it is in memory."""
        bearer = head.bearer
        known = bool(bearer) and (bool(self._app.authenticate(bearer)) or self._app.check_token(bearer))
        if bearer and not known and length > self._limits.early_bytes:
            raise self._unauthorized(FaultCode.UNKNOWN_SESSION, "unknown session; register again")
        if known:
            identified()
        if head.expects_continue:
            await connection.send(CONTINUE, self._limits.pace)
        parser = CallParser()
        counted = received = 0
        large = length > self._limits.rpc_bytes
        clock = asyncio.get_running_loop().time
        started = clock()
        try:
            while received < length:
                max_bytes = length - received if known else min(length, self._limits.early_bytes) - received
                piece = await connection.read(min(max_bytes, self._limits.early_bytes), self._limits.pace.deadline(started, received))
                if not piece:
                    raise IncompleteBodyError(f"the call ended after {received} of {length} bytes")
                received += len(piece)
                parser.feed(piece)
                if not known and received > _SMALL_BYTES:
                    self._anonymous_bytes += len(piece)
                    counted += len(piece)
                    known = self._is_known(parser.credential(), length, received)
                    if known:
                        identified()
                if large and parser.method:
                    if parser.method != _SUBMIT:
                        refusal = HttpError(413, f"the call has {length} bytes; only {_SUBMIT} may be that long", reason="too_large")
                        raise _as_fault(refusal, FaultCode.TOO_LARGE)
                    if known:
                        large = False
                        credential = parser.credential()
                        await _take(self._submits, slots, self._app.authenticate(bearer if credential is None else credential.secret))
                        started = clock()
            return parser.close(), bearer
        except InvalidXmlError as error:
            unread = received < length
            refusal = HttpError(400 if unread else 200, error.reason, reason="bad_xml", close=unread)
            raise _as_fault(refusal, FaultCode.BAD_REQUEST) from None
        finally:
            self._anonymous_bytes -= counted

    def _is_known(self, credential: Credential | None, length: int, received: int) -> bool:
        """Return whether the credential has arrived and is valid. Raise if it is invalid, or if too much was read without one."""
        early = self._limits.early_bytes
        if credential is None:
            if received >= early and length > early:
                raise self._unauthorized(FaultCode.UNAUTHORIZED, f"no credential within the first {early} bytes")
            if self._anonymous_bytes > self._limits.anonymous_bytes:
                refusal = HttpError(503, "too many calls without a credential", reason="busy", headers={"Retry-After": "1"})
                raise _as_fault(refusal, FaultCode.BUSY)
            return False
        if credential.method == _REGISTER:
            if self._app.check_token(credential.secret):
                return True
            raise self._unauthorized(FaultCode.UNAUTHORIZED, "the token is wrong")
        if self._app.authenticate(credential.secret):
            return True
        if length > early:
            raise self._unauthorized(FaultCode.UNKNOWN_SESSION, "unknown session; register again")
        return False  # a short call is read completely, so that the application can give a better reason

    def _with_session(self, call: MethodCall, bearer: str) -> list[Any]:
        """Check method and credential, and return the parameters with the session in front."""
        if call.method not in METHODS:
            refusal = HttpError(200, f"unknown method {call.method!r}; see system.listMethods", reason="unknown_method", close=False)
            raise _as_fault(refusal, FaultCode.BAD_REQUEST)
        params = call.params
        if call.method == _REGISTER:
            hello = params[0] if params and isinstance(params[0], dict) else {}
            token = hello.get("token") or bearer
            if not isinstance(token, str) or not self._app.check_token(token):
                raise self._unauthorized(FaultCode.UNAUTHORIZED, "the token is wrong", close=False)
            return [{**hello, "token": token}, *params[1:]] if hello else params
        if call.method in _WITHOUT_SESSION:
            return params
        if bearer and (not params or params[0] != bearer):
            return [bearer, *params]
        if not params or not isinstance(params[0], str):
            raise self._unauthorized(FaultCode.UNAUTHORIZED, "the first parameter must be the session", close=False)
        return params

    @staticmethod
    def _unauthorized(code: FaultCode, message: str, *, close: bool = True) -> HttpError:
        return _as_fault(HttpError(200, message, reason="unauthorized", close=close), code)


_CODES = {int(fault): fault.name.lower() for fault in FaultCode if fault.name.lower() in RPC_CODES}


class _LongPoll:
    """Watches the client of a long poll while it waits, and measures how long that is."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self.seconds = 0.0

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        since = time.monotonic()
        try:
            with self._connection.watched():
                yield
        finally:
            self.seconds += time.monotonic() - since


def _code(fault: int) -> str:
    """Return the value of the metrics' label ``code`` for a fault."""
    return _CODES.get(fault, "error")


def _as_fault(refusal: HttpError, code: FaultCode) -> HttpError:
    """Make the body of a refusal an XML-RPC fault."""
    refusal.body = encode_fault(code, str(refusal))
    refusal.content_type = _XML
    return refusal


async def _take(semaphore: FairSemaphore, slots: contextlib.AsyncExitStack, worker: str) -> None:
    try:
        await slots.enter_async_context(semaphore.taken(worker))
    except HttpError as busy:
        raise _as_fault(busy, FaultCode.BUSY) from None


def _introspect(call: MethodCall) -> Any:
    if call.method == "system.listMethods":
        return sorted(METHODS)
    name = call.params[0] if call.params else None
    if call.method not in METHODS or not isinstance(name, str) or name not in METHODS:
        raise RpcFaultError(FaultCode.BAD_REQUEST, "unknown method; see system.listMethods")
    return METHODS[name].text if call.method == "system.methodHelp" else [METHODS[name].signature]
