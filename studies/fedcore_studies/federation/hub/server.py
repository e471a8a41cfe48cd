"""``fedcore hub serve``: open the ports, and drive the runner until a signal arrives."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from aiohttp import ClientError, ClientTimeout

from fedcore._util.process.addresses import ALL_INTERFACES, host_port
from fedcore._util.process.log import log_event
from fedcore._util.process.options import is_loopback
from fedcore._util.process.ports import LOOPBACK, METRICS_PORT, PortInUseError, reserve
from fedcore.coordinator.errors import ServerCertificateError
from fedcore.coordinator.server.tls import ServerCertificate
from fedcore.http_server.limits import HttpLimits, raise_file_limit
from fedcore.http_server.server import HttpServer
from fedcore.protocol.progress_response import Progress
from fedcore.runs.locks import RunDirectoryLockedError, lock_run_dir, name_process
from fedcore_studies.federation.hub.directory import EDITED_SIGNAL, HubDirectory
from fedcore_studies.federation.hub.page import HubPage, only_local
from fedcore_studies.federation.hub.proxy import open_session
from fedcore_studies.federation.hub.scheduler import HubRunner
from fedcore_studies.federation.hub.site_api import SitePort
from fedcore_studies.federation.warm_start import HUB_MODULES, warm_launcher

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from aiohttp import ClientSession

_PROGRESS_SECONDS = 5.0


def serve(
    path: Path, host: str | None = None, port: int | None = None, page_port: int | None = None
) -> None:
    """Serve the hub in a directory until SIGINT or SIGTERM.

    Arguments and errors are those of `open_hub`.
    """

    async def run() -> None:
        loop = asyncio.get_running_loop()
        stopped = asyncio.Event()
        woken = asyncio.Event()

        def stop() -> None:
            stopped.set()
            woken.set()

        for number in signal.SIGINT, signal.SIGTERM:
            loop.add_signal_handler(number, stop)
        for number in EDITED_SIGNAL, signal.SIGCHLD:
            loop.add_signal_handler(number, woken.set)
        async with open_hub(path, host, port, page_port) as runner:
            print(f"hub: {runner.federation.address}\nlive page: {runner.page}", flush=True)
            runner.monitor.launcher = warm_launcher(HUB_MODULES)
            runner.wake = lambda: loop.call_soon_threadsafe(woken.set)
            loop.add_reader(runner.monitor.fileno(), woken.set)
            while not stopped.is_set():
                woken.clear()
                runner.step()
                timer = loop.call_later(runner.pause_seconds, woken.set)
                await woken.wait()
                timer.cancel()
            loop.remove_reader(runner.monitor.fileno())
        log_event("hub_stopped", message="its jobs continue when it is started again")

    raise_file_limit()
    asyncio.run(run())


@asynccontextmanager
async def open_hub(
    path: Path, host: str | None = None, port: int | None = None, page_port: int | None = None
) -> AsyncIterator[HubRunner]:
    """Lock a hub's directory, and listen for sites and browsers.

    The caller has to call `HubRunner.step` regularly.

    ``port`` defaults to that of the hub's address, and ``host`` to all interfaces unless that
    address is on loopback.

    Raises
    ------
    ValueError
        The directory or a port cannot be used.
    """
    directory = HubDirectory(path)
    address = urlsplit(directory.read().address)
    # It has keys and stewards' notes, and restoring a backup may have opened it to other users.
    directory.path.chmod(0o700)
    name = address.hostname or ""
    if host is None and is_loopback(name):
        host = LOOPBACK if name == "localhost" else name
    async with AsyncExitStack() as stack:
        try:
            stack.callback(os.close, lock_run_dir(directory.path))
            tls = ServerCertificate(directory.certificate, directory.tls_key).context
            page = reserve(page_port, METRICS_PORT)
        except RunDirectoryLockedError:
            raise ValueError(f"the hub in {path} is already running") from None
        except (ServerCertificateError, PortInUseError) as error:
            raise ValueError(str(error)) from None
        stack.callback(page.release)

        runner = HubRunner(directory)
        stack.callback(runner.close)
        runner.page = f"http://{LOOPBACK}:{page.port}/{secrets.token_hex(16)}/"
        runner.step()  # first, because a site takes a job that is not offered as withdrawn

        session = await stack.enter_async_context(open_session())
        site_routes = SitePort(runner, session).routes()
        site_port = port or address.port or 443
        # A request that is passed on to a coordinator takes a second descriptor.
        limits = HttpLimits(max_connections=HttpLimits().connections // 2)
        site_server = HttpServer(
            host or ALL_INTERFACES, site_port, site_routes, limits=limits, tls=tls
        )
        runner.on_sites_changed = lambda: site_server.revoke(runner.is_revoked)
        await _start(stack, site_server)

        page_routes = HubPage(runner).routes()
        await _start(stack, HttpServer(LOOPBACK, page.port, page_routes, middlewares=[only_local]))
        stack.callback(asyncio.create_task(_read_progress(runner, session)).cancel)
        name_process(directory.path)
        yield runner


async def _start(stack: AsyncExitStack, server: HttpServer) -> None:
    stack.push_async_callback(server.close)
    try:
        await server.start()
    except OSError as error:
        advice = (
            "free that port, or pass the --host and --port to which the hub's address is forwarded"
        )
        raise ValueError(
            f"cannot listen on {host_port(server.host, server.port)}: {error.strerror or error}; "
            f"{advice}"
        ) from None


async def _read_progress(runner: HubRunner, session: ClientSession) -> None:
    while True:
        await asyncio.sleep(_PROGRESS_SECONDS)
        for job in list(runner.jobs.values()):
            if not job.is_open or job.listening is None:
                continue
            url = f"{job.listening.metrics}/progress"
            with suppress(ClientError, OSError, ValueError):
                async with session.get(
                    url, timeout=ClientTimeout(4 * _PROGRESS_SECONDS)
                ) as response:
                    runner.take_progress(job, Progress.model_validate_json(await response.read()))
