"""Access control for the live page: local users, and remote users with the token that the coordinator prints.

The same port serves metrics and progress without a token, because Prometheus and the operator have none; whoever exposes it relies on a
firewall or a network policy. A web page has a larger attack surface, so it requires the token unless the request comes from this
machine, which includes ``kubectl port-forward``.
"""

from __future__ import annotations

import hashlib
import hmac
from http.cookies import CookieError, SimpleCookie
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, urlsplit

from fedcore._util.process.options import is_loopback
from fedcore.coordinator.server.application import HttpPage

if TYPE_CHECKING:
    from fedcore.coordinator.server.application import PageRequest, Route

_LOOPBACK = {"127.0.0.1", "::1", "::ffff:127.0.0.1"}
"""Not all of 127.0.0.0/8: the proxies of a service mesh forward remote requests from 127.0.0.6."""
_REFUSAL = b"This page needs the address with a token that the coordinator has printed when it started (live_page in its log).\n"


class Viewers:
    """Authorizes viewers. ``token`` is the viewer token, which is distinct from every worker token."""

    def __init__(self, token: str) -> None:
        self._token = token
        # Cookies do not distinguish ports, and there may be several coordinators on a machine.
        self._cookie = f"fedcore-{hashlib.sha256(token.encode()).hexdigest()[:8]}"

    def admit(self, route: Route) -> Route:
        """Wrap a route so that only authorized viewers reach it. A token in the URL is moved to a cookie, which clears the address bar."""

        async def answer(request: PageRequest) -> HttpPage:
            given = parse_qs(request.query).get("token", [""])[0]
            if self._matches(given):
                cookie = f"{self._cookie}={self._token}; Path=/; HttpOnly; SameSite=Lax"
                return HttpPage("text/plain", b"", 303, {"Location": "./", "Set-Cookie": cookie, "Referrer-Policy": "no-referrer"})
            if is_local(request) or self._matches(self._sent(request)):
                return await route(request)
            return HttpPage("text/plain", _REFUSAL, 401)

        return answer

    def _sent(self, request: PageRequest) -> str:
        try:
            cookie = SimpleCookie(request.headers.get("cookie", "")).get(self._cookie)
        except CookieError:
            return ""
        return "" if cookie is None else cookie.value

    def _matches(self, given: str) -> bool:
        return hmac.compare_digest(given.encode(), self._token.encode())


def is_local(request: PageRequest) -> bool:
    """Return whether a request comes from this machine and from a local page.

    A website could point its own domain at this machine, and read the page through a visitor's browser (DNS rebinding). Checking the
    ``Host`` header prevents that.
    """
    try:
        name = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False
    return is_loopback(name) and request.peer in _LOOPBACK
