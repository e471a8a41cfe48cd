"""Posting Kubernetes events."""

import asyncio

import pytest

from fedcore_operator.clients.event_recorder import MAX_PENDING, EventRecorder
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.controller.events import KubeEvent
from support.operator_objects import make_job


class EventApi:
    def __init__(self, code, message, cause):
        self.response = ApiResponse(
            code, {"kind": "Status", "message": message, "details": {"causes": [{"reason": cause}]}}
        )

    async def create(self, manifest):
        self.note = manifest["note"]
        return self.response


def post(api, *events):
    return asyncio.run(
        EventRecorder(api, "operator-1", lambda _type: None).post(make_job(), events)
    )


@pytest.mark.parametrize(
    ("code", "message", "cause", "is_logged"),
    [
        pytest.param(201, "", "", False, id="posted"),
        pytest.param(500, "etcd is busy", "", False, id="server error, so it is kept"),
        pytest.param(409, "already exists", "", False, id="posted before"),
        pytest.param(403, "forbidden", "", True, id="missing permission"),
        pytest.param(
            403,
            "is being terminated",
            "NamespaceTerminating",
            False,
            id="namespace is being deleted",
        ),
        pytest.param(404, "namespace not found", "", False, id="namespace was deleted"),
    ],
)
def test_a_lost_event_is_logged_unless_the_namespace_is_gone(
    capsys, code, message, cause, is_logged
):
    post(EventApi(code, message, cause), KubeEvent("Normal", "Started", "m"))
    assert ("event_lost" in capsys.readouterr().err) is is_logged


def test_a_note_cannot_write_to_a_terminal():
    api = EventApi(201, "", "")
    post(api, KubeEvent("Warning", "PodCreateFailed", "a\n\x1b[2Jb"))
    assert api.note == "a \\x1b[2Jb"


def test_a_long_note_fits_the_api_servers_limit_in_bytes():
    api = EventApi(201, "", "")
    post(api, KubeEvent("Warning", "PodCreateFailed", "病" * 2000))
    assert api.note == "病" * 333


def test_the_oldest_events_are_dropped_while_the_api_server_is_unavailable(capsys):
    api = EventApi(503, "unavailable", "")
    assert not post(
        api,
        *(
            KubeEvent("Normal", "RoundCompleted", f"round {number}")
            for number in range(MAX_PENDING + 2)
        ),
    )
    assert (capsys.readouterr().err.count("event_lost"), api.note) == (2, "round 2")
