"""What the operator needs in a cluster: the CRDs and its permissions.

`missing_requirements` checks them when the operator starts, and for
``python -m fedcore_operator check``. Tests compare the chart's roles with these lists.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING

from fedcore.spec import KIND
from fedcore.spec.federated_site import SITE_KIND

if TYPE_CHECKING:
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import ApiResponse, KubernetesApi

_ATTEMPTS = 30
_RETRY_SECONDS = 1.0
LEASE = "fedcore-operator"
"""Name of the Lease for leader election."""


@dataclass(frozen=True, slots=True)
class Permission:
    """Verbs on one resource; only on the named objects if there are ``names``."""

    group: str
    resource: str
    verbs: tuple[str, ...]
    names: tuple[str, ...] = ()


_MANAGE = ("get", "list", "watch", "create", "update", "delete")

JOB_PERMISSIONS = (
    # create: for `helm test`
    Permission("fedcore.dev", "federatedjobs", ("get", "list", "watch", "create", "delete")),
    Permission("fedcore.dev", "federatedjobs/status", ("patch",)),
    # For blockOwnerDeletion, if the cluster checks who may set it.
    Permission("fedcore.dev", "federatedjobs/finalizers", ("update",)),
    Permission("fedcore.dev", "federatedsites", ("list", "watch")),
    Permission("", "pods", ("get", "list", "watch", "create", "patch", "delete")),
    Permission("", "services", _MANAGE),
    Permission("", "persistentvolumeclaims", ("get", "list", "watch", "create")),
    # Nothing else: even the response to an empty patch or to a deletion can contain a whole Secret.
    Permission("", "secrets", ("create",)),
    Permission("policy", "poddisruptionbudgets", _MANAGE),
    Permission("scheduling.x-k8s.io", "podgroups", ("get", "list", "create", "update", "delete")),
    Permission("kueue.x-k8s.io", "workloads", ("get", "list", "watch", "create", "delete")),
    Permission("kueue.x-k8s.io", "workloads/status", ("update",)),
    Permission("networking.k8s.io", "networkpolicies", _MANAGE),
    Permission("events.k8s.io", "events", ("list", "create")),
)
"""In every namespace with jobs."""

OPERATOR_PERMISSIONS = (
    Permission("", "pods", ("list",)),  # for `helm test`
    Permission("", "secrets", ("create",)),
    Permission("coordination.k8s.io", "leases", ("create",)),
    Permission("coordination.k8s.io", "leases", ("get", "update"), (LEASE,)),
)
"""In the operator's own namespace."""

VOLUME_PERMISSION = Permission("", "persistentvolumes", ("get", "patch"))
"""With ``retain_volumes``. The chart's admission policy limits what the patch may change."""


async def missing_requirements(kube: KubernetesApi, settings: OperatorSettings) -> list[str]:
    """Return what is missing in the cluster, one line each."""
    missing = []
    for namespace in settings.namespaces or (None,):
        for kind in (KIND, SITE_KIND):
            response = await _list(kube, kind, namespace)
            match response.status.code:
                case 200 | 403:
                    pass  # 403: the missing permission is reported below
                case 0:
                    return [response.status.message]
                case 404:
                    return [
                        "CRDs of this version are missing; run `kubectl apply -f crds/` or set "
                        "crds.install=true in the chart"
                    ]
                case code:
                    missing.append(f"cannot list jobs and sites: {code} {response.status.message}")

    for namespace in settings.namespaces or (None,):
        for permission in JOB_PERMISSIONS:
            missing += await _missing_verbs(kube, permission, namespace)
    for permission in OPERATOR_PERMISSIONS:
        missing += await _missing_verbs(kube, permission, settings.operator_namespace)
    if settings.retain_volumes:
        missing += await _missing_verbs(kube, VOLUME_PERMISSION, None)
    return missing


async def _list(kube: KubernetesApi, kind: str, namespace: str | None) -> ApiResponse:
    """List the objects of a kind.

    The API server may return 429 for a few seconds after the CRD was created.
    """
    for _ in range(_ATTEMPTS):
        response = await kube.list_all(kind, namespace, limit=1)
        if response.status.code not in {429, 503}:
            break
        await asyncio.sleep(_RETRY_SECONDS)
    return response


async def _missing_verbs(
    kube: KubernetesApi, permission: Permission, namespace: str | None
) -> list[str]:
    """Return a line for each verb of a permission that the operator lacks in a namespace."""
    resource, _, subresource = permission.resource.partition("/")
    full_name = f"{permission.resource}.{permission.group}".removesuffix(".")
    where = f"namespace {namespace}" if namespace else "all namespaces"
    missing = []
    for verb, name in product(permission.verbs, permission.names or ("",)):
        # An empty namespace or name stands for all of them.
        attributes = {
            "group": permission.group,
            "resource": resource,
            "subresource": subresource,
            "verb": verb,
            "namespace": namespace or "",
            "name": name,
        }
        if not await kube.is_allowed(attributes):
            missing.append(
                f"not allowed to {verb} {full_name} in {where}; see "
                "charts/fedcore/templates/rbac.yaml"
            )
    return missing
