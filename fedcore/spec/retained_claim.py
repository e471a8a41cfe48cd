"""The claim with a job's run directory, as the operator and its clients both see it.

The claim has a label and an annotation, with which its run directory can be found and read after
the job has been deleted. A job's status only names the claim: anyone may delete it, or make another
of that name. So whatever depends on it reads the claim first, and asks `describe_loss`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec.status import Status

UID_LABEL = "fedcore.dev/checkpoint-of"
"""Label with the uid of the job."""
READER_ANNOTATION = "fedcore.dev/reader"
"""Annotation with the result of `describe_reader`. The job's ``status.reader`` has it too."""
REPLACES_ANNOTATION = "fedcore.dev/replaces"
"""Annotation by which a user says that a claim holds a copy of the volume with this name."""
RESTORE_CLAIM = "restore the claim from its volume, as docs/guides/storage.md describes"
_POD_FIELDS = (
    "affinity",
    "imagePullSecrets",
    "nodeSelector",
    "priorityClassName",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
    "tolerations",
)
_CONTAINER_FIELDS = ("image", "imagePullPolicy", "resources")
_SELECTING_LABELS = ("fedcore.dev/", "kueue.x-k8s.io/", "scheduling.x-k8s.io/")
"""With these, a reader would count as a pod of the job, or would wait in its queue."""


@dataclass(frozen=True, slots=True)
class ClaimState:
    """What the API server has under the name of a job's claim."""

    exists: bool
    uid: str = ""
    is_being_deleted: bool = False
    volume: str = ""
    """Name of its PersistentVolume; empty until it has one."""
    replaces: str = ""
    """Of `REPLACES_ANNOTATION`."""
    outlives: str = ""
    """uid of the job for which it was created, unless it is deleted with that job."""
    reader: str = ""
    """Of `READER_ANNOTATION`."""


def parse_claim(raw: Mapping[str, Any] | None) -> ClaimState:
    """Parse a PersistentVolumeClaim, given as None if it does not exist."""
    if raw is None:
        return ClaimState(exists=False)
    metadata = raw["metadata"]
    annotations = metadata.get("annotations") or {}
    job_uid = (metadata.get("labels") or {}).get(UID_LABEL, "")
    return ClaimState(
        exists=True,
        uid=metadata.get("uid", ""),
        is_being_deleted="deletionTimestamp" in metadata,
        volume=(raw.get("spec") or {}).get("volumeName", ""),
        replaces=annotations.get(REPLACES_ANNOTATION, ""),
        outlives="" if metadata.get("ownerReferences") else job_uid,
        reader=annotations.get(READER_ANNOTATION, ""),
    )


def has_used_claim(status: Status) -> bool:
    """Return whether a coordinator has run on the job's claim, which may thus hold training."""
    has_reported = status.progress is not None or status.result is not None
    return bool(status.checkpoint_claim) and (has_reported or status.checkpoint_volume is not None)


def is_another_claim(status: Status, claim: ClaimState) -> bool:
    """Return whether a claim has the name of the job's own, but not its files."""
    # The volume counts and not the claim's uid, which a claim that was restored has lost.
    return status.checkpoint_volume not in {None, claim.volume, claim.replaces}


def describe_loss(status: Status, claim: ClaimState | None) -> str:
    """Return why no new pod can reach the run on a job's claim; empty if one can.

    ``claim`` is None if it has not been read. A claim that was never used cannot be lost.
    """
    if claim is None or not has_used_claim(status):
        return ""
    subject = f"the claim {status.checkpoint_claim}"
    if not claim.exists:
        loss = f"{subject} no longer exists"
    elif claim.is_being_deleted:
        # Kubernetes waits for the pods that name it, and starts no other one with it.
        loss = f"{subject} is being deleted"
    elif is_another_claim(status, claim):
        loss = f"{subject} has been replaced by another of that name"
    else:
        return ""
    if status.checkpoint_volume is None:
        return loss
    return f"{loss} (the run was written to the volume {status.checkpoint_volume})"


def describe_reader(coordinator: Mapping[str, Any]) -> str:
    """Return as JSON what a pod that reads the volume takes over from the coordinator's pod.

    With the same ``labels``, and the same fields of ``pod`` and ``container``, it passes the same
    policies and quotas, and reaches the same nodes.
    """
    pod = coordinator["spec"]
    container = pod["containers"][0]
    labels = coordinator["metadata"]["labels"]
    reader = {
        "labels": {key: labels[key] for key in labels if not key.startswith(_SELECTING_LABELS)},
        "pod": {name: pod[name] for name in _POD_FIELDS if name in pod},
        "container": {name: container[name] for name in _CONTAINER_FIELDS},
    }
    return json.dumps(reader, separators=(",", ":"), sort_keys=True)
