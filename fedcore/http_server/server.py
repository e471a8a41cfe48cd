"""Listen on an address, accept connections up to a cap, and answer for routes that fail."""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore._util.process.addresses import ALL_INTERFACES, host_port, listen_host
from fedcore._util.process.log import log_failure, log_repeated
from fedcore.http_server.budget import ConnectionBudget
from fedcore.http_server.connection import (
    ClientConnection,
    ServerContext,
    connection_of,
    plain_text_refusal,
)
from fedcore.http_server.errors import HttpError, IncompleteBodyError, StalledError, json_refusal
from fedcore.http_server.limits import HttpLimits

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterable, Mapping

    from aiohttp.typedefs import Handler, Middleware

AUTHENTICATED_HEADER = "Fedcore-Authenticated"
"""Response header that names the client that has authenticated. From it, a hub learns the verdict
of the coordinator behind it."""

_NO_SUCH_ADDRESS = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
_NO_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_WILDCARD_HOSTS = frozenset({"", "0.0.0.0", ALL_INTERFACES})  # noqa: S104 - only compared
_ACCEPT_BATCH = 64
_RETRY_ACCEPT_SECONDS = 0.1
_CLEAN_UP_SECONDS = 1.0
"""How long a route may take to notice that the server has closed its connection."""


class HttpServer:
    """A server on one address. Use it in the event loop's thread.

    Parameters
    ----------
    host : str
        Name or address, IPv4 or IPv6; empty for all interfaces.
    port : int
        0 picks a free port, which `port` then holds.
    routes : iterable of aiohttp.web.RouteDef
        The paths and their handlers.
    limits : HttpLimits, optional
        Sizes, times and numbers of connections.
    tls : ssl.SSLContext, optional
        Certificate to serve with; None for plain text.
    middlewares : iterable of aiohttp middlewares
        They see every request, also those for unknown paths.
    headers : mapping, optional
        Default headers of every response.
    on_refusal : callable, optional
        Called with the reason of each refusal, which is also logged: unauthorized, certificate (the
        TLS handshake failed), too_large, no_length, gzip, stalled, incomplete, busy, or that of a
        route's own `HttpError`.
    on_failure : callable, optional
        Called with each unexpected exception of a route or a connection, which is also logged.

    Attributes
    ----------
    tls : ssl.SSLContext or None
        Each new connection uses it, so it can be replaced while the server runs.
    """

    def __init__(
        self,
        host: str,
        port: int,
        routes: Iterable[web.RouteDef],
        *,
        limits: HttpLimits | None = None,
        tls: ssl.SSLContext | None = None,
        middlewares: Iterable[Middleware] = (),
        headers: Mapping[str, str] | None = None,
        on_refusal: Callable[[str], object] | None = None,
        on_failure: Callable[[BaseException], object] | None = None,
    ) -> None:
        """Build the aiohttp application from the routes. Nothing listens until `start`."""
        self.host = host
        self.port = port
        self.tls = tls
        self._limits = limits or HttpLimits()
        self._max_connections = self._limits.connections
        self._max_unauthenticated = self._limits.unauthenticated_connections
        self._default_headers = dict(headers or {})
        self._on_refusal = on_refusal
        self._on_failure = on_failure
        self._listeners: list[socket.socket] = []
        self._is_accepting = False
        self._connections: dict[ClientConnection, asyncio.Task[None]] = {}
        self._budget: ConnectionBudget[ClientConnection] = ConnectionBudget(self._limits)
        self._request_tasks: set[asyncio.Task[Any]] = set()

        application = web.Application(middlewares=[self._handle_request, *middlewares])
        application.on_response_prepare.append(self._finish_headers)
        # Postpone "100 Continue" until a route reads the body, so that the route can refuse the
        # request before the client sends the body.
        for route in routes:
            with_late_continue = web.route(
                route.method, route.path, route.handler, expect_handler=_postpone_continue
            )
            application.add_routes([with_late_continue])
        self._runner = web.AppRunner(application)

    @property
    def url(self) -> str:
        """Address for clients on this machine."""
        scheme = "http" if self.tls is None else "https"
        host = "127.0.0.1" if self.host in _WILDCARD_HOSTS else self.host
        return f"{scheme}://{host_port(host, self.port)}"

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    async def start(self) -> None:
        """Start listening.

        Raises
        ------
        OSError
            The address cannot be used.
        """
        self._listeners = _listen(self.host, self.port, self._limits.backlog)
        self.port = self._listeners[0].getsockname()[1]
        await self._runner.setup()
        assert self._runner.server is not None
        self._context = ServerContext(
            self._runner.server, self._limits, self._budget, self._report_refusal
        )
        self._start_accepting()

    def revoke(self, is_revoked: Callable[[str], bool]) -> None:
        """Close the connections of the authenticated clients that meet a condition."""
        for connection in self._connections:
            if connection.client is not None and is_revoked(connection.client):
                connection.revoke()

    async def close(self) -> None:
        """Stop listening, close all connections, and wait for the routes to end."""
        self._stop_accepting()
        for listener in self._listeners:
            listener.close()
        self._listeners = []
        for connection in self._connections:
            connection.abort()
        await asyncio.gather(*self._connections.values(), return_exceptions=True)
        while self._request_tasks:
            _, stuck = await asyncio.wait(self._request_tasks, timeout=_CLEAN_UP_SECONDS)
            for task in stuck:
                task.cancel("the server is closing")
        await self._runner.cleanup()

    # -- connections -------------------------------------------------------------------------------

    def _start_accepting(self) -> None:
        if not self._is_accepting:
            for listener in self._listeners:
                asyncio.get_running_loop().add_reader(listener, self._accept, listener)
            self._is_accepting = True

    def _stop_accepting(self) -> None:
        for listener in self._listeners:
            asyncio.get_running_loop().remove_reader(listener)
        self._is_accepting = False

    def _accept(self, listener: socket.socket) -> None:
        """Accept the clients that are waiting, but only a batch, so that other work goes on."""
        for _ in range(_ACCEPT_BATCH):
            if len(self._connections) >= self._max_connections:
                self._wait_for_room()
                return
            try:
                sock, (address, *_) = listener.accept()
            except (BlockingIOError, ConnectionAbortedError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    raise
                self._wait_for_room()
                # The process is out of descriptors. Also retry after a delay, because closing a
                # file frees a descriptor too, and nothing would report that.
                asyncio.get_running_loop().call_later(_RETRY_ACCEPT_SECONDS, self._start_accepting)
                return
            self._add_connection(sock, address)

    def _wait_for_room(self) -> None:
        """Leave new clients in the backlog until there is room, and try to make some."""
        self._stop_accepting()
        self._evict(self._budget.next_to_evict(), f"{self._max_connections} connections")

    def _add_connection(self, sock: socket.socket, address: str) -> None:
        if self._budget.unauthenticated >= self._max_unauthenticated:
            limit = f"{self._max_unauthenticated} connections without a credential"
            self._evict(self._budget.next_unauthenticated_to_evict(), limit)
        sock.setblocking(False)
        connection = ClientConnection(self._context, sock, address)
        self._budget.charge_to_address(connection, address)
        task = asyncio.create_task(connection.serve(self.tls))
        task.add_done_callback(lambda _: self._remove_connection(connection))
        self._connections[connection] = task

    def _remove_connection(self, connection: ClientConnection) -> None:
        task = self._connections.pop(connection)
        self._budget.discard(connection)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._report_failure("connection_failed", error, connection.address)
        self._start_accepting()

    def _evict(self, connection: ClientConnection | None, limit: str) -> None:
        if connection is None:
            return
        log_repeated("connection_evicted", "", address=connection.address, limit=limit)
        self._budget.discard(connection)
        connection.report_refusal("busy")
        connection.abort()

    def _report_refusal(self, reason: str, address: str) -> None:
        log_repeated("request_refused", "", reason=reason, address=address)
        if self._on_refusal is not None:
            self._on_refusal(reason)

    def _report_failure(self, event: str, error: BaseException, address: str) -> None:
        log_failure(event, error, address=address)
        if self._on_failure is not None:
            self._on_failure(error)

    # -- requests ----------------------------------------------------------------------------------

    @web.middleware
    async def _handle_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Run a request's route, and turn any failure into a response."""
        connection = connection_of(request)
        connection.begin_request(request)
        task = asyncio.current_task()
        assert task is not None
        self._request_tasks.add(task)
        task.add_done_callback(self._request_tasks.discard)
        try:
            _check_framing(request)
            return await handler(request)
        except web.HTTPException as error:
            # An exception that a route has raised, such as a redirect, is that route's response.
            # Only the router's own exception (no such path or method) becomes a refusal.
            if error is not request.match_info.http_exception:
                raise
            refusal = _routing_refusal(request, error)
        except ConnectionError as error:
            connection.report_refusal("incomplete")
            connection.abort()
            refusal = HttpError(400, str(error))
        except Exception as error:  # noqa: BLE001 - a bug in a route must not end the server
            refusal = self._refusal_for(error, connection.address)
        if refusal.reason:
            connection.report_refusal(refusal.reason)
        if request.writer.output_size:
            # A response has begun, and the client would mistake an error message for the rest of
            # it.
            connection.abort()
        return refusal.to_response()

    def _refusal_for(self, error: Exception, address: str) -> HttpError:
        """Return the response to a route's exception, and log one that is a bug."""
        match error:
            case HttpError():
                # Its traceback would keep what the route has read until the garbage collector runs.
                return error.with_traceback(None)
            case StalledError():
                message = f"the request is too slow: {error}"
                return HttpError(408, message, body=json_refusal("stalled", message))
            case IncompleteBodyError():
                return HttpError(400, str(error))
            case _:
                self._report_failure("request_failed", error, address)
                return HttpError(500, "internal error; see the server's log")

    async def _finish_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        del response.headers["Server"]  # it names the versions of Python and aiohttp
        for name, value in self._default_headers.items():
            response.headers.setdefault(name, value)
        client = connection_of(request).client
        if client is not None:
            response.headers[AUTHENTICATED_HEADER] = client
        # An unauthenticated client gets one request per connection. Nothing can follow an unread
        # body.
        has_unread_body = not request.content.is_eof()
        if has_unread_body or client is None:
            response.force_close()
            response.headers["Connection"] = "close"


async def _postpone_continue(_request: web.Request) -> None:
    """Leave ``100 Continue`` to `RequestBody`.

    aiohttp would ask for a body before the route has decided whether it wants one.
    """


def _check_framing(request: web.Request) -> None:
    """Raise `HttpError` for a request that no route accepts."""
    if connection_of(request).lacks_tls:
        raise plain_text_refusal()
    if "Transfer-Encoding" in request.headers:
        raise HttpError(
            411, "Transfer-Encoding is not supported; send Content-Length", reason="no_length"
        )
    if request.headers.get("Expect", "100-continue").lower() != "100-continue":
        raise HttpError(417, "Expect: only 100-continue is supported")
    if request.method in {"GET", "HEAD"} and request.content_length:
        raise HttpError(400, f"a {request.method} must not have a body")


def _routing_refusal(request: web.Request, error: web.HTTPException) -> HttpError:
    if isinstance(error, web.HTTPMethodNotAllowed):
        return HttpError(
            405,
            f"{request.method[:20]} is not allowed here",
            headers={"Allow": error.headers["Allow"]},
        )
    message = f"unknown path {request.raw_path[:80]}"
    return HttpError(404, message, body=json_refusal("not_found", message))


def _listen(host: str, port: int, backlog: int) -> list[socket.socket]:
    """Return a non-blocking listener for each address of ``host``.

    An empty host and ``::`` mean all interfaces, with IPv4 and IPv6.
    """
    host = listen_host(host or ALL_INTERFACES)
    if host == ALL_INTERFACES:
        listener = socket.create_server(
            (host, port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True
        )
        return [_non_blocking(listener)]

    listeners: list[socket.socket] = []
    unavailable: OSError | None = None
    for family, address in _resolve(host, port):
        try:
            listener = socket.create_server((address, port), family=family, backlog=backlog)
        except OSError as error:
            # A name such as localhost may have an address that this machine lacks.
            if error.errno in _NO_SUCH_ADDRESS:
                unavailable = error
                continue
            for listener in listeners:
                listener.close()
            raise
        listeners.append(_non_blocking(listener))
        # If the system has picked the port, the other addresses get the same one.
        _, port, *_ = listener.getsockname()
    if not listeners:
        assert unavailable is not None
        raise unavailable
    return listeners


def _resolve(host: str, port: int) -> list[tuple[socket.AddressFamily, str]]:
    """Return the family and the address of each distinct address of a host."""
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    addresses = [(family, str(address)) for family, _, _, _, (address, *_) in infos]
    return list(dict.fromkeys(addresses))


def _non_blocking(listener: socket.socket) -> socket.socket:
    listener.setblocking(False)
    return listener
