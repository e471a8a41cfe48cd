"""The coordinator's Service."""

from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.service import service
from support.operator_objects import SETTINGS, make_job


def test_service_selects_one_attempt():
    manifest = service(make_job(), 7)
    assert manifest["metadata"]["name"] == "mnist"
    assert manifest["spec"] == {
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


def test_the_workers_policy_admits_the_cluster_ip_on_eks():
    # EKS filters packets before a cluster IP is translated. It admits the address of a Service
    # that has the port of a rule and selects all of its labels (getMatchingServiceClusterIPs in
    # amazon-network-policy-controller-k8s).
    spec = service(make_job(), 7)["spec"]
    _, workers = network_policies(make_job(), SETTINGS)
    rule = workers["spec"]["egress"][0]
    assert rule["to"][0]["podSelector"]["matchLabels"].items() <= spec["selector"].items()
    assert rule["ports"][0]["port"] == spec["ports"][0]["port"]
