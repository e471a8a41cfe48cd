"""Add FedCore to a container whose image does not have it.

Only the default profile's worker image is known to contain FedCore. For any other, an init
container copies the runtime out of the coordinator's image, so that both ends of a job have the
same version. The container then starts with `fedcore.shipping.launcher`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.pod_checks import RUNTIME_DIR, find_container
from fedcore_operator.api.names import Role
from fedcore_operator.api.profiles import DEFAULT, profile_of
from fedcore_operator.resources.template_merge import find_pull_secrets, strategic_merge

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.resources.metadata import Manifest

RUNTIME = "fedcore-runtime"
"""Name of the init container, and of its volume."""
_SOURCE_DIR = "/opt/fedcore/runtime"
_SHARED_RESOURCES = ("cpu", "memory", "ephemeral-storage")


def needs_runtime(job: Job, settings: OperatorSettings) -> bool:
    """Return whether the job's code runs in an image that may lack FedCore."""
    profile = profile_of(job, settings.profiles)
    image = job.spec.workers.image or profile.workers.image
    image_of_template = worker_overrides(job, settings).get("image", image)
    return {image, image_of_template} != {settings.profiles[DEFAULT].workers.image}


def worker_overrides(job: Job, settings: OperatorSettings) -> Manifest:
    """Return what the pod templates of the profile and the job set in the worker's container."""
    profile = profile_of(job, settings.profiles)
    template = strategic_merge(profile.workers.template, job.spec.workers.template or {})
    return find_container(template, Role.WORKER)


def add_runtime(
    job: Job, settings: OperatorSettings, image: str, pod: Manifest, group: str = "containers"
) -> Manifest:
    """Return the pod with the runtime of ``image`` in one container.

    This is the first in ``group``, a list of the pod's spec.
    """
    coordinator = profile_of(job, settings.profiles).coordinator
    container = pod["spec"][group][0]
    mount = {"name": RUNTIME, "mountPath": RUNTIME_DIR}
    copier = {
        "name": RUNTIME,
        "image": image,
        "imagePullPolicy": coordinator.image_pull_policy,
        "command": ["cp", "-R", f"{_SOURCE_DIR}/.", RUNTIME_DIR],
        "securityContext": container["securityContext"],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [mount],
    }
    _, *arguments = container["command"]
    changes = {
        "name": container["name"],
        "command": ["python3", f"{RUNTIME_DIR}/launcher.py", *arguments],
        "volumeMounts": [{**mount, "readOnly": True}],
    }
    spec = {group: [changes], "volumes": [{"name": RUNTIME, "emptyDir": {}}]}
    # The copier has the coordinator's image, so it needs its pull secrets.
    spec |= find_pull_secrets(coordinator.template, job.spec.coordinator.template)

    pod = strategic_merge(pod, {"spec": spec})
    # It comes first, because the container may be a sidecar in the same list.
    pod["spec"]["initContainers"] = [copier, *pod["spec"].get("initContainers", ())]
    return pod


def runtime_resources(main_container: Manifest) -> Manifest:
    """Return the resources of the init container: those of the main one, without devices.

    The two never run at once, so the pod needs no more room, and keeps its class of service.
    """
    resources = {}
    for bound in ("requests", "limits"):
        amounts = main_container["resources"].get(bound) or {}
        resources[bound] = {name: amounts[name] for name in _SHARED_RESOURCES if name in amounts}
    return resources
