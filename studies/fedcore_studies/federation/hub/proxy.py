"""Stream a request to a coordinator on loopback, and its response back.

The coordinator authenticates it.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING

from aiohttp import ClientError, ClientSession, ClientTimeout, DummyCookieJar, TCPConnector, web

from fedcore.http_server.bodies import RequestBody, write_body
from fedcore.http_server.connection import connection_of
from fedcore.http_server.server import AUTHENTICATED_HEADER

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

_NOT_FORWARDED = frozenset(
    {"connection", "expect", "host", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
)


def open_session() -> ClientSession:
    """Return a client for `forward`.

    It reuses no connection, because a streamed body could not be repeated if one were stale.
    """
    return ClientSession(
        connector=TCPConnector(limit=0, force_close=True),
        timeout=ClientTimeout(),  # none: long polls and large models
        cookie_jar=DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("Accept-Encoding", "Content-Type"),
    )


async def forward(
    session: ClientSession, request: web.Request, url: str | None, is_revoked: Callable[[str], bool]
) -> web.StreamResponse:
    """Answer a request with the response from ``url``.

    If that is None or unreachable, answer 503, after which workers try again. The connection is
    charged to the client that the coordinator names, unless the hub has just revoked that client.
    """
    unavailable = web.Response(
        status=HTTPStatus.SERVICE_UNAVAILABLE, text="This job is not running at the moment.\n"
    )
    if url is None:
        return unavailable
    connection = connection_of(request)
    body = _stream(RequestBody(request)) if request.body_exists else None
    headers = _end_to_end(request.headers)
    response = web.StreamResponse()
    try:
        # If the client disconnects, so does the hub. The coordinator then keeps a partial upload,
        # or ends a long poll.
        with connection.watched():
            async with session.request(
                request.method,
                url,
                params=request.query,
                headers=headers,
                data=body,
                allow_redirects=False,
            ) as upstream:
                client = upstream.headers.get(AUTHENTICATED_HEADER)
                if client is not None and not is_revoked(client):
                    connection.authenticate(client)
                response.set_status(upstream.status)
                response.headers.update(_end_to_end(upstream.headers))
                await response.prepare(request)
                async for chunk in upstream.content.iter_any():
                    await write_body(response, chunk)
    except (ClientError, OSError):
        if not response.prepared:
            return unavailable
        connection.abort()  # the body is incomplete
    return response


async def _stream(body: RequestBody) -> AsyncIterator[bytes | memoryview]:
    # Aiohttp holds the headers back until the first chunk, but the coordinator may refuse the
    # request without its body.
    yield b""
    async for chunk in body.chunks():
        yield chunk


def _end_to_end(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _NOT_FORWARDED}
