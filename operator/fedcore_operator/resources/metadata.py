"""Metadata of every object that the operator creates for a job: labels and the owner reference; and
the selectors that find its pods.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.spec import API_VERSION, KIND
from fedcore_operator.api.names import FIELD_MANAGER, JOB_LABEL, ROLE_LABEL, Role

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_operator.api.job import StoredJob


Manifest: TypeAlias = dict[str, Any]


def child_metadata(job: StoredJob, name: str, labels: Mapping[str, str] | None = None) -> Manifest:
    """Return the metadata of an object of the job.

    Policies may require labels. Pods have those of their template, given by ``labels``; all other
    objects get those of the job, which are kept off the pods so that a user's Service cannot select
    them.

    The owner reference lets Kubernetes delete the object with the job. There is no finalizer, so
    nothing can hang in Terminating.
    """
    return {
        "name": name,
        "namespace": job.namespace,
        "labels": {
            **(job.labels if labels is None else {}),
            JOB_LABEL: job.name,
            "app.kubernetes.io/name": "fedcore",
            "app.kubernetes.io/instance": job.name,
            "app.kubernetes.io/managed-by": FIELD_MANAGER,
            **(labels or {}),
        },
        "ownerReferences": [
            {
                "apiVersion": API_VERSION,
                "kind": KIND,
                "name": job.name,
                "uid": job.uid,
                "controller": True,
                "blockOwnerDeletion": True,
            }
        ],
    }


def selector(job: StoredJob, role: Role) -> dict[str, str]:
    """Return the labels that select a job's pods of a role, whatever their attempt."""
    return {JOB_LABEL: job.name, ROLE_LABEL: str(role)}


def is_applied(live: Any, manifest: Any) -> bool:
    """Return whether a live object has every field of a manifest.

    It may have more: defaults, and fields of other managers.
    """
    if isinstance(manifest, dict):
        if not isinstance(live, dict):
            return False
        # The API server omits empty lists and maps.
        return all(
            is_applied(live[name], value) if name in live else value in ([], {})
            for name, value in manifest.items()
        )
    if isinstance(manifest, list):
        return (
            isinstance(live, list)
            and len(live) == len(manifest)
            and all(map(is_applied, live, manifest))
        )
    return bool(live == manifest)
