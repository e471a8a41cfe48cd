"""Network policies of a job.

The coordinator accepts its workers on the RPC port, those of sites through the gateway, and the
operator and Prometheus on the metrics port; it opens no connections. Workers accept none and reach
only the coordinator and DNS. Policies are additive: users allow more with policies of their own on
the same labels.

If a shipped project has requirements, the pods that run its code may also reach the package index:
the workers, and the coordinator's if it has a strategy.

A coordinator with a bucket may reach DNS. The way to the bucket needs a rule of the profile or a
policy of the user's: otherwise any job could open a way out of the cluster by naming one.

If the job starts from a model on an earlier job's volume, the pod that reads it may reach one port
of the coordinator, and nothing else.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import TYPE_CHECKING

from fedcore_operator.api.names import (
    GATEWAY_LABELS,
    METRICS_PORT,
    OPERATOR_LABELS,
    READER,
    RPC_PORT,
    START_MODEL_PORT,
    Role,
)
from fedcore_operator.api.profiles import find_profile
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector
from fedcore_operator.resources.project import may_install

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings


def network_policies(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return the policies of the coordinator and of the workers; none if the settings disable them.

    A job that has lost its profile gets none either, so its pods keep running with the policies
    that they have.
    """
    profile = find_profile(job, settings.profiles)
    if not settings.network_policy or profile is None:
        return ()

    # Who may reach the coordinator.
    namespace = {"matchLabels": {"kubernetes.io/metadata.name": settings.operator_namespace}}
    operator = {"namespaceSelector": namespace, "podSelector": {"matchLabels": OPERATOR_LABELS}}
    clients = [_pods_of(job, Role.WORKER)]
    if job.spec.workers.sites:
        clients.append({**operator, "podSelector": {"matchLabels": GATEWAY_LABELS}})
    coordinator_ingress = [
        {"from": clients, "ports": _ports("TCP", RPC_PORT)},
        {"from": [operator, *settings.monitoring_from], "ports": _ports("TCP", METRICS_PORT)},
    ]

    # What the coordinator may reach.
    index_rules = settings.project_index_egress if may_install(job, settings) else []
    strategy_rules = index_rules if job.spec.strategy is not None else []
    coordinator_egress = list(profile.coordinator.egress)
    start_url = job.started_from and job.started_from.url
    if strategy_rules or job.spec.coordinator.checkpoint.url or start_url:
        coordinator_egress.append(dns_rule(settings))
    coordinator_egress += strategy_rules

    # What the workers may reach.
    worker_egress = [
        {"to": [_pods_of(job, Role.COORDINATOR)], "ports": _ports("TCP", RPC_PORT)},
        dns_rule(settings),
        *profile.workers.egress,
        *index_rules,
    ]

    # What the reader of an earlier job's volume may reach.
    reader_policies = []
    if job.started_from is not None and job.started_from.volume is not None:
        ports = _ports("TCP", START_MODEL_PORT)
        coordinator_ingress.append({"from": [_pods_of(job, READER)], "ports": ports})
        reader_egress = [{"to": [_pods_of(job, Role.COORDINATOR)], "ports": ports}]
        reader_policies.append(_policy(job, READER, READER, [], reader_egress))
    return (
        _policy(job, "coordinator", Role.COORDINATOR, coordinator_ingress, coordinator_egress),
        _policy(job, "workers", Role.WORKER, [], worker_egress),
        *reader_policies,
    )


def dns_rule(settings: OperatorSettings) -> Manifest:
    """Return the egress rule for DNS.

    It does not allow every address, because queries can exfiltrate data to whoever answers them.
    """
    return {"to": settings.dns, "ports": [*_ports("UDP", 53), *_ports("TCP", 53)]}


def name_server_peers(resolv_conf: str) -> list[Manifest]:
    """Return a peer for each name server in a pod's ``/etc/resolv.conf``.

    No selector matches a server that runs on the node itself.
    """
    servers = re.findall(r"^nameserver\s+([0-9A-Fa-f:.]+)", resolv_conf, re.MULTILINE)
    addresses = map(ip_address, servers)
    return [{"ipBlock": {"cidr": f"{address}/{address.max_prefixlen}"}} for address in addresses]


def _policy(
    job: Job, suffix: str, role: str, ingress: list[Manifest], egress: list[Manifest]
) -> Manifest:
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": child_metadata(job, f"{job.name}-{suffix}"),
        "spec": {
            "podSelector": {"matchLabels": selector(job, role)},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": ingress,
            "egress": egress,
        },
    }


def _pods_of(job: Job, role: str) -> Manifest:
    return {"podSelector": {"matchLabels": selector(job, role)}}


def _ports(protocol: str, port: int) -> list[Manifest]:
    return [{"protocol": protocol, "port": port}]
