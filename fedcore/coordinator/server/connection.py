"""The connection to one client: a non-blocking socket that the event loop waits for.

asyncio's streams would own the socket and copy every byte twice. A plain socket can be used by a thread while a body is transferred.

A TLS socket differs in three ways. Reading may have to wait until the socket is writable, and vice versa. A read may leave
decrypted bytes buffered, so always read before waiting. And `ssl.SSLSocket.shutdown` would turn it into a plain socket while a thread uses
it, so `socket.socket.shutdown` is called instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import socket
import ssl
from typing import TYPE_CHECKING, TypeVar

from fedcore.coordinator.errors import IncompleteBodyError, NotTlsError, SlowReaderError, StalledError
from fedcore.coordinator.server.request import response_head

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from fedcore.coordinator.server.limits import Limits, MinimumRate


T = TypeVar("T")
READ_BYTES = 64 * 1024
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
TLS_HANDSHAKE = b"\x16"
"""First byte of every TLS connection. No HTTP request starts with it."""
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class ClientConnection:
    """A socket with a read-ahead buffer.

    Attributes
    ----------
    peer : str
        Address of the client, for logs.
    known : bool
        Whether the client has sent a valid credential.
    """

    def __init__(self, sock: socket.socket, peer: str, loop: asyncio.AbstractEventLoop) -> None:
        self.sock = sock
        self.peer = peer
        self.known = False
        self._loop = loop
        self._fd = sock.fileno()  # given a socket, the loop would format both addresses at each registration
        self._buffer = b""
        self._ended = False
        self._on_readable: Callable[[], object] | None = None
        self._is_registered = False
        """Whether the event loop watches the socket. It keeps doing so between waits, because registering costs more than a small read."""

    async def secure(self, context: ssl.SSLContext, deadline: float) -> bool:
        """Do the TLS handshake. Return False if the client sends nothing.

        TLS is set up after the first byte, so that an idle connection costs no more than without TLS.

        Raises
        ------
        NotTlsError
            The client does not use TLS.
        ssl.SSLError
            The handshake failed.
        StalledError, IncompleteBodyError
            The client is too slow, or has disconnected.
        """
        try:
            first = await self._read(functools.partial(self.sock.recv, 1, socket.MSG_PEEK), deadline)
        except StalledError:
            return False
        if not first:
            return False
        if first != TLS_HANDSHAKE:
            raise NotTlsError
        try:
            self.sock = sock = context.wrap_socket(self.sock, server_side=True, do_handshake_on_connect=False)
            while True:
                try:
                    sock.do_handshake()
                except _WOULD_BLOCK as blocked:
                    await self._ready(deadline, write=_wants_write(blocked, default=False))
                else:
                    return True
        except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
            raise IncompleteBodyError(str(error)) from error
        except ssl.SSLError:
            raise
        except OSError as error:
            clear_tls_errors(self.sock)
            raise IncompleteBodyError(str(error)) from error

    async def read(self, max_bytes: int, deadline: float) -> bytes:
        """Return up to ``max_bytes`` bytes, or no bytes if the client has disconnected.

        Raises
        ------
        StalledError
            None arrived before ``deadline``, in the event loop's time.
        """
        if self._buffer:
            return self.take(max_bytes)
        return await self._read(functools.partial(self.sock.recv, min(max_bytes, READ_BYTES)), deadline) or b""

    async def read_into(self, buffer: memoryview, deadline: float) -> int:
        """Read like `read`, into a buffer, and return the number of bytes."""
        if not self._buffer:
            return await self._read(functools.partial(self.sock.recv_into, buffer), deadline) or 0
        data = self.take(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    async def _read(self, receive: Callable[[], T], deadline: float) -> T | None:
        while True:
            try:
                return receive()
            except _WOULD_BLOCK as blocked:
                await self._ready(deadline, write=_wants_write(blocked, default=False))
            except OSError:
                clear_tls_errors(self.sock)
                return None

    def take(self, max_bytes: int) -> bytes:
        """Return up to ``max_bytes`` bytes from the read-ahead buffer."""
        data, self._buffer = self._buffer[:max_bytes], self._buffer[max_bytes:]
        return data

    def put_back(self, data: bytes) -> None:
        """Keep bytes for the next read."""
        self._buffer = data + self._buffer

    async def send(self, data: bytes, pace: MinimumRate) -> None:
        """Send everything.

        Raises
        ------
        SlowReaderError, IncompleteBodyError
            The client reads too slowly, or has disconnected.
        """
        pending = memoryview(data)
        started = self._loop.time()
        while pending:
            try:
                count = self.sock.send(pending)
            except _WOULD_BLOCK as blocked:
                try:
                    await self._ready(pace.deadline(started, len(data) - len(pending)), write=_wants_write(blocked, default=True))
                except StalledError as stalled:
                    raise SlowReaderError(str(stalled)) from None
            except OSError as error:
                clear_tls_errors(self.sock)
                raise IncompleteBodyError(str(error)) from error
            else:
                pending = pending[count:]

    async def answer(
        self, status: int, content_type: str, body: bytes, *, keep_alive: bool, pace: MinimumRate, headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a response. Raises the same errors as `send`."""
        head = response_head(status, {"Content-Type": content_type, "Content-Length": len(body), **(headers or {})}, keep_alive=keep_alive)
        await self.send(head + body, pace)

    @contextlib.contextmanager
    def watched(self) -> Iterator[None]:
        """Cancel the current task if the client disconnects. Bytes that it sends are kept, up to `READ_BYTES`."""
        task = asyncio.current_task()
        assert task is not None

        def readable() -> None:
            try:
                data = self.sock.recv(READ_BYTES)
            except ssl.SSLWantWriteError:  # rare; stop watching, because waiting here would be a busy loop
                self._on_readable = None
                return
            except _WOULD_BLOCK:
                return
            except OSError:
                clear_tls_errors(self.sock)
                data = b""
            if not data:
                self._on_readable = None
                task.cancel("the client has disconnected")
                return
            self._buffer += data
            if len(self._buffer) >= READ_BYTES:
                self._on_readable = None

        self._when_readable(readable)
        try:
            yield
        finally:
            self._on_readable = None

    def _when_readable(self, callback: Callable[[], object]) -> None:
        self._on_readable = callback
        if not self._is_registered:
            self._loop.add_reader(self._fd, self._readable)
            self._is_registered = True

    def _readable(self) -> None:
        if self._on_readable is not None:
            self._on_readable()
        else:  # nobody waits for these bytes, or a thread reads them
            self._loop.remove_reader(self._fd)
            self._is_registered = False

    async def linger(self, limits: Limits) -> None:
        """Read and discard what the client still sends, within limits.

        Closing with unread bytes would reset the connection, and the client would lose the response.
        """
        deadline = self._loop.time() + limits.linger_seconds
        self._end_stream()
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_WR)
        self._buffer = b""
        receive = functools.partial(socket.socket.recv, self.sock, READ_BYTES)  # also over TLS, without decryption
        discarded = 0
        with contextlib.suppress(StalledError):
            while discarded < limits.linger_bytes and self._loop.time() < deadline:
                data = await self._read(receive, deadline)
                if not data:
                    return
                discarded += len(data)

    def abort(self) -> None:
        """Shut down the connection, even while a thread is using it. The task that owns it closes it."""
        self._ended = True
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket."""
        if self.sock.fileno() >= 0:
            self._loop.remove_reader(self._fd)
            self._loop.remove_writer(self._fd)
            self._end_stream()
            self.sock.close()

    def _end_stream(self) -> None:
        """Send TLS close_notify if that does not block. Do nothing after `abort`, because a thread may still be using the socket."""
        if isinstance(self.sock, ssl.SSLSocket) and not self._ended:
            self._ended = True
            with contextlib.suppress(OSError, ValueError):
                self.sock.unwrap()
            clear_tls_errors(self.sock)

    async def _ready(self, deadline: float, *, write: bool) -> None:
        """Wait until the socket can be read or written."""
        future: asyncio.Future[bool] = self._loop.create_future()
        if write:
            self._loop.add_writer(self._fd, _settle, future, True)
        else:
            self._when_readable(lambda: _settle(future, value=True))
        timer = self._loop.call_at(deadline, _settle, future, False)
        try:
            if not await future:
                raise StalledError("no progress before the deadline")
        finally:
            timer.cancel()
            if write:
                self._loop.remove_writer(self._fd)
            else:
                self._on_readable = None


def clear_tls_errors(sock: socket.socket) -> None:
    """Empty this thread's OpenSSL error queue, after a call on ``sock`` has failed.

    Python 3.13 leaves a system error there, and raises it again for the next connection that would block in the same thread
    (findings/python-tls-stale-error.sh). The ssl module has no function for this, but it empties the queue when it rejects a cipher list.
    """
    if isinstance(sock, ssl.SSLSocket):
        with contextlib.suppress(ssl.SSLError):
            _spare_context().set_ciphers("no such cipher")


@functools.cache
def _spare_context() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def _settle(future: asyncio.Future[bool], value: bool) -> None:  # noqa: FBT001 - the event loop passes arguments by position
    if not future.done():
        future.set_result(value)


def _wants_write(blocked: OSError, *, default: bool) -> bool:
    """Return whether to wait for writability. A TLS socket decides this itself, because it may have to write before it can read."""
    return isinstance(blocked, ssl.SSLWantWriteError) or (default and not isinstance(blocked, ssl.SSLWantReadError))
