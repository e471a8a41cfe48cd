"""Who may see the live page."""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from fedcore.coordinator.server.viewers import Viewers
from fedcore.http_server.connection import ClientConnection

TOKEN = "7f3a" * 16
HERE = "127.0.0.1"
ELSEWHERE = "10.0.0.7"


async def route(_request):
    return web.Response(text="secret")


def ask(peer, query="", viewers=None, **headers):
    connection = Mock(ClientConnection, address=peer)  # a test cannot connect from another machine
    request = make_mocked_request("GET", f"/?{query}", headers, protocol=connection)
    return asyncio.run((viewers or Viewers(TOKEN)).admit(route)(request))


@pytest.mark.parametrize(
    ("peer", "headers", "status"),
    [
        pytest.param(HERE, {"host": "127.0.0.1:9464"}, 200, id="from this machine"),
        pytest.param("::1", {"host": "[::1]:9464"}, 200, id="the same over IPv6"),
        pytest.param(
            "::ffff:127.0.0.1",
            {"host": "localhost:41234"},
            200,
            id="through port-forward, on a socket for both",
        ),
        pytest.param(
            HERE,
            {"host": "evil.example:9464"},
            401,
            id="a website whose name points to this machine",
        ),
        pytest.param(HERE, {"host": "[broken"}, 401, id="a broken name"),
        pytest.param(HERE, {}, 401, id="no name"),
        pytest.param("127.0.0.6", {"host": "127.0.0.1"}, 401, id="the proxy of a service mesh"),
        pytest.param(ELSEWHERE, {"host": "127.0.0.1"}, 401, id="another machine"),
        pytest.param(
            ELSEWHERE,
            {"cookie": "fedcore-00000000=x; a[=;"},
            401,
            id="another machine with a broken cookie",
        ),
    ],
)
def test_who_is_admitted(peer, headers, status):
    page = ask(peer, **headers)
    assert page.status == status
    assert (page.body == b"secret") == (status == 200)


def test_a_token_in_the_address_becomes_a_cookie():
    page = ask(ELSEWHERE, f"token={TOKEN}")
    assert (page.status, page.headers["Location"], page.body) == (303, "./", None)
    cookie, *flags = page.headers["Set-Cookie"].split("; ")
    assert {"HttpOnly", "SameSite=Lax"} <= set(flags)
    assert ask(ELSEWHERE, cookie=cookie).body == b"secret"
    assert ask(ELSEWHERE, viewers=Viewers("that of another job"), cookie=cookie).status == 401
    assert ask(ELSEWHERE, "token=wrong%ff").status == 401
