"""Network policies of a job.

The coordinator accepts its workers on the RPC port, those of sites through the gateway, and the operator and Prometheus on the metrics
port; it opens no connections. Workers accept none and reach only the coordinator and DNS. Policies are additive: users allow more with
policies of their own on the same labels.

If a shipped project has requirements, the pods that run its code may also reach the package index: the workers, and the coordinator's if
it has a strategy.

A coordinator with a bucket may reach DNS. The way to the bucket needs a rule of the chart or a policy of the user's: otherwise any job
could open a way out of the cluster by naming one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_operator.api.names import GATEWAY_LABELS, METRICS_PORT, OPERATOR_LABELS, RPC_PORT, Role
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector
from fedcore_operator.resources.project import may_install

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings


def network_policies(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return the policies of the coordinator and of the workers; none if the settings disable them."""
    if not settings.network_policy:
        return ()
    system = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": settings.operator_namespace}}}
    operator = {**system, "podSelector": {"matchLabels": OPERATOR_LABELS}}
    gateway = [{**system, "podSelector": {"matchLabels": GATEWAY_LABELS}}] if job.spec.workers.sites else []
    # Not to any address, because DNS queries can exfiltrate data to whoever answers them.
    dns = {"to": settings.dns, "ports": [*_ports("UDP", 53), *_ports("TCP", 53)]}
    index = settings.project_index_egress if may_install(job, settings) else []
    installs = index if job.spec.strategy is not None else []
    resolves_names = bool(installs) or job.spec.coordinator.checkpoint.url is not None
    coordinator = _policy(
        job,
        f"{job.name}-coordinator",
        Role.COORDINATOR,
        ingress=[
            {"from": [{"podSelector": {"matchLabels": selector(job, Role.WORKER)}}, *gateway], "ports": _ports("TCP", RPC_PORT)},
            {"from": [operator, *settings.monitoring_from], "ports": _ports("TCP", METRICS_PORT)},
        ],
        egress=[*settings.coordinator_egress, *([dns] if resolves_names else []), *installs],
    )
    workers = _policy(
        job,
        f"{job.name}-workers",
        Role.WORKER,
        ingress=[],
        egress=[
            {"to": [{"podSelector": {"matchLabels": selector(job, Role.COORDINATOR)}}], "ports": _ports("TCP", RPC_PORT)},
            dns,
            *settings.worker_egress,
            *index,
        ],
    )
    return coordinator, workers


def _policy(job: Job, name: str, role: Role, *, ingress: list[Manifest], egress: list[Manifest]) -> Manifest:
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": child_metadata(job, name),
        "spec": {
            "podSelector": {"matchLabels": selector(job, role)},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": ingress,
            "egress": egress,
        },
    }


def _ports(protocol: str, port: int) -> list[Manifest]:
    return [{"protocol": protocol, "port": port}]
