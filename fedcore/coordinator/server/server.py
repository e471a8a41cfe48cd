"""The coordinator's HTTP server: it listens, runs a coroutine for each connection, and routes requests.

One event loop handles all connections, so a thousand long polls are a thousand suspended coroutines. A small thread pool transfers large
bodies. docs/development/decisions.md has the measurements. The server knows nothing about rounds; that is the application's job.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from fedcore._util.process.addresses import ALL_INTERFACES, host_port, listen_host
from fedcore._util.process.log import log_failure
from fedcore.coordinator.errors import (
    HttpError,
    IncompleteBodyError,
    NotTlsError,
    SlowReaderError,
    StalledError,
    json_refusal,
)
from fedcore.coordinator.server.application import PageRequest
from fedcore.coordinator.server.connection import ClientConnection
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.server.request import HeadReader, response_head
from fedcore.coordinator.server.transfers import TransferEndpoint
from fedcore.coordinator.server.xmlrpc import RpcEndpoint
from fedcore.protocol.messages import HUB_PATH, RPC_PATH, STEP_SUFFIX, uploads_path, weights_path

if TYPE_CHECKING:
    from fedcore.coordinator.server.application import Application, Routes
    from fedcore.coordinator.server.request import RequestHead


_NO_SUCH_ADDRESS = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


def _listen(host: str, port: int, backlog: int) -> list[socket.socket]:
    """Return a non-blocking listener for each address of ``host``. An empty host and ``::`` mean all interfaces, with IPv4 and IPv6."""
    host = listen_host(host or ALL_INTERFACES)
    if host == ALL_INTERFACES:
        return [_non_blocking(socket.create_server((host, port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True))]
    listeners: list[socket.socket] = []
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    missing: OSError | None = None
    for family, address in dict.fromkeys((info[0], str(info[4][0])) for info in infos):
        try:
            listeners.append(_non_blocking(socket.create_server((address, port), family=family, backlog=backlog)))
        except OSError as error:
            if error.errno not in _NO_SUCH_ADDRESS:
                for listener in listeners:
                    listener.close()
                raise
            missing = error
        else:
            port = listeners[0].getsockname()[1]
    if not listeners:
        assert missing is not None
        raise missing
    return listeners


def _non_blocking(listener: socket.socket) -> socket.socket:
    listener.setblocking(False)
    return listener


_RPC_PATHS = frozenset({RPC_PATH, HUB_PATH + RPC_PATH})
_UPLOADS = re.compile(re.escape(uploads_path(0))[:-1] + "([0-9]{1,9})(?:/([0-9a-f]{32}))?")
_WEIGHTS = re.compile(re.escape(weights_path(0))[:-1] + f"([0-9]{{1,9}})({STEP_SUFFIX})?")
_ACCEPT_BATCH = 64
_NO_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_RETRY_ACCEPT_SECONDS = 0.1


class HttpServer:
    """A server on one address. Use it in the event loop's thread.

    Parameters
    ----------
    host : str
        Name or address, IPv4 or IPv6; empty for all interfaces.
    port : int
        0 picks a free port, which `port` then holds.
    app : Application, optional
        Handles ``/RPC2``, uploads and downloads; None for a server with only ``routes``.
    limits : Limits, optional
        Sizes, times and concurrent transfers.
    routes : mapping, optional
        Other paths, for GET.
    tls : ssl.SSLContext, optional
        Certificate to serve with; None for plain text.

    Attributes
    ----------
    tls : ssl.SSLContext or None
        Each new connection uses it, so it can be replaced while the server runs.
    """

    def __init__(
        self,
        host: str,
        port: int,
        app: Application | None = None,
        limits: Limits | None = None,
        routes: Routes | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.host = host
        self.port = port
        self.tls = tls
        self._app = app
        self._limits = limits or Limits()
        self._routes = dict(routes or {})
        self._max_connections = self._limits.connections
        self._listeners: list[socket.socket] = []
        self._tasks: dict[asyncio.Task[None], ClientConnection] = {}
        self._busy: set[ClientConnection] = set()
        self._idle: dict[ClientConnection, asyncio.Task[None]] = {}
        self._closing = False
        self._paused = False
        if app is not None:
            self._pool = ThreadPoolExecutor(self._limits.upload_slots + self._limits.download_slots, thread_name_prefix="body")
            self._rpc = RpcEndpoint(app, self._limits)
            self._transfers = TransferEndpoint(app, self._limits, self._pool)

    @property
    def url(self) -> str:
        """Address for clients on this machine."""
        host = "127.0.0.1" if self.host in {"", "0.0.0.0", ALL_INTERFACES} else self.host  # noqa: S104 - only compared
        return f"{'http' if self.tls is None else 'https'}://{host_port(host, self.port)}"

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._tasks)

    async def start(self) -> None:
        """Start listening.

        Raises
        ------
        OSError
            The address cannot be used.
        """
        self._listeners = _listen(self.host, self.port, self._limits.backlog)
        self.port = self._listeners[0].getsockname()[1]
        self._accepting(on=True)

    async def close(self, drain_seconds: float = 0.0) -> None:
        """Stop listening, wait up to ``drain_seconds`` for current requests, then close all connections."""
        self._closing = True
        self._accepting(on=False)
        for listener in self._listeners:
            listener.close()
        self._listeners = []
        for connection in set(self._tasks.values()) - self._busy:
            connection.abort()
        if self._tasks and drain_seconds > 0:
            await asyncio.wait(self._tasks, timeout=drain_seconds)
        for connection in self._tasks.values():
            connection.abort()
        while self._tasks:
            _, stuck = await asyncio.wait(self._tasks, timeout=1.0)
            for task in stuck:
                task.cancel("the server is closing")
        if self._app is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._pool.shutdown)

    def _accepting(self, *, on: bool) -> None:
        self._paused = not on
        loop = asyncio.get_running_loop()
        for listener in self._listeners:
            if on:
                loop.add_reader(listener, self._accept, listener)
            else:
                loop.remove_reader(listener)

    def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(_ACCEPT_BATCH):
            if len(self._tasks) >= self._max_connections and not self._evict():
                # Others wait in the backlog until a connection ends.
                self._accepting(on=False)
                return
            try:
                sock, address = listener.accept()
            except (BlockingIOError, ConnectionAbortedError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    raise
                self._evict()
                self._accepting(on=False)
                loop.call_later(_RETRY_ACCEPT_SECONDS, self._resume)
                return
            sock.setblocking(False)
            with contextlib.suppress(OSError):  # macOS refuses options if the peer has already reset the connection
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = ClientConnection(sock, f"{address[0]}:{address[1]}", loop)
            task = loop.create_task(self._converse(connection))
            self._tasks[task] = connection
            self._idle[connection] = task
            task.add_done_callback(self._ended)
            if len(self._idle) > self._limits.max_idle_unauthenticated:
                self._evict()

    def _evict(self) -> bool:
        """Close the unauthenticated connection that has been idle the longest."""
        victim = next(iter(self._idle), None)
        if victim is None:
            return False
        self._idle.pop(victim).cancel("closed to make room")
        return True

    def _resume(self) -> None:
        if self._paused and not self._closing:
            self._accepting(on=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        connection = self._tasks.pop(task)
        self._idle.pop(connection, None)
        self._busy.discard(connection)
        connection.close()
        if not task.cancelled() and (error := task.exception()) is not None:
            log_failure("connection_failed", error, peer=connection.peer)
        self._resume()

    async def _converse(self, connection: ClientConnection) -> None:
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._limits.head_seconds
        with contextlib.suppress(StalledError, IncompleteBodyError):
            if self.tls is not None and not await self._handshake(connection, self.tls, deadline):
                return
            while not self._closing and await self._request(connection, deadline):
                deadline = clock() + (self._limits.idle_seconds if connection.known else self._limits.head_seconds)

    async def _handshake(self, connection: ClientConnection, tls: ssl.SSLContext, deadline: float) -> bool:
        """Do the TLS handshake; return whether requests may follow."""
        try:
            return await connection.secure(tls, deadline)
        except NotTlsError:
            refusal = HttpError(400, "this port requires TLS; use https://", reason="certificate")
            await self._refuse(connection, None, refusal)
        except ssl.SSLError:
            self._count("certificate")
        except StalledError:
            self._count("stalled")
        except IncompleteBodyError:
            self._count("incomplete")
        return False

    async def _request(self, connection: ClientConnection, deadline: float) -> bool:
        """Handle one request, which must begin before ``deadline``. Return whether another may follow."""
        head: RequestHead | None = None
        try:
            head = await self._head(connection, deadline)
            if head is None:
                return False
            self._busy.add(connection)
            await self._route(connection, head)
        except HttpError as refusal:
            await self._refuse(connection, head, refusal)
            return not refusal.close and head is not None and head.keep_alive
        except SlowReaderError:
            self._count("stalled")
            raise
        except StalledError as stalled:
            await self._refuse(connection, head, HttpError(408, f"the request is too slow: {stalled}", reason="stalled"))
            return False
        except IncompleteBodyError:
            self._count("incomplete")
            raise
        except Exception as error:  # noqa: BLE001 - a bug in the application must not end the server
            log_failure("request_failed", error, peer=connection.peer)
            await self._refuse(connection, head, HttpError(500, "internal error; see the coordinator's log"))
            return False
        finally:
            self._busy.discard(connection)
        return head.keep_alive

    async def _head(self, connection: ClientConnection, deadline: float) -> RequestHead | None:
        """Wait for the next request. Return None if the client disconnects or is idle for too long."""
        loop = asyncio.get_running_loop()
        self._mark_idle(connection)
        reader: HeadReader | None = None
        try:
            while data := await connection.read(self._limits.head_bytes, deadline):
                if reader is None:
                    reader = HeadReader(self._limits.head_bytes)
                    deadline = min(deadline, loop.time() + self._limits.head_seconds)
                if (head := reader.feed(data)) is not None:
                    connection.put_back(reader.rest)
                    return head
        except StalledError:
            if reader is not None:
                raise
        finally:
            self._idle.pop(connection, None)
        return None

    def _mark_idle(self, connection: ClientConnection) -> None:
        """Allow a connection without a credential to be closed to make room, while it waits for the client."""
        if not connection.known and (task := asyncio.current_task()) is not None:
            self._idle.setdefault(connection, task)

    async def _route(self, connection: ClientConnection, head: RequestHead) -> None:
        path, method = head.path, head.method
        if self._app is not None:
            if path in _RPC_PATHS or (path == "/" and method == "POST"):  # some XML-RPC clients have no other path
                _require(head, "POST")
                self._mark_idle(connection)
                return await self._rpc.serve(connection, head, lambda: self._idle.pop(connection, None))
            if found := _UPLOADS.fullmatch(path):
                _require(head, *(("HEAD", "PATCH") if found[2] else ("PUT",)))
                serve = self._transfers.offset if method == "HEAD" else self._transfers.upload
                return await serve(connection, head, int(found[1]), found[2] or "")
            if found := _WEIGHTS.fullmatch(path):
                _require(head, "GET", "HEAD")
                return await self._transfers.get(connection, head, int(found[1]))
        unread = bool(head.length)
        route = self._routes.get(path)
        if route is None:
            raise HttpError(404, f"unknown path {path[:80]}", close=unread, body=json_refusal("not_found", f"unknown path {path[:80]}"))
        _require(head, "GET", "HEAD")
        if unread:
            raise HttpError(400, "a GET must not have a body")
        page = await route(PageRequest(head.headers, head.query, connection.peer.rpartition(":")[0]))
        pace = self._limits.pace
        if page.stream is not None and method == "GET":
            await connection.send(response_head(page.status, {"Content-Type": page.content_type, **page.headers}, keep_alive=False), pace)
            async with contextlib.aclosing(page.stream) as pieces:
                with connection.watched():
                    async for piece in pieces:
                        await connection.send(piece, pace)
            return connection.abort()
        body = page.body if method == "GET" else b""
        await connection.answer(page.status, page.content_type, body, keep_alive=head.keep_alive, pace=pace, headers=page.headers)
        if page.answered is not None and method == "GET":
            page.answered()
        return None

    async def _refuse(self, connection: ClientConnection, head: RequestHead | None, refusal: HttpError) -> None:
        self._count(refusal.reason)
        body = b"" if head is not None and head.method == "HEAD" else refusal.body
        keep_alive = not refusal.close and head is not None and head.keep_alive
        pace = self._limits.pace
        await connection.answer(refusal.status, refusal.content_type, body, keep_alive=keep_alive, pace=pace, headers=refusal.headers)
        if refusal.close:
            self._mark_idle(connection)
            await connection.linger(self._limits)

    def _count(self, reason: str) -> None:
        if reason and self._app is not None:
            self._app.refused(reason)


def _require(head: RequestHead, *methods: str) -> None:
    if head.method not in methods:
        raise HttpError(405, f"{head.method[:20]} is not allowed here", close=bool(head.length), headers={"Allow": ", ".join(methods)})
