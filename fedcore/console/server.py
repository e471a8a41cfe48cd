"""The console's web server, which runs on a thread of ``fedcore site run``."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore.console.access import HEADERS, check_access, load_secret
from fedcore.console.pages import Pages
from fedcore.sites.steward import Steward

if TYPE_CHECKING:
    from pathlib import Path

    from aiohttp.typedefs import Handler

    from fedcore.console.pages import View

DEFAULT_PORT = 8471
_LOOPBACK = "127.0.0.1"


class Console:
    """A running console. ``url`` is its address, including the secret."""

    def __init__(self, app: web.Application, listener: socket.socket, secret: str) -> None:
        self.url = f"http://{_LOOPBACK}:{listener.getsockname()[1]}/{secret}/"
        self._loop, self._stop = asyncio.new_event_loop(), asyncio.Event()
        self._thread = threading.Thread(target=self._run, args=(app, listener), name="console", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving, and free the port."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()

    def _run(self, app: web.Application, listener: socket.socket) -> None:
        with listener, asyncio.Runner(loop_factory=lambda: self._loop) as loop:
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=2)  # an access log would hold the secret
            loop.run(runner.setup())
            loop.run(web.SockSite(runner, listener).start())
            loop.run(self._stop.wait())
            loop.run(runner.cleanup())


def start_console(state_dir: Path, policy_file: Path, port: int | None) -> Console:
    """Serve a site's console on 127.0.0.1. Without a port, use `DEFAULT_PORT`, or a free one if that is taken.

    Raises
    ------
    ValueError
        The port is taken, or the secret cannot be read or created.
    """
    steward = Steward(state_dir.absolute())
    try:
        secret = load_secret(steward.store.folder)
    except OSError as error:
        raise ValueError(f"cannot keep the console's secret in {steward.store.folder}: {error.strerror}") from None
    return Console(_make_app(Pages(steward, policy_file.absolute(), secret), secret), _listen(port), secret)


def _listen(port: int | None) -> socket.socket:
    if port is None:
        with suppress(ValueError):
            return _listen(DEFAULT_PORT)
    try:
        return socket.create_server((_LOOPBACK, port or 0))
    except OSError as error:
        raise ValueError(f"the console cannot listen on port {port}: {error.strerror}; choose another --console-port") from None


def _make_app(pages: Pages, secret: str) -> web.Application:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        check_access(request, secret)
        return await handler(request)

    async def add_headers(_: web.Request, response: web.StreamResponse) -> None:
        for name, value in HEADERS.items():
            response.headers.setdefault(name, value)

    def serve(view: View) -> Handler:
        async def handle(request: web.Request) -> web.Response:
            form = {name: value for name, value in (await request.post()).items() if isinstance(value, str)}
            try:
                return await asyncio.to_thread(view, {**form, **request.match_info})  # views read files and wait for locks
            except (ValueError, OSError) as error:
                return pages.problem(error)

        return handle

    app = web.Application(middlewares=[guard])
    app.on_response_prepare.append(add_headers)
    app.add_routes([web.route(method, path, serve(view)) for method, path, view in pages.routes()])
    return app
