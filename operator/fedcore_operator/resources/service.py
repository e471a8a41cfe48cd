"""The Service through which workers reach the coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_operator.api.names import ATTEMPT_LABEL, METRICS_PORT, RPC_PORT, Role
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job


def service(job: Job, attempt: int) -> Manifest:
    """Return a headless Service for one attempt of the coordinator.

    It selects no other attempt, so that workers cannot find an old one on a lost node.
    """
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": child_metadata(job, job.name),
        "spec": {
            "clusterIP": "None",
            # Otherwise a lookup before the pod is ready fails, and DNS caches the failure.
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
