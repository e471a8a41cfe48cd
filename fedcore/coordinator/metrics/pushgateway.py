"""Push a finished job's metrics to a Pushgateway, and keep serving until the last scrape."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from prometheus_client import push_to_gateway
from prometheus_client.exposition import basic_auth_handler, default_handler

from fedcore._util.process.log import log_event

if TYPE_CHECKING:
    from collections.abc import Callable

    from prometheus_client.registry import Collector

    from fedcore.coordinator.runtime import Runtime


_PUSH_SECONDS = 5.0
"""Timeout for the whole push. The library's own timeout applies to each read and write."""
_JOB = "fedcore"
"""Value of the label ``job``, which Pushgateway requires."""


async def push(gateway: str, collector: Collector, *, namespace: str, job: str) -> None:
    """Push a job's metrics, replacing earlier ones. Errors are only logged, because the job has ended."""
    parts = urlsplit(gateway)
    address = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    handler: Callable[..., Callable[[], None]] = default_handler
    if parts.username:
        handler = partial(basic_auth_handler, username=unquote(parts.username), password=unquote(parts.password or ""))
    group = {"namespace": namespace, "federatedjob": job}
    problem = _in_daemon_thread(lambda: push_to_gateway(address, _JOB, collector, group, timeout=_PUSH_SECONDS, handler=handler))
    try:
        error = await asyncio.wait_for(problem, _PUSH_SECONDS)
    except TimeoutError:
        error = f"no answer within {_PUSH_SECONDS:g} s"
    if error:
        log_event("push_failed", gateway=address, error=error)


def _in_daemon_thread(call: Callable[[], None]) -> asyncio.Future[str]:
    """Call a function in a daemon thread, which does not delay the end of the process. The result is an error message or empty."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[str] = loop.create_future()

    def settle(error: str) -> None:
        if not done.done():
            done.set_result(error)

    def work() -> None:
        error = ""
        try:
            call()
        except Exception as raised:  # noqa: BLE001 - the server at that address may answer anything
            error = str(raised) or type(raised).__name__
        with suppress(RuntimeError):  # the event loop is closed
            loop.call_soon_threadsafe(settle, error)

    threading.Thread(target=work, name="push", daemon=True).start()
    return done


async def await_last_scrape(runtime: Runtime, stopped: asyncio.Future[None]) -> None:
    """Wait until the final values have been scraped, until a signal arrives, or for ``metrics.lingerSeconds``."""
    seconds = runtime.linger_seconds
    if not seconds or stopped.done():
        return
    log_event("lingering", seconds=seconds)
    fetched = asyncio.ensure_future(runtime.scrapes.wait(seconds))
    either: set[asyncio.Future[Any]] = {fetched, stopped}
    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
    fetched.cancel()
