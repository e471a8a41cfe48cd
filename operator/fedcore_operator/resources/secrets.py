"""The Secret of each pod: a worker's token, or the coordinator's keys.

The operator may create Secrets, but may not read, change or delete any, because such a permission
would cover everyone's. So each Secret belongs to the pod that mounts it, and Kubernetes deletes it
with the pod. A new pod always gets the credentials of the current authority.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_operator.api.names import COORDINATOR_HOSTNAME, pod_name, secret_name
from fedcore_operator.resources.metadata import Manifest, child_metadata

if TYPE_CHECKING:
    from fedcore_operator.api.job import StoredJob


def pod_secret(
    job: StoredJob, index: int | None, attempt: int, pod_uid: str, files: dict[str, str]
) -> Manifest:
    """Return the Secret of a pod; ``index`` is None for the coordinator."""
    metadata = child_metadata(job, secret_name(job, index, attempt))
    metadata["ownerReferences"] = [
        {"apiVersion": "v1", "kind": "Pod", "name": pod_name(job, index, attempt), "uid": pod_uid}
    ]
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata,
        "immutable": True,  # so that the kubelet need not watch it
        "stringData": files,
    }


def certificate_names(job: StoredJob) -> tuple[str, ...]:
    """Return the DNS names for which the coordinator's certificate is valid."""
    service = f"{job.name}.{job.namespace}.svc"
    return (
        job.name,
        f"{job.name}.{job.namespace}",
        service,
        f"{COORDINATOR_HOSTNAME}.{service}",
        "localhost",
    )
