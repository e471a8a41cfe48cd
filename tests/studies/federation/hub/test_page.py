"""Who may see the hub's page."""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from fedcore.http_server.connection import ClientConnection
from fedcore_studies.federation.hub.page import only_local

HERE = "127.0.0.1"
ELSEWHERE = "10.0.0.7"


async def route(_request):
    return web.Response(text="secret")


def ask(peer, **headers):
    connection = Mock(ClientConnection, address=peer)  # a test cannot connect from another machine
    request = make_mocked_request("GET", "/", headers, protocol=connection)
    try:
        return asyncio.run(only_local(request, route))
    except web.HTTPForbidden as refusal:
        return refusal


@pytest.mark.parametrize(
    ("peer", "headers", "status"),
    [
        pytest.param(HERE, {"host": "127.0.0.1:9464"}, 200, id="from this machine"),
        pytest.param("::1", {"host": "[::1]:9464"}, 200, id="the same over IPv6"),
        pytest.param(
            "::ffff:127.0.0.1",
            {"host": "localhost:41234"},
            200,
            id="through a tunnel, on a socket for both",
        ),
        pytest.param(
            HERE,
            {"host": "evil.example:9464"},
            403,
            id="a website whose name points to this machine",
        ),
        pytest.param(HERE, {"host": "[broken"}, 403, id="a broken name"),
        pytest.param(HERE, {}, 403, id="no name"),
        pytest.param("127.0.0.6", {"host": "127.0.0.1"}, 403, id="the proxy of a service mesh"),
        pytest.param(ELSEWHERE, {"host": "127.0.0.1"}, 403, id="another machine"),
    ],
)
def test_who_is_admitted(peer, headers, status):
    page = ask(peer, **headers)
    assert page.status == status
    assert (page.body == b"secret") == (status == 200)
