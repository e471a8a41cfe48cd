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
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

from aiohttp import web
from aiohttp.http_exceptions import LineTooLong

from fedcore._util.process.log import log_repeated
from fedcore.http_server.errors import HttpError
from fedcore.http_server.limits import TimeBudget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.http_server.limits import HttpLimits
    from fedcore.http_server.strangers import Strangers

_TLS_HANDSHAKE = b"\x16"
"""First byte of every TLS connection. No HTTP request starts with it."""
_TIMED_OUT = b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
_HEAD_TOO_LONG = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nContent-Length: 0\r\nConnection: close\r\n"
    b"\r\n"
)
_RECEIVE_BYTES = 256 * 1024
_UNSENT_BYTES = 256 * 1024
"""How much the kernel queues for a client. With its default of megabytes, a slow reader would seem
to stand still for a minute."""

# asyncio gives each TLS connection a buffer of this size. Its default of 256 KB would take 500 MB
# for a thousand workers.
asyncio.sslproto.SSLProtocol.max_size = 64 * 1024


@dataclass(frozen=True, slots=True)
class ServerContext:
    """What all connections of a server share."""

    http: web.Server
    limits: HttpLimits
    strangers: Strangers
    report_refusal: Callable[[str, str], None]
    """Takes the reason and the client's address."""
    receive_buffer: memoryview = field(
        default_factory=lambda: memoryview(bytearray(_RECEIVE_BYTES))
    )


def connection_of(request: web.BaseRequest) -> ClientConnection:
    """Return the connection on which a request has arrived."""
    assert isinstance(request.protocol, ClientConnection)
    return request.protocol


class ClientConnection(web.RequestHandler, asyncio.BufferedProtocol):
    """One client, from the moment at which its socket is accepted.

    Attributes
    ----------
    address : str
        IP address of the client.
    is_authenticated : bool
        Whether the client has sent a valid credential.
    lacks_tls : bool
        Whether the client speaks plain text to a TLS port.
    is_lost : bool
        Whether the connection has closed.
    """

    def __init__(self, context: ServerContext, sock: socket.socket, address: str) -> None:
        limits = context.limits
        super().__init__(
            context.http,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # it would hold the console's secret
            auto_decompress=False,
            max_field_size=limits.head_bytes - 1024,
            lingering_time=limits.linger_seconds,
        )
        self.address = address
        self.limits = limits
        self.is_authenticated = False
        self.lacks_tls = False
        self.is_lost = False
        self._context = context
        self._socket = sock
        self._stream: asyncio.Transport | None = None
        """Like ``transport``, which aiohttp forgets as soon as it begins to close it."""
        self._closed = asyncio.Event()
        self._was_shut_down = False
        self._deadline: asyncio.TimerHandle | None = None
        self._readable_bytes = limits.head_bytes
        """How much more may be read from the client."""
        self._salvaged = b""
        self._has_partial_request = False
        self._request: web.BaseRequest | None = None
        """The request that is being handled."""
        self._aiohttp_task: asyncio.Task[None] | None = None
        self._watched_task: asyncio.Task[Any] | None = None
        self._send_budget = TimeBudget(limits.pace)
        self._credited_bytes = 0
        """The bytes of the current response that `_send_budget` knows of."""

    # -- for routes --------------------------------------------------------------------------------

    def authenticate(self) -> None:
        """Record that the client has sent a valid credential.

        It may now keep the connection, which is never closed to make room.
        """
        self.is_authenticated = True
        self._context.strangers.discard(self)

    def reserve_memory(self, size_bytes: int) -> None:
        """Record that a route keeps this much of the body in memory.

        Raises like `Strangers.reserve`.
        """
        self._context.strangers.reserve(self, size_bytes)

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

    def take_salvaged(self) -> bytes:
        """Return, once, the part of a body that had arrived but had not been read when the
        connection closed.
        """
        salvaged = self._salvaged
        self._salvaged = b""
        return salvaged

    def shut_down(self) -> None:
        """Stop the traffic in both directions.

        A route can still read the bytes that have arrived.
        """
        self._was_shut_down = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    # -- for the server ----------------------------------------------------------------------------

    async def serve(self, tls: ssl.SSLContext | None) -> None:
        """Do the TLS handshake, if any, and let aiohttp handle requests until the connection
        closes.
        """
        self._set_deadline(self.limits.head_seconds, self._head_timed_out)
        try:
            if tls is not None:
                # Set up TLS only after the first byte. A silent connection then costs little, and
                # plain text gets a useful answer.
                first_byte = await self._peek()
                if not first_byte:
                    return
                self._has_partial_request = True
                if first_byte != _TLS_HANDSHAKE:
                    self.lacks_tls = True
                    tls = None
            await self._loop.connect_accepted_socket(lambda: self, self._socket, ssl=tls)
            await self._closed.wait()
        except ssl.SSLError:
            self.report_refusal("certificate")
        except OSError:
            self.report_refusal("incomplete")
        finally:
            self._clear_deadline()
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
        self._clear_deadline()
        self._request = request
        self._aiohttp_task = request.task
        self._send_budget = TimeBudget(self.limits.pace)
        self._credited_bytes = 0
        if self.is_lost:
            self._salvage(request)
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: self._end_request(request))

    def _end_request(self, request: web.BaseRequest) -> None:
        if self._request is not request:  # a pipelined request has begun already
            return
        self._request = None
        self._has_partial_request = False
        if self.is_lost:
            self._stop_lingering()
            return
        if request.content.is_eof():
            readable_bytes = self.limits.head_bytes
        else:
            # aiohttp now discards the rest of the body. Closing at once would reset the connection,
            # and lose the response.
            readable_bytes = self.limits.linger_bytes
        self.allow_reading(readable_bytes - self._readable_bytes)
        timeout_seconds = (
            self.limits.idle_seconds if self.is_authenticated else self.limits.head_seconds
        )
        self._set_deadline(timeout_seconds, self.abort)

    # -- for asyncio and aiohttp -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Make every wait for the client visible to `pause_writing`."""
        self._stream = cast("asyncio.Transport", transport)
        self._has_partial_request = False
        self._stream.set_write_buffer_limits(high=1, low=0)
        # macOS refuses options if the peer has already reset the connection
        with suppress(OSError):
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        super().connection_made(transport)

    def get_buffer(self, _size_hint: int) -> memoryview:
        """Return the memory for the next bytes from the client. asyncio does not accept an empty
        buffer.
        """
        return self._context.receive_buffer[: max(self._readable_bytes, 1)]

    def buffer_updated(self, size_bytes: int) -> None:
        """Pass the received bytes to aiohttp."""
        if self._request is None and not self._has_partial_request:
            self._head_begins()
        self._readable_bytes -= size_bytes
        self.data_received(bytes(self._context.receive_buffer[:size_bytes]))
        if self._readable_bytes <= 0 and self.transport is not None:
            self.transport.pause_reading()

    def pause_writing(self) -> None:
        """Start the deadline for a client that has fallen behind in reading its response."""
        super().pause_writing()
        if self._request is not None:
            written_bytes = self._request.writer.output_size
            self._send_budget.earn(written_bytes - self._credited_bytes)
            self._credited_bytes = written_bytes
            self._set_deadline(self._send_budget.seconds, self._reader_timed_out)

    def resume_writing(self) -> None:
        """Stop that deadline, and keep the time that is left of it."""
        super().resume_writing()
        if self._request is not None and self._deadline is not None:
            self._send_budget.seconds = self._deadline.when() - self._loop.time()
            self._clear_deadline()

    def connection_lost(self, error: BaseException | None) -> None:
        """Interrupt a route that waits, and keep what it has not read yet."""
        self.is_lost = True
        self._stream = None
        if self._request is None:
            self._stop_lingering()
        else:
            self._salvage(self._request)
        super().connection_lost(error)
        self._cancel_watched_task()
        self._closed.set()

    def handle_error(
        self,
        request: web.BaseRequest,  # noqa: ARG002 - aiohttp's signature
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer a request that aiohttp cannot parse. aiohttp itself would log a traceback for
        each.
        """
        if self.lacks_tls:
            refusal = plain_text_refusal()
            self.report_refusal(refusal.reason)
        else:
            log_repeated("request_refused", "", reason="malformed", address=self.address)
            if isinstance(exc, LineTooLong):
                refusal = HttpError(
                    431, f"the request headers exceed {self.limits.head_bytes} bytes"
                )
            else:
                refusal = HttpError(status, message or "this is not HTTP")
        response = refusal.to_response()
        response.force_close()
        response.headers["Connection"] = "close"
        return response

    # -- deadlines ---------------------------------------------------------------------------------

    def _set_deadline(self, seconds: float, on_expiry: Callable[[], None]) -> None:
        self._clear_deadline()
        self._deadline = self._loop.call_later(seconds, on_expiry)

    def _clear_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _head_begins(self) -> None:
        self._has_partial_request = True
        if self.is_authenticated:  # the long idle timeout has been running so far
            self._set_deadline(self.limits.head_seconds, self._head_timed_out)

    def _head_timed_out(self) -> None:
        if self._has_partial_request:
            self.report_refusal("stalled")
            if self.transport is not None:
                self.transport.write(_TIMED_OUT if self._readable_bytes > 0 else _HEAD_TOO_LONG)
        self.abort()

    def _reader_timed_out(self) -> None:
        self.report_refusal("stalled")
        self.abort()

    # -- the beginning and the end -----------------------------------------------------------------

    async def _peek(self) -> bytes:
        """Wait for the client's first byte, and return it without consuming it; empty if the client
        has disconnected.
        """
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
                self._salvaged += chunk

    def _stop_lingering(self) -> None:
        """End aiohttp's task, which would go on waiting for the rest of a refused body."""
        if self._aiohttp_task is not None:
            self._aiohttp_task.cancel()

    def _cancel_watched_task(self) -> None:
        if self._watched_task is not None:
            self._watched_task.cancel("the client has disconnected")


def plain_text_refusal() -> HttpError:
    """Return the refusal for a client that does not use TLS on a TLS port."""
    return HttpError(400, "this port requires TLS; use https://", reason="certificate")
