"""Access control for the live page: local users, and remote users with the printed token.

The same port serves metrics and progress without a token, because Prometheus and the operator have
none; whoever exposes it relies on a firewall or a network policy. A web page has a larger attack
surface, so it requires the token unless the request comes from this machine, which includes
``kubectl port-forward``.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from aiohttp import web

from fedcore._util.process.options import is_loopback
from fedcore.http_server.connection import connection_of

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

_LOOPBACK = {"127.0.0.1", "::1", "::ffff:127.0.0.1"}
"""Not all of 127.0.0.0/8: the proxies of a service mesh forward remote requests from 127.0.0.6."""
_REFUSAL = (
    "This page needs the address with a token that the coordinator has printed when it started "
    "(live_page in its log).\n"
)


class Viewers:
    """Authorizes viewers.

    ``token`` is the viewer token, which is distinct from every worker token.
    """

    def __init__(self, token: str) -> None:
        self._token = token
        # Cookies do not distinguish ports, and there may be several coordinators on a machine.
        self._cookie = f"fedcore-{hashlib.sha256(token.encode()).hexdigest()[:8]}"

    def admit(self, handler: Handler) -> Handler:
        """Wrap a handler so that only authorized viewers reach it.

        A token in the URL moves to a cookie, which clears the address bar.
        """

        async def answer(request: web.Request) -> web.StreamResponse:
            if self._matches(request.query.get("token", "")):
                cookie = f"{self._cookie}={self._token}; Path=/; HttpOnly; SameSite=Lax"
                headers = {"Location": "./", "Set-Cookie": cookie, "Referrer-Policy": "no-referrer"}
                return web.Response(status=303, headers=headers)
            if not is_local(request) and not self._matches(request.cookies.get(self._cookie, "")):
                return web.Response(status=401, text=_REFUSAL)
            connection_of(request).authenticate()
            return await handler(request)

        return answer

    def _matches(self, token: str) -> bool:
        return hmac.compare_digest(token.encode(errors="replace"), self._token.encode())


def is_local(request: web.Request) -> bool:
    """Return whether a request comes from this machine and from a local page.

    A website could point its own domain at this machine, and read the page through a visitor's
    browser (DNS rebinding). Checking the ``Host`` header prevents that.
    """
    try:
        name = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False
    return is_loopback(name) and connection_of(request).address in _LOOPBACK
