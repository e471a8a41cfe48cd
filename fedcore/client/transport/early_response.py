"""Send the body of a request, and stop if the server responds before its end."""

from __future__ import annotations

import http.client
import io
import select
import ssl
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore._util.files.scratch import note_read
from fedcore.aggregation.tensors.validation import LONG_PIECE_BYTES

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

CLOSED_BY_PEER = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
"""Errors raised by reads and writes after the peer closed the connection."""
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_TLS_RECORD_BYTES = 16 * 1024


@dataclass(slots=True)
class OutgoingBody:
    """The body of a request, and how much of it has been written to the socket."""

    content: memoryview
    sent: int = 0


def send_body(connection: http.client.HTTPConnection, body: OutgoingBody) -> None:
    """Send a request body, stopping early if a response arrives.

    The coordinator may respond without reading the body, so this also watches for a response while
    sending is blocked. After an early response, the caller reads it as usual, and then closes the
    connection.
    """
    sock = connection.sock
    timeout = sock.gettimeout()
    timeout_ms = None if timeout is None else timeout * 1000
    readable = select.poll()
    readable.register(sock, select.POLLIN)
    readable_or_writable = select.poll()
    readable_or_writable.register(sock, select.POLLIN | select.POLLOUT)
    sock.setblocking(False)
    try:
        while body.sent < body.content.nbytes:
            if readable.poll(0):
                if _has_answer(connection):
                    return
                continue  # it was only a message of TLS itself, such as a session ticket
            try:
                count = sock.send(body.content[body.sent : body.sent + LONG_PIECE_BYTES])
                body.sent += count
                note_read(body.content, count)  # limits the memory that a mapped file takes
            except _WOULD_BLOCK:
                if not readable_or_writable.poll(timeout_ms):
                    raise TimeoutError("the coordinator has stopped reading") from None
            except CLOSED_BY_PEER:
                # The response may be in the receive buffer; if not, reading it raises this error
                # again.
                return
    finally:
        sock.settimeout(timeout)


def _has_answer(connection: http.client.HTTPConnection) -> bool:
    """Return whether a readable, non-blocking socket has the start of a response, or is closed.

    Over TLS the data may be a session ticket instead, which only a read reveals. Any bytes read are
    passed on to the response.
    """
    sock = connection.sock
    if not isinstance(sock, ssl.SSLSocket):
        return True
    try:
        start = sock.recv(_TLS_RECORD_BYTES)
    except _WOULD_BLOCK:
        return False
    except OSError:
        return True  # reading the response raises it again

    # Make the connection put these bytes in front of its next response, and only of that one.
    def response(*args: Any, **kwargs: Any) -> http.client.HTTPResponse:
        connection.response_class = http.client.HTTPResponse
        return _StartedResponse(start, *args, **kwargs)

    connection.response_class = response  # type: ignore[assignment]  # http.client only calls it
    return True


class _StartedResponse(http.client.HTTPResponse):
    """A response whose first bytes have been read already."""

    def __init__(self, start: bytes, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fp = io.BufferedReader(_Prepended(start, self.fp))


class _Prepended(io.RawIOBase):
    """A stream with bytes put in front of it."""

    def __init__(self, start: bytes, stream: io.BufferedReader) -> None:
        self._start = memoryview(start)
        self._stream = stream

    def readable(self) -> bool:
        return True

    def readinto(self, into: WriteableBuffer, /) -> int:
        if not self._start:
            return self._stream.readinto1(into)
        view = memoryview(into)
        count = min(len(view), len(self._start))
        view[:count] = self._start[:count]
        self._start = self._start[count:]
        return count

    def close(self) -> None:
        self._stream.close()
        super().close()
