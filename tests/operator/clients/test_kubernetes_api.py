"""Responses of the API server."""

import pytest

from fedcore_operator.clients.kubernetes_api import ApiResponse


@pytest.mark.parametrize(
    ("code", "body", "message"),
    [
        pytest.param(0, {"message": "no answer"}, "no answer", id="no answer"),
        pytest.param(403, {"kind": "Status", "message": "forbidden"}, "forbidden", id="error"),
        pytest.param(502, {"message": "bad gateway"}, "bad gateway", id="error of a proxy"),
        pytest.param(
            200, {"kind": "Status", "message": "deleted"}, "deleted", id="success without an object"
        ),
        pytest.param(
            200, {"kind": "ConfigMap", "message": "a field of the object"}, "", id="an object"
        ),
    ],
)
def test_message(code, body, message):
    assert ApiResponse(code, body).status.message == message
