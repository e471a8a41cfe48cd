"""What the objects of a job have in common: labels and owner, and how to compare them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.spec import API_VERSION, KIND
from fedcore_operator.api.names import FIELD_MANAGER, JOB_LABEL, ROLE_LABEL

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_operator.api.job import StoredJob


Manifest: TypeAlias = dict[str, Any]

_DEFAULT_FIELDS: tuple[tuple[str, Any], ...] = (("protocol", "TCP"), ("matchLabels", {}))
"""Fields that mean the same as their absence. The API server adds the first and drops the other."""


def child_metadata(job: StoredJob, name: str, labels: Mapping[str, str] | None = None) -> Manifest:
    """Return the metadata of an object of the job.

    Policies may require labels, so every object gets those of the job, besides ``labels``.

    The owner reference lets Kubernetes delete the object with the job. There is no finalizer, so
    nothing can hang in Terminating.
    """
    return {
        "name": name,
        "namespace": job.namespace,
        "labels": {
            **job.labels,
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


def selector(job: StoredJob, role: str) -> dict[str, str]:
    """Return the labels that select a job's pods of a role, whatever their attempt."""
    return {JOB_LABEL: job.name, ROLE_LABEL: str(role)}


def kind_and_name(manifest: Mapping[str, Any]) -> str:
    """Return what identifies an object within its namespace, such as ``Service mnist``."""
    return f"{manifest['kind']} {manifest['metadata']['name']}"


def controller_of(live: Mapping[str, Any]) -> Manifest:
    """Return the reference to the owner that controls an object; empty if it has none."""
    owners = live["metadata"].get("ownerReferences") or ()
    return next((owner for owner in owners if owner.get("controller")), {})


def is_up_to_date(live: Mapping[str, Any], manifest: Manifest) -> bool:
    """Return whether a live object is what its manifest says.

    It may have more labels, annotations and top-level fields of the spec, which the API server or
    other tools have added. Within a field of the spec nothing may be added: one more key in a
    selector changes its meaning.
    """
    for group in ("labels", "annotations"):
        live_entries = live["metadata"].get(group) or {}
        if not manifest["metadata"].get(group, {}).items() <= live_entries.items():
            return False
    live_spec = _without_defaults(live["spec"])
    spec = _without_defaults(manifest["spec"])
    return all(live_spec.get(name) == spec.get(name) for name in manifest["spec"])


def _without_defaults(value: Any) -> Any:
    """Return a part of an object without empty lists, and without fields that have no effect."""
    if isinstance(value, list):
        return [_without_defaults(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: _without_defaults(item)
        for name, item in value.items()
        if item not in ([], None) and (name, item) not in _DEFAULT_FIELDS
    }
