"""Network policies of a job."""

from fedcore_operator.resources.network_policy import name_server_peers, network_policies
from support.operator_objects import SETTINGS, make_job, make_settings

WORKERS = {"fedcore.dev/job": "mnist", "fedcore.dev/role": "worker"}
COORDINATOR = {"fedcore.dev/job": "mnist", "fedcore.dev/role": "coordinator"}


def test_network_policies():
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    cache = {"ipBlock": {"cidr": "169.254.20.10/32"}}
    egress = {"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}
    mesh = {
        "to": [
            {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "istio-system"}}}
        ]
    }
    settings = make_settings({"workers": {"egress": [egress]}, "coordinator": {"egress": [mesh]}})
    settings = settings.model_copy(update={"monitoring_from": [peer], "dns": [cache]})
    coordinator, workers = network_policies(make_job(), settings)
    assert coordinator["metadata"]["name"] == "mnist-coordinator"
    assert coordinator["spec"] == {
        "podSelector": {"matchLabels": COORDINATOR},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [
            {
                "from": [{"podSelector": {"matchLabels": WORKERS}}],
                "ports": [{"protocol": "TCP", "port": 8470}],
            },
            {
                "from": [
                    {
                        "namespaceSelector": {
                            "matchLabels": {"kubernetes.io/metadata.name": "fedcore"}
                        },
                        "podSelector": {
                            "matchLabels": {
                                "app.kubernetes.io/name": "fedcore",
                                "app.kubernetes.io/component": "operator",
                            }
                        },
                    },
                    peer,
                ],
                "ports": [{"protocol": "TCP", "port": 9464}],
            },
        ],
        "egress": [mesh],
    }
    assert workers["metadata"]["name"] == "mnist-workers"
    assert workers["spec"] == {
        "podSelector": {"matchLabels": WORKERS},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [],
        "egress": [
            {
                "to": [{"podSelector": {"matchLabels": COORDINATOR}}],
                "ports": [{"protocol": "TCP", "port": 8470}],
            },
            {
                "to": [cache],
                "ports": [{"protocol": "UDP", "port": 53}, {"protocol": "TCP", "port": 53}],
            },
            egress,
        ],
    }


def test_only_jobs_with_sites_can_be_reached_through_the_gateway():
    gateway = {"app.kubernetes.io/name": "fedcore", "app.kubernetes.io/component": "gateway"}
    allowed = []
    for changes in (
        {},
        {
            "security.secureAggregation.mode": "off",
            "workers.sites": [{"name": "a", "indexes": "0"}],
        },
    ):
        peers = network_policies(make_job(changes), SETTINGS)[0]["spec"]["ingress"][0]["from"]
        allowed.append(gateway in [peer["podSelector"]["matchLabels"] for peer in peers])
    assert allowed == [False, True]


def test_a_bucket_opens_only_dns():
    coordinator, _ = network_policies(
        make_job({"coordinator.checkpoint.url": "s3://bucket/run"}), SETTINGS
    )
    assert [rule["to"] for rule in coordinator["spec"]["egress"]] == [SETTINGS.dns]


def test_the_name_servers_of_a_pod_become_peers():
    resolv_conf = (
        "search ns.svc.cluster.local\n# nameserver 8.8.8.8\nnameserver 172.20.0.10\n"
        "nameserver fd12:3456::a\noptions ndots:5\n"
    )
    assert name_server_peers(resolv_conf) == [
        {"ipBlock": {"cidr": "172.20.0.10/32"}},
        {"ipBlock": {"cidr": "fd12:3456::a/128"}},
    ]


def test_disabled():
    assert network_policies(make_job(), SETTINGS.model_copy(update={"network_policy": False})) == ()
