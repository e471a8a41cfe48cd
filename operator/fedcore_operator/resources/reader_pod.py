"""The pod that sends the model of an earlier job from its volume to a new job's coordinator.

The coordinator does not mount that volume. A link on it could expose the coordinator's credentials,
and the mount would block the claim's deletion and tie the new job to its zone. This pod has no
credentials, may reach only the coordinator, and is deleted as soon as that has its copy.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from fedcore_operator.api import names
from fedcore_operator.resources.metadata import Manifest, child_metadata

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore_operator.api.job import Job

_VOLUME_DIR = "/mnt/earlier"


def reader_pod(job: Job, status: Status, host: str, certificate: str) -> Manifest:
    """Return the reader for the current coordinator, given its address and its certificate."""
    started_from = status.started_from
    assert started_from is not None
    assert started_from.volume is not None
    assert status.reader is not None
    volume = started_from.volume
    # It runs this job's image, on the nodes and as the user of the earlier job's coordinator.
    own = json.loads(status.reader)
    placement = json.loads(volume.reader)["pod"]
    placement["imagePullSecrets"] = own["pod"].get("imagePullSecrets", [])

    options = {
        "volume": _VOLUME_DIR,
        "file": volume.path,
        "sha256": started_from.sha256,
        "host": host,
        "port": names.START_MODEL_PORT,
        "certificate": certificate,
    }
    container = {
        **own["container"],
        "name": names.READER,
        "command": ["python", "-m", "fedcore.coordinator.start_model.sender"],
        "args": [f"--{name}={value}" for name, value in options.items()],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "volumeMounts": [{"name": "earlier", "mountPath": _VOLUME_DIR, "readOnly": True}],
    }
    # Unless the claim is read-only too, the kubelet gives all its files to `fsGroup`.
    claim = {"claimName": volume.claim, "readOnly": True}
    spec = {
        **placement,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "containers": [container],
        "volumes": [{"name": "earlier", "persistentVolumeClaim": claim}],
    }
    name = names.reader_name(job, status.coordinator.attempt)
    metadata = child_metadata(job, name, {names.ROLE_LABEL: names.READER})
    metadata["labels"] = own["labels"] | metadata["labels"]
    # The namespace's default ServiceAccount may have a cloud role.
    metadata["annotations"] = {"eks.amazonaws.com/skip-containers": names.READER}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
