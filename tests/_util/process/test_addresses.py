"""Every listener on all interfaces takes IPv4 and IPv6, and every client can reach an
IPv6 address.
"""

import asyncio
import errno
import socket
import urllib.request

import aiohttp
import pytest
from aiohttp import web

from fedcore._util.process.addresses import ALL_INTERFACES, host_port
from fedcore.client.transport.http import _open_connection
from fedcore.http_server.server import HttpServer
from fedcore.worker.metrics import WorkerMetrics
from fedcore_operator.runtime.progress_poller import fetch_progress
from support.ipv6 import require_ipv6
from support.operator_objects import make_progress

PROGRESS = make_progress()


@pytest.fixture
def kernel_without_ipv6(monkeypatch):
    class Socket(socket.socket):
        def __init__(self, family=-1, *args, **kwargs):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *args, **kwargs)

    monkeypatch.setattr(socket, "socket", Socket)


def poll_coordinator(address):
    async def progress(_request):
        return web.json_response(text=PROGRESS.model_dump_json(by_alias=True))

    async def scenario():
        server = HttpServer(ALL_INTERFACES, 0, [web.get("/progress", progress)])
        await server.start()
        try:
            async with aiohttp.ClientSession() as session:
                return await fetch_progress(session, address, server.port)
        finally:
            await server.close()

    return asyncio.run(scenario())


def scrape_worker(address):
    port = WorkerMetrics("job").serve(ALL_INTERFACES, 0)
    with urllib.request.urlopen(f"http://{host_port(address, port)}/metrics") as response:
        return response.read()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_listeners_take_both_families(address):
    if address == "::1":
        require_ipv6()
    assert poll_coordinator(address) == PROGRESS
    assert b"fedcore_build_info" in scrape_worker(address)


def test_listeners_fall_back_to_ipv4(kernel_without_ipv6):
    assert poll_coordinator("127.0.0.1") == PROGRESS
    assert b"fedcore_build_info" in scrape_worker("127.0.0.1")


def test_the_end_of_an_ipv6_address_is_not_a_port():
    connection = _open_connection("fd00::1", None, None, None)
    assert (connection.host, connection.port) == ("fd00::1", 80)
