"""The connection to one client: aiohttp's protocol, with limits on time and memory.

aiohttp waits for a client as long as it likes, and reads ahead whatever it sends. This class adds
three rules:

1. While the server waits for a request, or for the client to read a response, a deadline is
   running.
2. The server reads at most ``head_bytes`` more than a route has asked for. An upload that waits for
   its turn takes no memory.
3. A client that has not authenticated gets one request per connection.
"""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import socket
import ssl
import sys
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

from aiohttp import web
from aiohttp.http_exceptions import LineTooLong

from fedcore._util.congestion import check_link, prefer_bbr
from fedcore._util.process.log import log_repeated
from fedcore.http_server.errors import HttpError
from fedcore.http_server.limits import TimeBudget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.http_server.budget import ConnectionBudget
    from fedcore.http_server.limits import HttpLimits

_TLS_HANDSHAKE = b"\x16"
"""First byte of every TLS connection. No HTTP request starts with it."""
_TIMED_OUT = (
    b"HTTP/1.1 408 Request Timeout\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n"
)
_HEAD_TOO_LONG = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n"
)
_RECEIVE_BYTES = 256 * 1024
_UNSENT_BYTES = 256 * 1024
"""How much the kernel queues for a client. With its default of megabytes, a slow reader would seem
to stand still for a minute."""
_TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25
"""The socket option for that. conda's Python is built with old headers, and lacks its name."""

# asyncio gives each TLS connection a buffer of this size. Its default of 256 KB would take 500 MB
# for a thousand workers.
asyncio.sslproto.SSLProtocol.max_size = 64 * 1024


@dataclass(frozen=True, slots=True)
class ServerContext:
    """What all connections of a server share."""

    http: web.Server
    limits: HttpLimits
    budget: ConnectionBudget[ClientConnection]
    report_refusal: Callable[[str, str], None]
    """Takes the reason and the client's address."""
    receive_buffer: memoryview = field(
        default_factory=lambda: memoryview(bytearray(_RECEIVE_BYTES))
    )


class _Deadline:
    """The timer of a connection. Only one deadline runs at a time: a new one replaces the last."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None

    def start(self, seconds: float, on_expiry: Callable[[], None]) -> None:
        self.stop()
        self._timer = self._loop.call_later(seconds, on_expiry)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def seconds_left(self) -> float | None:
        """None if the timer is stopped."""
        return None if self._timer is None else self._timer.when() - self._loop.time()


@dataclass(slots=True)
class _Exchange:
    """A request that a route is handling, and the time that its client has to read the response."""

    request: web.BaseRequest
    send_budget: TimeBudget
    credited_bytes: int = 0
    """The bytes of the response that have earned time so far."""

    def credit_written_bytes(self) -> None:
        written_bytes = self.request.writer.output_size
        self.send_budget.earn(written_bytes - self.credited_bytes)
        self.credited_bytes = written_bytes


def connection_of(request: web.BaseRequest) -> ClientConnection:
    """Return the connection on which a request has arrived."""
    assert isinstance(request.protocol, ClientConnection)
    return request.protocol


class ClientConnection(web.RequestHandler, asyncio.BufferedProtocol):
    """One client, from the moment at which its socket is accepted.

    The connection goes through these stages for each request, until it closes:

    =========  ===================  ==========================================================
    stage      recognized by        deadline
    =========  ===================  ==========================================================
    waiting    neither of the two   ``head_seconds``; ``idle_seconds`` once authenticated
    arriving   ``_is_arriving``     ``head_seconds``, for the TLS handshake and the headers
    handling   ``_exchange``        only while the client is behind in reading the response
    =========  ===================  ==========================================================

    Attributes
    ----------
    address : str
        IP address of the client.
    client : str or None
        Who has last sent a valid credential, if anyone.
    lacks_tls : bool
        Whether the client speaks plain text to a TLS port.
    """

    def __init__(self, context: ServerContext, sock: socket.socket, address: str) -> None:
        """Set up aiohttp's protocol for an accepted socket. Nothing is read until `serve`."""
        limits = context.limits
        super().__init__(
            context.http,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # it would hold the console's secret
            auto_decompress=False,
            max_line_size=limits.head_bytes,
            max_field_size=limits.head_bytes,
            lingering_time=limits.linger_seconds,
        )
        self.address = address
        self.limits = limits
        self.client: str | None = None
        self.lacks_tls = False
        self._context = context

        # The socket, and how it has ended.
        self._socket = sock
        self._stream: asyncio.Transport | None = None
        """Like ``transport``, which aiohttp forgets as soon as it begins to close it."""
        self._lost = asyncio.Event()
        self._was_shut_down = False

        # The stage.
        self._is_arriving = False
        self._exchange: _Exchange | None = None
        self._deadline = _Deadline(self._loop)

        # Reading.
        self._readable_bytes = limits.head_bytes
        """How much more may be read from the client."""
        self._unread_at_close = b""

        # The tasks to cancel if the client disconnects.
        self._aiohttp_task: asyncio.Task[None] | None = None
        """The task in which aiohttp reads the requests of this connection."""
        self._watched_task: asyncio.Task[Any] | None = None
        """The task of a route, while it is in the context `watched`."""

    # -- for routes --------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        """Whether the connection has closed."""
        return self._lost.is_set()

    @property
    def is_authenticated(self) -> bool:
        """Whether the client has sent a valid credential."""
        return self.client is not None

    def authenticate(self, client: str) -> None:
        """Record that a client has sent a valid credential, and charge the connection to it.

        It may now keep the connection. A site, with all its workers, goes by its public key.
        """
        self.client = client
        self._context.budget.charge_to_client(self, client)

    def revoke(self) -> None:
        """Undo `authenticate`, and close the connection.

        A request in progress still gets its response, from which the client can learn why.
        """
        self.client = None
        if self._exchange is None:
            self.abort()
        elif not self.is_lost:
            self._context.budget.charge_to_address(self, self.address)

    def reserve_memory(self, size_bytes: int) -> None:
        """Record that a route keeps this much of the body in memory, until its request ends.

        Raises like `ConnectionBudget.reserve`.
        """
        self._context.budget.reserve(self, size_bytes)

    def report_refusal(self, reason: str) -> None:
        """Log and count a refusal, unless it only follows from the server's own `shut_down`."""
        if not self._was_shut_down:
            self._context.report_refusal(reason, self.address)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Cancel the current task if the client disconnects.

        Outside this context, a route is not interrupted.
        """
        self._watched_task = asyncio.current_task()
        if self.is_lost:
            self._cancel_watched_task()
        try:
            yield
        finally:
            self._watched_task = None

    def allow_reading(self, size_bytes: int) -> None:
        """Read this many more bytes from the client."""
        was_paused = self._readable_bytes <= 0
        self._readable_bytes += size_bytes
        if was_paused and self.transport is not None:
            self.transport.resume_reading()

    def take_unread_at_close(self) -> bytes:
        """Return, once, the bytes of a body that were still unread when the connection closed."""
        salvaged = self._unread_at_close
        self._unread_at_close = b""
        return salvaged

    def check_link(self, sent_bytes: int) -> None:
        """After a large response, say once what to do if lost packets have slowed it down."""
        check_link(self._socket, sent_bytes)

    def shut_down(self) -> None:
        """Stop the traffic in both directions.

        A route can still read the bytes that have arrived.
        """
        self._was_shut_down = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    # -- for the server ----------------------------------------------------------------------------

    async def serve(self, tls: ssl.SSLContext | None) -> None:
        """Do the TLS handshake, if any, and let aiohttp handle requests until the end."""
        self._deadline.start(self.limits.head_seconds, self._head_timed_out)
        try:
            if tls is not None:
                # Set up TLS only after the first byte. A silent connection then costs little, and
                # plain text gets a useful answer.
                first_byte = await self._peek()
                if not first_byte:
                    return
                self._is_arriving = True
                if first_byte != _TLS_HANDSHAKE:
                    self.lacks_tls = True
                    tls = None  # go on in plain text, to send the refusal
            await self._loop.connect_accepted_socket(lambda: self, self._socket, ssl=tls)
            await self._lost.wait()
        except ssl.SSLError:
            self.report_refusal("certificate")
        except OSError:
            self.report_refusal("incomplete")
        finally:
            self._deadline.stop()
            self._socket.close()

    def abort(self) -> None:
        """Close the connection at once."""
        stream = self._stream
        if stream is not None and not stream.is_closing():
            stream.close()  # over TLS, this sends close_notify
        self.shut_down()
        if stream is not None:
            stream.abort()

    def begin_request(self, request: web.BaseRequest) -> None:
        """Record that the current task handles a request, and will send its response."""
        self._deadline.stop()
        self._exchange = _Exchange(request, TimeBudget(self.limits.pace))
        self._aiohttp_task = request.task
        if self.is_lost:
            self._salvage(request)
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: self._end_request(request))

    def _end_request(self, request: web.BaseRequest) -> None:
        """Go back to waiting, after the response to a request has been sent."""
        # Do nothing if this request is no longer the current one: a pipelined request may have
        # begun already.
        if self._exchange is None or self._exchange.request is not request:
            return
        self._exchange = None
        self._is_arriving = False
        self.reserve_memory(0)
        if self.is_lost:
            self._stop_discarding_body()
            return
        if request.content.is_eof():
            readable_bytes = self.limits.head_bytes
        else:
            # aiohttp now discards the rest of the body. Closing at once would reset the connection,
            # and lose the response.
            readable_bytes = self.limits.linger_bytes
        # `allow_reading` adds to the allowance, so this sets the allowance to `readable_bytes`.
        self.allow_reading(readable_bytes - self._readable_bytes)
        if self.is_authenticated:
            self._deadline.start(self.limits.idle_seconds, self.abort)
        else:
            self._deadline.start(self.limits.head_seconds, self.abort)

    # -- for asyncio and aiohttp -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Make every wait for the client visible to `pause_writing`."""
        self._stream = cast("asyncio.Transport", transport)
        self._is_arriving = False  # the TLS handshake, if any, is over
        self._stream.set_write_buffer_limits(high=1, low=0)
        # macOS refuses options if the peer has already reset the connection
        with suppress(OSError):
            self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        prefer_bbr(self._socket)
        super().connection_made(transport)

    def get_buffer(self, _size_hint: int) -> memoryview:
        """Return the memory for the next bytes from the client."""
        size_bytes = max(self._readable_bytes, 1)  # asyncio does not accept an empty buffer
        return self._context.receive_buffer[:size_bytes]

    def buffer_updated(self, size_bytes: int) -> None:
        """Pass the received bytes to aiohttp."""
        if self._exchange is None and not self._is_arriving:
            self._head_begins()
        self._readable_bytes -= size_bytes
        self.data_received(bytes(self._context.receive_buffer[:size_bytes]))
        if self._readable_bytes <= 0 and self.transport is not None:
            self.transport.pause_reading()
            # If aiohttp still waits for a request, its headers have taken all that may be read.
            if self._waiter is not None and not self._waiter.done():
                self._refuse_long_head()

    def pause_writing(self) -> None:
        """Start the deadline for a client that has fallen behind in reading its response."""
        super().pause_writing()
        if self._exchange is not None:
            self._exchange.credit_written_bytes()
            self._deadline.start(self._exchange.send_budget.seconds, self._reader_timed_out)

    def resume_writing(self) -> None:
        """Stop that deadline, and keep the time that is left of it."""
        super().resume_writing()
        seconds_left = self._deadline.seconds_left
        if self._exchange is not None and seconds_left is not None:
            self._exchange.send_budget.seconds = seconds_left
            self._deadline.stop()

    def connection_lost(self, error: BaseException | None) -> None:
        """Interrupt a route that waits, and keep what it has not read yet."""
        self._stream = None
        if self._exchange is None:
            self._stop_discarding_body()
        else:
            self._salvage(self._exchange.request)
        super().connection_lost(error)
        self._cancel_watched_task()
        self._lost.set()

    def handle_error(
        self,
        request: web.BaseRequest,  # noqa: ARG002 - aiohttp's signature
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer a request that aiohttp cannot parse, without logging a traceback as it would."""
        if self.lacks_tls:
            refusal = plain_text_refusal()
            self.report_refusal(refusal.reason)
        else:
            log_repeated("request_refused", "", reason="malformed", address=self.address)
            if isinstance(exc, LineTooLong):
                refusal = self._head_too_long()
            else:
                refusal = HttpError(status, message or "this is not HTTP")
        response = refusal.to_response()
        response.force_close()
        response.headers["Connection"] = "close"
        return response

    def _head_too_long(self) -> HttpError:
        return HttpError(431, f"the request headers exceed {self.limits.head_bytes} bytes")

    def _refuse_long_head(self) -> None:
        """Answer in place of aiohttp, which has not seen a request, and close the connection."""
        assert self.transport is not None
        log_repeated("request_refused", "", reason="malformed", address=self.address)
        body = self._head_too_long().body
        self.transport.write(_HEAD_TOO_LONG % len(body) + body)
        self.abort()

    # -- deadlines ---------------------------------------------------------------------------------

    def _head_begins(self) -> None:
        self._is_arriving = True
        if self.is_authenticated:  # the long idle timeout has been running so far
            self._deadline.start(self.limits.head_seconds, self._head_timed_out)

    def _head_timed_out(self) -> None:
        # A client that has sent nothing, such as a health probe, is closed without a word.
        if self._is_arriving:
            self.report_refusal("stalled")
            if self.transport is not None:
                message = f"the request headers took more than {self.limits.head_seconds:g} s"
                body = HttpError(408, message).body
                self.transport.write(_TIMED_OUT % len(body) + body)
        self.abort()

    def _reader_timed_out(self) -> None:
        self.report_refusal("stalled")
        self.abort()

    # -- the beginning and the end -----------------------------------------------------------------

    async def _peek(self) -> bytes:
        """Return the client's first byte without consuming it; empty if it disconnects first."""
        readable = asyncio.Event()
        self._loop.add_reader(self._socket, readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(self._socket)
        try:
            return self._socket.recv(1, socket.MSG_PEEK)
        except OSError:
            return b""

    def _salvage(self, request: web.BaseRequest) -> None:
        """Take the unread part of a body from aiohttp, which would drop it.

        A resumable upload continues after these bytes.
        """
        with suppress(RuntimeError):  # the route is waiting for data, so there is none
            while chunk := request.content.read_nowait():
                self._unread_at_close += chunk

    def _stop_discarding_body(self) -> None:
        """End aiohttp's task, which would go on waiting for the rest of a refused body."""
        if self._aiohttp_task is not None:
            self._aiohttp_task.cancel()

    def _cancel_watched_task(self) -> None:
        if self._watched_task is not None:
            self._watched_task.cancel("the client has disconnected")


def plain_text_refusal() -> HttpError:
    """Return the refusal for a client that does not use TLS on a TLS port."""
    return HttpError(400, "this port requires TLS; use https://", reason="certificate")
