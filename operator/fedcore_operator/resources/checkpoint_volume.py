"""The volume of the coordinator's run directory, with its checkpoints and the model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.spec.retained_claim import (
    READER_ANNOTATION,
    UID_LABEL,
    describe_reader,
    has_used_claim,
)
from fedcore_operator.api.names import JOB_LABEL, claim_name
from fedcore_operator.api.profiles import profile_of
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.resources.volume_claims import claim_source, new_claim

if TYPE_CHECKING:
    from fedcore.spec.retained_claim import ClaimState
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.resources.metadata import Manifest


def mounted_claim(job: Job) -> str:
    """Return the name of the claim with the run directory; empty if there is none.

    A job that has started keeps what it has.
    """
    if job.status.checkpoint_claim is not None:
        return job.status.checkpoint_claim
    checkpoint = job.spec.coordinator.checkpoint
    if checkpoint.claim_name is not None:
        return checkpoint.claim_name
    return claim_name(job) if checkpoint.needs_claim else ""


def has_checkpoint_volume(job: Job) -> bool:
    """Return whether the run directory is on a volume.

    If so, two coordinators must never run at the same time.
    """
    return bool(mounted_claim(job))


def keeps_checkpoints(job: Job) -> bool:
    """Return whether the checkpoints outlive a pod, on a volume or in object storage."""
    return has_checkpoint_volume(job) or job.spec.coordinator.checkpoint.url is not None


def run_volume_source(job: Job) -> dict[str, Any]:
    """Return the volume source of the run directory."""
    return claim_source(mounted_claim(job)) if has_checkpoint_volume(job) else {"emptyDir": {}}


def checkpoint_claim(
    job: Job, settings: OperatorSettings, coordinator: Manifest
) -> Manifest | None:
    """Return the claim to create for the coordinator's pod; None if it needs no new one."""
    checkpoint = job.spec.coordinator.checkpoint
    if checkpoint.claim_name is not None or not has_checkpoint_volume(job):
        return None
    # On a new claim, the job would start again from round 1.
    if has_used_claim(job.status):
        return None

    # The claim records how to start a pod that reads it, because it outlives the job.
    metadata = {
        "labels": {UID_LABEL: job.uid},
        "annotations": {READER_ANNOTATION: describe_reader(coordinator)},
    }
    volume = profile_of(job, settings.profiles).checkpoint_volume
    spec: Manifest = {"resources": {"requests": {"storage": volume.size}}}
    if volume.storage_class:
        spec["storageClassName"] = volume.storage_class
    defaults = {"metadata": metadata, "spec": spec}
    template = strategic_merge(defaults, checkpoint.volume_claim_template or {})
    claim = new_claim(job, mounted_claim(job), template)
    when_deleted = checkpoint.when_deleted or volume.when_deleted
    if when_deleted == "Retain":
        del claim["metadata"]["ownerReferences"]
        # Argo CD can track objects by this label, and would prune one that has no owner.
        del claim["metadata"]["labels"]["app.kubernetes.io/instance"]
    return claim


def retention_patch(job: StoredJob, claim: ClaimState, volume: Manifest) -> Manifest | None:
    """Return the patch with which a PersistentVolume outlives its claim; None if none is due.

    It copies to the volume what is needed to find it, and to make the claim again.
    """
    metadata = volume["metadata"]
    # Anyone can make a claim that names somebody else's volume.
    if (volume["spec"].get("claimRef") or {}).get("uid") != claim.uid:
        return None
    # Once is enough. An administrator who changes the policy back wants to free the storage.
    if UID_LABEL in (metadata.get("labels") or {}):
        return None
    return {
        "metadata": {
            "resourceVersion": metadata["resourceVersion"],
            "labels": {JOB_LABEL: job.name, UID_LABEL: job.uid},
            "annotations": {READER_ANNOTATION: claim.reader},
        },
        "spec": {"persistentVolumeReclaimPolicy": "Retain"},
    }
