"""Why a pod does not run, and whether waiting can help."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.text import one_line
from fedcore_operator.controller.pending_pods import IMAGE_PULL_ERRORS, STARTING

if TYPE_CHECKING:
    from fedcore_operator.resources.metadata import Manifest


@dataclass(frozen=True, slots=True)
class PodState:
    """A reason and a message from Kubernetes, either of which may be empty."""

    reason: str
    message: str = ""

    def __str__(self) -> str:
        return one_line(f"{self.reason}: {self.message}").strip(": ")

    @property
    def is_normal(self) -> bool:
        """Whether every pod passes through this state."""
        if self.reason == "Completed":
            return True
        return self.reason in {*STARTING, "Pending", "Running"} and not self.message

    @property
    def is_about_a_volume(self) -> bool:
        """Whether the pod waits for a volume."""
        # The scheduler has one reason for all obstacles, and names this one only in its text.
        return "persistentvolume" in self.message.lower().replace(" ", "")

    @property
    def is_permanent(self) -> bool:
        """Whether waiting cannot help.

        Other causes may pass: an autoscaler adds a node, or a registry comes back.
        """
        if self.reason in {"InvalidImageName", "ErrImageNeverPull"}:
            return True
        # Kubernetes has no codes for a missing image, Secret, ConfigMap, key or StorageClass.
        message = one_line(self.message)
        is_missing = message.endswith(" not found")
        if self.reason in IMAGE_PULL_ERRORS:
            return is_missing
        if self.reason == "CreateContainerConfigError":
            return is_missing or message.startswith("couldn't find key")
        return not self.reason and is_missing and message.startswith("storageclass")


def pod_state(pod: Manifest) -> PodState:
    """Return why a pod is not scheduled or its container does not run; otherwise its phase."""
    status = pod["status"]
    for pod_condition in status.get("conditions", ()):
        if pod_condition["type"] == "PodScheduled" and pod_condition["status"] != "True":
            return PodState(pod_condition.get("reason", ""), pod_condition.get("message", ""))
    for container in status.get("containerStatuses", ()):
        for state in container["state"].values():
            if "reason" in state:
                return PodState(state["reason"], state.get("message", ""))
    return PodState(status["phase"])
