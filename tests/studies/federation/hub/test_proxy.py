"""The hub's proxy, in front of the coordinator's routes."""

import pytest
from aiohttp import web

from fedcore.http_server.server import HttpServer
from fedcore.protocol.xmlrpc import encode_call
from fedcore_studies.federation.hub.proxy import forward, open_session
from support.http_app import OTHERS, SESSION, Running, patient_limits
from support.waiting import eventually

REVOKED = OTHERS[0]


@pytest.fixture
def running():
    """A coordinator's server, whose clients connect through the proxy."""
    running = Running(patient_limits())
    coordinator_url = running.url

    async def start():
        session = open_session()

        async def route(request):
            return await forward(
                session, request, coordinator_url + request.path, lambda client: client == REVOKED
            )

        server = HttpServer("127.0.0.1", 0, [web.route("*", "/{rest:.*}", route)])
        await server.start()
        return session, server

    session, server = running.run(start())
    running.port = server.port
    yield running
    running.run(server.close())
    running.run(session.close())
    running.close()


def test_the_coordinator_can_refuse_a_body_that_has_not_been_sent(running):
    with running.connect() as client:
        client.request("POST", "/RPC2", Content_Length=10**10)
        assert client.answer()[0] == 413


@pytest.mark.parametrize(
    ("session", "connection"), [(SESSION, None), ("guess", "close"), (REVOKED, "close")]
)
def test_only_a_client_that_the_coordinator_knows_keeps_its_connection(
    running, session, connection
):
    with running.connect() as client:
        client.request(
            "POST", "/RPC2", encode_call("fedcore.status", [session]), Fedcore_Authenticated="true"
        )
        assert client.answer()[1].get("connection") == connection


def test_a_long_poll_ends_when_its_client_leaves(running):
    with running.connect() as client:
        client.request("POST", "/RPC2", encode_call("fedcore.next_task", [SESSION, 60.0]))
        eventually(lambda: running.app.parked == 1)
    eventually(lambda: running.app.cancelled == 1)


def test_an_upload_arrives_whole(running):
    with running.connect() as client:
        client.request(
            "PUT",
            "/v1/uploads/3",
            bytes(3_000_000),
            Authorization=f"Bearer {SESSION}",
            Fedcore_Base="b",
        )
        assert client.answer()[0] == 201
    assert sum(running.app.pieces) == 3_000_000
