"""Stream a request to a coordinator on loopback, and its response back. The coordinator authenticates it and enforces all limits."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING

from aiohttp import ClientError, ClientSession, ClientTimeout, DummyCookieJar, TCPConnector, web

if TYPE_CHECKING:
    from collections.abc import Mapping

_NOT_FORWARDED = frozenset({"connection", "expect", "host", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"})


def open_session() -> ClientSession:
    """Return a client for `forward`. It reuses no connection, because a streamed body could not be repeated if one were stale."""
    return ClientSession(
        connector=TCPConnector(limit=0, force_close=True),
        timeout=ClientTimeout(),  # none: long polls and large models
        cookie_jar=DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("Accept-Encoding", "Content-Type"),
    )


async def forward(session: ClientSession, request: web.Request, url: str | None) -> web.StreamResponse:
    """Answer a request with the response from ``url``. If that is None or unreachable, answer 503, after which workers try again."""
    unavailable = web.Response(status=HTTPStatus.SERVICE_UNAVAILABLE, text="This job is not running at the moment.\n")
    if url is None:
        return unavailable
    response = web.StreamResponse()
    try:
        async with session.request(
            request.method,
            url,
            params=request.query,
            headers=_end_to_end(request.headers),
            data=request.content if request.body_exists else None,
            allow_redirects=False,
        ) as upstream:
            response.set_status(upstream.status)
            response.headers.update(_end_to_end(upstream.headers))
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                await response.write(chunk)
    except (ClientError, OSError):
        if not response.prepared:
            return unavailable
        if request.transport is not None:
            request.transport.abort()  # the body is incomplete
    return response


def _end_to_end(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _NOT_FORWARDED}
