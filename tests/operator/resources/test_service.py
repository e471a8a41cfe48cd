"""The coordinator's Service."""

from fedcore_operator.resources.service import service
from support.operator_objects import make_job


def test_service_selects_one_attempt():
    manifest = service(make_job(), 7)
    assert manifest["metadata"]["name"] == "mnist"
    assert manifest["spec"] == {
        "clusterIP": "None",
        "publishNotReadyAddresses": True,
        "selector": {
            "fedcore.dev/job": "mnist",
            "fedcore.dev/role": "coordinator",
            "fedcore.dev/attempt": "7",
        },
        "ports": [
            {"name": "rpc", "port": 8470, "targetPort": "rpc", "protocol": "TCP"},
            {"name": "metrics", "port": 9464, "targetPort": "metrics", "protocol": "TCP"},
        ],
    }
