"""A connection is set up on Pythons that were built with old headers, as conda's is."""

import asyncio
import socket

import pytest
from aiohttp import web

from fedcore.http_server.server import HttpServer

_TCP_NOTSENT_LOWAT_ON_LINUX = 25


@pytest.mark.linux
def test_limits_the_unsent_bytes_although_python_lacks_the_name_of_the_option(monkeypatch):
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)

    async def tell_limit(request):
        accepted = request.transport.get_extra_info("socket")
        limit = accepted.getsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT_ON_LINUX)
        return web.Response(text=str(limit))

    async def ask():
        server = HttpServer("127.0.0.1", 0, [web.get("/", tell_limit)])
        await server.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        try:
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return await reader.read()
        finally:
            writer.close()
            await server.close()

    assert asyncio.run(ask()).endswith(b"\r\n\r\n262144")
