"""Who may use the console.

The secret is the first segment of every path (a capability URL). A cookie would not do: browsers
send it to all ports of a host, so any other server on the machine could collect it. Without a
cookie, a forged request carries no authority either.
"""

from __future__ import annotations

import hmac
import re
import secrets
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore._util.files.sync import write_atomically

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
_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?", re.IGNORECASE)
"""Any port is accepted, because a port forward may have another one."""


def load_secret(folder: Path) -> str:
    """Return the secret in a folder, and create it if there is none.

    Raise OSError, or ValueError if it is damaged.
    """
    file = folder / SECRET
    if not file.exists():
        for one in folder.parent, folder:
            one.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, secrets.token_hex(16), 0o600)
    if not re.fullmatch(rb"[0-9a-f]{32}", secret := file.read_bytes().strip()):
        raise ValueError(f"{file} is damaged; delete it to get a new address for the console")
    return secret.decode()


def results_key(secret: str, job_id: str) -> str:
    """Return the key to one job's result files.

    It stands in for the secret, which a hub's page must not have in its address.
    """
    return hmac.new(secret.encode(), job_id.encode(errors="replace"), "sha256").hexdigest()[:32]


def check_access(request: web.Request, secret: str) -> None:
    """Raise `HTTPForbidden` for another host name (DNS rebinding), another origin (CSRF), or a
    wrong key.
    """
    host, origin, path = (
        request.headers.get("Host", ""),
        request.headers.get("Origin"),
        request.match_info,
    )
    if not _HOST.fullmatch(host):
        raise web.HTTPForbidden(
            text=(
                "The console answers only at 127.0.0.1 and localhost. From another machine, use a "
                "port forward."
            )
        )
    if origin != f"http://{host}" and (origin is not None or request.method not in {"GET", "HEAD"}):
        raise web.HTTPForbidden(text="The console accepts requests only from its own pages.")
    expected = results_key(secret, path["job"]) if "results_key" in path else secret
    if not hmac.compare_digest(
        request.path.removeprefix("/").partition("/")[0].encode(errors="replace"), expected.encode()
    ):
        raise web.HTTPForbidden(
            text="Open the full address that `fedcore site run` prints when it starts."
        )
