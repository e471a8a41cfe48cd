"""What the operator records about a checkpoint volume, so that a client can read it.

The claim has a label and an annotation, with which its run directory can be found and read after
the job has been deleted.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

UID_LABEL = "fedcore.dev/checkpoint-of"
"""Label with the uid of the job."""
READER_ANNOTATION = "fedcore.dev/reader"
"""Annotation with the result of `describe_reader`. The job's ``status.reader`` has it too."""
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
