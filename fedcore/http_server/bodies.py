"""Read and write bodies in bounded memory, and at a minimum rate."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore.http_server.connection import connection_of
from fedcore.http_server.errors import HttpError, IncompleteBodyError, StalledError
from fedcore.http_server.limits import TimeBudget

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_WRITE_BYTES = 64 * 1024
"""A TLS connection keeps a buffer as large as its largest write for as long as it is open."""


class RequestBody:
    """The body of a POST, PUT or PATCH.

    A client that has sent ``Expect: 100-continue`` is asked for it at the first read.

    Raises
    ------
    HttpError
        The length is missing, or the body is compressed.

    Attributes
    ----------
    length : int
        Length of the body in bytes.
    received : int
        Bytes read so far.
    """

    def __init__(self, request: web.BaseRequest) -> None:
        """Check the request's headers; nothing of the body is read yet."""
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise HttpError(
                415,
                "compressed bodies are not accepted",
                reason="gzip",
                headers={"Accept-Encoding": "identity"},
            )
        if request.content_length is None:
            raise HttpError(411, "Content-Length is required", reason="no_length")
        self.length = request.content_length
        self.received = 0
        self._request = request
        self._connection = connection_of(request)
        self._budget = TimeBudget(self._connection.limits.pace)
        self._unread = memoryview(b"")
        """The rest of the last chunk from aiohttp."""

    @property
    def remaining(self) -> int:
        """Bytes still to be read."""
        return self.length - self.received

    async def read(self, max_bytes: int) -> memoryview:
        """Wait for more of the body, and return between one and ``max_bytes`` bytes.

        Call this only while some are `remaining`.

        Raises
        ------
        StalledError, IncompleteBodyError
            The client sends too slowly, or has disconnected.
        """
        if not self.received:
            self._ask_for_body()
        if not self._unread:
            self._unread = memoryview(await self._wait_for_chunk())
        if not self._unread:  # the connection has closed
            self._connection.report_refusal("incomplete")
            raise IncompleteBodyError(
                f"the body ended after {self.received} of {self.length} bytes"
            )
        chunk = self._unread[:max_bytes]
        # Even an empty view would keep the whole chunk in memory while the next is awaited.
        self._unread = self._unread[max_bytes:] or memoryview(b"")
        self.received += len(chunk)
        self._budget.earn(len(chunk))
        return chunk

    async def chunks(self) -> AsyncIterator[memoryview]:
        """Yield the rest of the body as it arrives. Raises like `read`."""
        while self.remaining:
            yield await self.read(self.remaining)

    async def read_all(self, max_bytes: int) -> bytes:
        """Return the whole body.

        Raises
        ------
        HttpError
            It is longer than ``max_bytes``, or its client holds too much memory already.
        StalledError, IncompleteBodyError
            The client sends too slowly, or has disconnected.
        """
        if self.length > max_bytes:
            raise HttpError(
                413,
                f"the body has {self.length} bytes, at most {max_bytes} are allowed",
                reason="too_large",
            )
        body = bytearray()
        async for chunk in self.chunks():
            body += chunk
            self._connection.reserve_memory(len(body))
        return bytes(body)

    def _ask_for_body(self) -> None:
        self._connection.allow_reading(self.length)
        transport = self._request.transport
        if "Expect" in self._request.headers and transport is not None:
            transport.write(_CONTINUE)

    async def _wait_for_chunk(self) -> bytes:
        """Return the next bytes; empty if the connection has closed and none are left."""
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            async with asyncio.timeout(self._budget.seconds):
                chunk, _ = await self._request.content.readchunk()
        except (OSError, RuntimeError) as error:  # OSError includes TimeoutError
            # aiohttp raises RuntimeError if the connection closed before the route began.
            if self._connection.is_lost:
                return self._connection.take_unread_at_close()
            if isinstance(error, TimeoutError):
                self._connection.report_refusal("stalled")
                pace = self._connection.limits.pace
                raise StalledError(
                    f"only {self.received} of {self.length} bytes arrived in time; after "
                    f"{pace.grace_seconds:g} s, the lowest rate is {pace.bytes_per_second:.0f} "
                    "bytes per second"
                ) from None
            raise
        self._budget.spend(clock() - began)
        if chunk:
            return chunk
        # aiohttp has no more bytes, but some may have been unread when the connection closed.
        return self._connection.take_unread_at_close()


async def write_body(
    response: web.StreamResponse,
    data: bytes | memoryview,
    on_sent: Callable[[int], None] | None = None,
) -> None:
    """Send a part of a response's body, and tell ``on_sent`` the bytes of each write.

    Raise ConnectionError if the client has disconnected, or reads too slowly.
    """
    view = memoryview(data)
    for start in range(0, len(view), _WRITE_BYTES):
        # A copy, so that the caller can reuse its buffer.
        piece = bytes(view[start : start + _WRITE_BYTES])
        await response.write(piece)
        if on_sent is not None:
            on_sent(len(piece))


async def send_response(
    request: web.BaseRequest,
    body: bytes,
    content_type: str,
    *,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
) -> web.StreamResponse:
    """Send a response now, for a route that has more to do afterwards. Raises like `write_body`."""
    response = web.StreamResponse(
        status=status, headers={"Content-Type": content_type, **(headers or {})}
    )
    response.content_length = len(body)
    await response.prepare(request)
    if request.method != "HEAD":
        await write_body(response, body)
    await response.write_eof()
    return response
