"""The Service through which workers reach the coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_operator.api.names import ATTEMPT_LABEL, METRICS_PORT, RPC_PORT, Role
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job


def service(job: Job, attempt: int) -> Manifest:
    """Return the Service for one attempt of the coordinator.

    It selects no other attempt, so that workers cannot find an old one on a lost node.

    It is not headless, because DNS caches an answer for 30 seconds on most clusters, and workers
    would go on calling the old pod's address. A cluster IP stays the same for all attempts.
    """
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": child_metadata(job, job.name),
        "spec": {
            # Workers reach the coordinator as soon as it listens, without waiting for a probe.
            "publishNotReadyAddresses": True,
            "selector": {**selector(job, Role.COORDINATOR), ATTEMPT_LABEL: str(attempt)},
            "ports": [
                {"name": "rpc", "port": RPC_PORT, "targetPort": "rpc", "protocol": "TCP"},
                {
                    "name": "metrics",
                    "port": METRICS_PORT,
                    "targetPort": "metrics",
                    "protocol": "TCP",
                },
            ],
        },
    }
