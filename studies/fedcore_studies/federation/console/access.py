"""Who may use the console.

The secret is the first segment of every path (a capability URL). A cookie would not do: browsers
send it to all ports of a host, so any other server on the machine could collect it. Without a
cookie, a forged request carries no authority either.

Each secret also has its own host name. Whoever held the port while the site was stopped may have
left a service worker in the browser, which sees every later address of the same origin.
"""

from __future__ import annotations

import hmac
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore._util.files.secret import lasting_secret
from fedcore_studies.federation.site.policy import SitePolicy

if TYPE_CHECKING:
    from pathlib import Path

SECRET = "console.secret"  # noqa: S105 - the name of a file
POLICY = "Content-Security-Policy"
HEADERS = {
    POLICY: (
        "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; base-uri "
        "'none'; frame-ancestors 'none'"
    ),
    # With no-referrer, browsers would send `Origin: null` with the console's own forms.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
SANDBOX = (
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
)
"""The policy of a file from a hub: it has no origin, scripts or forms, and loads nothing."""
_HOST = re.compile(r"(127\.0\.0\.1|([0-9a-f]+\.)?localhost|\[::1\])(:\d{1,5})?", re.IGNORECASE)
"""Any port is accepted, because a port forward may have another one."""


def load_secret(folder: Path) -> str:
    """Return the secret in a folder, and create it if there is none.

    Raise OSError, or ValueError if it is damaged.
    """
    file = folder / SECRET
    secret = lasting_secret(file).strip()
    if not re.fullmatch(rb"[0-9a-f]{32}", secret):
        raise ValueError(f"{file} is damaged; delete it to get a new address for the console")
    return secret.decode()


def results_key(secret: str, job_id: str) -> str:
    """Return the key to one job's result files.

    It stands in for the secret, which a hub's page must not have in its address.
    """
    return hmac.new(secret.encode(), job_id.encode(errors="replace"), "sha256").hexdigest()[:32]


def host_name(secret: str) -> str:
    """Return a name of the loopback that nobody can predict without the secret."""
    label = hmac.digest(secret.encode(), b"/host", "sha256")[:8].hex()
    return f"{label}.localhost"


class ConsoleAccess:
    """Admits requests. Raises ValueError if the policy cannot be read at the start."""

    def __init__(self, secret: str, policy_file: Path) -> None:
        self._secret = secret
        self._policy_file = policy_file
        self._user_header = SitePolicy.read(policy_file).user_header

    def admit(self, request: web.Request) -> None:
        """Raise `HTTPForbidden` unless the request may be answered."""
        route = request.match_info
        expected = self._secret
        if "results_key" in route:
            expected = results_key(self._secret, route["job"])
        key = request.path.removeprefix("/").partition("/")[0]
        if not hmac.compare_digest(key.encode(errors="replace"), expected.encode()):
            raise web.HTTPForbidden(
                text="Open the full address that `fedcore site run` prints when it starts."
            )

        # A mistake in the policy must neither open the console nor keep anyone from withdrawing.
        with suppress(ValueError):
            self._user_header = SitePolicy.read(self._policy_file).user_header

        # Against DNS rebinding. A proxy has a host name of its own, and must name the user instead.
        host = request.headers.get("Host", "")
        if not self.user(request) and not _HOST.fullmatch(host):
            raise web.HTTPForbidden(
                text="The console answers only at 127.0.0.1 and localhost. From another machine, "
                "use a port forward."
            )

        # Against forged requests from other pages.
        origin = request.headers.get("Origin")
        is_plain_read = origin is None and request.method in {"GET", "HEAD"}
        if not is_plain_read and origin not in {f"http://{host}", f"https://{host}"}:
            raise web.HTTPForbidden(text="The console accepts requests only from its own pages.")

    def user(self, request: web.Request) -> str:
        """Return the name from the proxy, or an empty string if the policy has no proxy."""
        if self._user_header is None:
            return ""
        names = request.headers.getall(self._user_header, [])
        # Of two names, one may be the browser's own claim.
        if len(names) != 1 or not names[0]:
            raise web.HTTPForbidden(text="Open the console through your site's sign-in proxy.")
        return names[0]
