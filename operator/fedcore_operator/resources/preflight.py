"""What ``helm test`` creates to try a profile: a suspended job, and a pod that takes the place of
its coordinator.

The pod runs `fedcore.coordinator.preflight` with the coordinator's image, placement, identity,
storage and network policy. The job owns all of it, so deleting the job cleans up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec import API_VERSION, KIND
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim
from fedcore_operator.resources.network_policy import dns_rule, network_policies
from fedcore_operator.resources.pods import coordinator_pod, resolve_images

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.resources.metadata import Manifest

_CONTAINER_FIELDS = (
    "name",
    "image",
    "imagePullPolicy",
    "resources",
    "securityContext",
    "terminationMessagePath",
)
_VOLUMES = ("fedcore-run", "tmp")


def preflight_job(profile: str, namespace: str, settings: OperatorSettings) -> Manifest:
    """Return a job that names a profile and never starts."""
    spec = {
        "profile": profile,
        "suspend": True,
        "rounds": 1,
        "task": {"entrypoint": "fedcore.tasks.mnist:numpy_task"},
        "workers": {"replicas": 1},
        "coordinator": {
            "checkpoint": {} if settings.profiles[profile].bucket else {"whenDeleted": "Delete"}
        },
    }
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"generateName": "helm-test-", "namespace": namespace},
        "spec": spec,
    }


def preflight_manifests(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return the network policy and the claim, if the job has them, and last the pod."""
    pod = coordinator_pod(job, settings, resolve_images(job, settings), 1, "")
    claim, url = checkpoint_claim(job, settings, pod), job.spec.coordinator.checkpoint.url
    policies = network_policies(job, settings)[:1]
    for policy in policies:
        # The pod tries DNS for the workers too.
        if dns_rule(settings) not in policy["spec"]["egress"]:
            policy["spec"]["egress"].append(dns_rule(settings))
    (coordinator,) = pod["spec"]["containers"]
    mounts = {
        mount["name"]: mount for mount in coordinator["volumeMounts"] if mount["name"] in _VOLUMES
    }
    options = [
        f"--output={coordinator['terminationMessagePath']}",
        *(["--network-policy"] if policies else []),
        f"--volume={mounts['fedcore-run']['mountPath']}" if url is None else f"--bucket={url}",
    ]
    container = {
        **{field: coordinator[field] for field in _CONTAINER_FIELDS},
        "command": ["python", "-m", "fedcore.coordinator.preflight", *options],
        # If a policy drops the queries, each lookup would otherwise take most of a minute.
        "env": [{"name": "RES_OPTIONS", "value": "timeout:2 attempts:1"}, *coordinator["env"]],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": list(mounts.values()),
    }
    volumes = [volume for volume in pod["spec"]["volumes"] if volume["name"] in _VOLUMES]
    spec = {
        **pod["spec"],
        "containers": [container],
        "volumes": volumes,
        "terminationGracePeriodSeconds": 0,
    }
    return (*policies, *([] if claim is None else [claim]), {**pod, "spec": spec})
