"""What ``helm test`` creates: a small job, and for each profile a stand-in coordinator.

The stand-in runs `fedcore.coordinator.preflight` with the coordinator's image, placement, identity,
storage and network policy. A suspended job owns all of it, so deleting that job cleans up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol import acceptance
from fedcore.spec import API_VERSION, KIND
from fedcore_operator.api.profiles import DEFAULT
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim
from fedcore_operator.resources.network_policy import dns_rule, network_policies
from fedcore_operator.resources.pods import STATE_DIR, coordinator_pod, resolve_images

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
_JOB_VOLUMES = ("fedcore-job", "fedcore-key", "fedcore-tls")
"""Volumes with what the operator provides only to a job that starts."""


def preflight_job(profile: str, namespace: str, settings: OperatorSettings) -> Manifest:
    """Return a job that names a profile and never starts."""
    checkpoint = {} if settings.profiles[profile].bucket else {"whenDeleted": "Delete"}
    spec = {
        "suspend": True,
        "workers": {"replicas": 1},
        "coordinator": {"checkpoint": checkpoint},
    }
    return _job(profile, namespace, spec, settings)


def acceptance_job(namespace: str, settings: OperatorSettings) -> Manifest:
    """Return the job of `fedcore.tasks.acceptance`, with the default profile."""
    profile = settings.profiles[DEFAULT]
    # Nothing would delete its run from a bucket.
    checkpoint = {"ephemeral": True} if profile.bucket else {"whenDeleted": "Delete"}
    spec = {
        # The workers' own image may have gigabytes, and this one is pulled anyway.
        "workers": {"replicas": acceptance.WORKERS, "image": profile.coordinator.image},
        "coordinator": {"checkpoint": checkpoint},
        "quorum": {"percent": 100},
        "metrics": {"lingerSeconds": 0},
    }
    return _job(DEFAULT, namespace, spec, settings)


def _job(profile: str, namespace: str, spec: Manifest, settings: OperatorSettings) -> Manifest:
    """Return a job with these parts of a spec. The chart's admission policy demands the rest."""
    task = {"entrypoint": acceptance.ENTRYPOINT}
    spec = {"profile": profile, "rounds": acceptance.ROUNDS, "task": task, **spec}
    # A policy that requires labels of pods may require them of the job and its claim too.
    template = settings.profiles[profile].coordinator.template
    labels = template.get("metadata", {}).get("labels", {})
    labels = {name: value for name, value in labels.items() if "/" not in name}
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"generateName": "helm-test-", "namespace": namespace, "labels": labels},
        "spec": spec,
    }


def preflight_manifests(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return the network policy and the claim, if the job has them, and last the pod."""
    pod = coordinator_pod(job, settings, resolve_images(job, settings), 1, "")
    spec = pod["spec"]
    coordinator = spec["containers"][0]
    command = ["python", "-m", "fedcore.coordinator.preflight"]
    command.append(f"--output={coordinator['terminationMessagePath']}")

    # The coordinator's policy comes first, if there are any. Its pod tries DNS for the workers too.
    manifests = list(network_policies(job, settings)[:1])
    for policy in manifests:
        command.append("--network-policy")
        if dns_rule(settings) not in policy["spec"]["egress"]:
            policy["spec"]["egress"].append(dns_rule(settings))

    claim = checkpoint_claim(job, settings, pod)
    if claim is None:
        command.append(f"--bucket={job.spec.coordinator.checkpoint.url}")
    else:
        command.append(f"--volume={STATE_DIR}")
        manifests.append(claim)

    container = {
        **{field: coordinator[field] for field in _CONTAINER_FIELDS},
        "command": command,
        # If a policy drops the queries, each lookup would otherwise take most of a minute.
        "env": [{"name": "RES_OPTIONS", "value": "timeout:2 attempts:1"}, *coordinator["env"]],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": _without_job_volumes(coordinator["volumeMounts"]),
    }
    spec["containers"] = [container]  # a profile's other containers would never end
    spec["volumes"] = _without_job_volumes(spec["volumes"])
    spec["terminationGracePeriodSeconds"] = 0
    return (*manifests, pod)


def _without_job_volumes(entries: list[Manifest]) -> list[Manifest]:
    return [entry for entry in entries if entry["name"] not in _JOB_VOLUMES]
