"""The console's web server, which runs on a thread of ``fedcore site run``."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, urlsplit

from aiohttp import web

from fedcore.http_server.bodies import RequestBody
from fedcore.http_server.connection import connection_of
from fedcore.http_server.server import HttpServer
from fedcore_studies.federation.console.access import HEADERS, ConsoleAccess, host_name, load_secret
from fedcore_studies.federation.console.pages import Pages
from fedcore_studies.federation.site.steward import Steward

if TYPE_CHECKING:
    from pathlib import Path

    from aiohttp.typedefs import Handler, Middleware

    from fedcore_studies.federation.console.pages import View

DEFAULT_PORT = 8471
_LOOPBACK = "127.0.0.1"
_MAX_FORM_BYTES = 2**20


class Console:
    """A running console.

    ``url`` is its address, including the secret. Raises OSError if the server cannot listen.
    """

    def __init__(self, server: HttpServer, secret: str) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        try:
            self._loop.run_until_complete(server.start())
        except OSError:
            self._runner.close()
            raise
        port = urlsplit(server.url).port
        self.url = f"http://{host_name(secret)}:{port}/{secret}/"
        self._stop = asyncio.Event()
        self._thread = threading.Thread(
            target=self._serve, args=(server,), name="console", daemon=True
        )
        self._thread.start()

        # Browsers try that name at ::1 first, so nobody else may listen there.
        self._reserved = ExitStack()
        try:
            self._reserved.enter_context(socket.socket(socket.AF_INET6)).bind(("::1", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:  # otherwise the machine has no IPv6
                self.close()
                raise

    def close(self) -> None:
        """Stop serving, and free the port."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()
        self._reserved.close()

    def _serve(self, server: HttpServer) -> None:
        with self._runner:
            self._runner.run(self._stop.wait())
            self._runner.run(server.close())


def start_console(state_dir: Path, policy_file: Path, port: int | None) -> Console:
    """Serve a site's console on 127.0.0.1.

    Without a port, use `DEFAULT_PORT`, or a free one if that is taken.

    Raises
    ------
    ValueError
        The port is taken, the policy is invalid, or the secret cannot be read or created.
    """
    steward = Steward(state_dir.absolute())
    try:
        secret = load_secret(steward.store.folder)
    except OSError as error:
        raise ValueError(
            f"cannot keep the console's secret in {steward.store.folder}: {error.strerror}"
        ) from None
    access = ConsoleAccess(secret, policy_file.absolute())
    pages = Pages(steward, policy_file.absolute(), secret)
    routes = [
        web.route(method, path, _handler(pages, view, access))
        for method, path, view in pages.routes()
    ]

    def listen(port: int) -> Console:
        return Console(
            HttpServer(_LOOPBACK, port, routes, middlewares=[_guard(access)], headers=HEADERS),
            secret,
        )

    if port is None:
        with suppress(OSError):
            return listen(DEFAULT_PORT)
    try:
        return listen(port or 0)
    except OSError as error:
        raise ValueError(
            f"the console cannot listen on port {port}: {error.strerror}; choose another "
            "--console-port"
        ) from None


def _guard(access: ConsoleAccess) -> Middleware:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = connection_of(request)
        try:
            access.admit(request)
        except web.HTTPForbidden:
            connection.report_refusal("unauthorized")
            raise
        connection.authenticate("steward")
        return await handler(request)

    return guard


def _handler(pages: Pages, view: View, access: ConsoleAccess) -> Handler:
    async def handle(request: web.Request) -> web.Response:
        form = await _read_form(request)
        # A name from the sign-in proxy overrides the one that was typed into the form.
        form["user"] = access.user(request)
        if form["user"]:
            form["by"] = form["user"]
        try:
            # Views read files and wait for locks.
            return await asyncio.to_thread(view, {**form, **request.match_info})
        except (ValueError, OSError) as error:
            return pages.problem(error)

    return handle


async def _read_form(request: web.Request) -> dict[str, str]:
    if not request.body_exists:
        return {}
    body = await RequestBody(request).read_all(_MAX_FORM_BYTES)
    return dict(parse_qsl(body.decode(errors="replace"), keep_blank_values=True))
