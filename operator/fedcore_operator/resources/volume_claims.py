"""Volumes that outlive a pod: existing claims, and those that the operator creates."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore_operator.resources.metadata import Manifest, child_metadata
from fedcore_operator.resources.template_merge import strategic_merge

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_operator.api.job import Job


def claim_source(name: str) -> dict[str, Any]:
    """Return the volume source that mounts a claim."""
    return {"persistentVolumeClaim": {"claimName": name}}


def new_claim(job: Job, name: str, template: Mapping[str, Any]) -> Manifest:
    """Return a claim with the user's template merged over it. It is deleted with the job."""
    claim: Manifest = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": child_metadata(job, name),
        "spec": {"accessModes": ["ReadWriteOnce"]},
    }
    return strategic_merge(claim, template)
