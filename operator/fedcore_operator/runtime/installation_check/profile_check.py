"""Try a profile from a pod like a coordinator's (`fedcore_operator.resources.preflight`)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from fedcore_operator.api.profile_defaults import with_profile
from fedcore_operator.api.profiles import profile_name
from fedcore_operator.controller.pending_pods import IMAGE_PULL_ERRORS
from fedcore_operator.resources.preflight import preflight_manifests
from fedcore_operator.runtime.installation_check.pod_states import PodState, pod_state
from fedcore_operator.runtime.installation_check.results import (
    START_SECONDS,
    CheckError,
    CheckResult,
    Countdown,
)

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.runtime.installation_check.results import Report

_REMEDIES = {
    "policy": (
        "either the network plugin does not enforce network policies, or "
        "{profile}.coordinator.egress allows that"
    ),
    "dns": "add the pods or the address of the cluster's DNS to the value dns",
    "volume": "set {profile}.checkpointVolume.storageClass to a class that can provide a volume",
    "bucket": (
        "check the values egress, serviceAccountName and env in {profile}.coordinator, and "
        "{profile}.bucket"
    ),
    "image": "check the values {profile}.coordinator.image and imagePullSecrets",
    "env": (
        "create what {profile}.coordinator.env refers to in this namespace, or correct that value"
    ),
    "node": (
        "check the values resources, nodeSelector, affinity and tolerations in "
        "{profile}.coordinator"
    ),
    "pod": "check the values image, resources and env in {profile}.coordinator",
}
_PASSED = {
    "policy": "its network policy is enforced",
    "dns": "DNS resolves the names of Services",
    "volume": "its volume is writable",
    "bucket": "its bucket is writable and supports conditional writes",
}


async def check_profile(
    kube: KubernetesApi, job: Job, settings: OperatorSettings, report: Report
) -> None:
    """Run the pod of a `preflight_job`, and report its results.

    Raises
    ------
    CheckError
        The pod cannot run.
    """
    job = with_profile(job, settings.profiles)
    objects = {}
    for manifest in preflight_manifests(job, settings):
        response = await kube.create(manifest)
        if not response.ok:
            raise CheckError(response.status.message)
        objects[manifest["kind"]] = dict(response.body)

    profile = profile_name(job)
    claim = objects.get("PersistentVolumeClaim")
    problems = await _wait_for_pod(kube, objects["Pod"], claim, profile, report)
    for check, problem in problems.items():
        report(judge(check, problem, profile))


def judge(check: str, problem: str, profile: str) -> CheckResult:
    """Return the result of one of the pod's checks; ``problem`` is empty if it has passed."""
    if not problem:
        return CheckResult("ok", _PASSED[check])
    text = f"{check}: {problem}; {_remedy(check, profile)}"
    # Jobs also work without an enforced network policy.
    return CheckResult("warning" if check == "policy" else "error", text)


async def _wait_for_pod(
    kube: KubernetesApi, pod: Manifest, claim: Manifest | None, profile: str, report: Report
) -> dict[str, str]:
    """Return the problem of each check, "" if it has passed, or why the pod cannot run.

    Meanwhile, ``report`` is told what the pod is waiting for.
    """
    countdown = Countdown(START_SECONDS)
    reported: set[str] = set()
    while True:
        response = await kube.get(pod)
        if response.ok:
            pod = dict(response.body)
        status = pod["status"]
        if status["phase"] == "Succeeded":
            termination = status["containerStatuses"][0]["state"]["terminated"]
            return dict(json.loads(termination["message"]))

        state = pod_state(pod)
        check = _blame(state)
        # A pod without a node may be waiting for its volume, and only events say why.
        if claim is not None and not pod["spec"].get("nodeName"):
            warning = await _last_warning(kube, claim)
            if warning:
                state = PodState(reason="", message=warning)
                check = "volume"

        cause = str(state)
        if status["phase"] == "Failed" or state.is_permanent:
            return {check: cause}
        if not state.is_normal and cause not in reported:
            reported.add(cause)
            text = f"{check}: {cause}; if this persists, {_remedy(check, profile)}"
            report(CheckResult("waiting", text))
        if not await countdown.wait():
            return {check: cause}


async def _last_warning(kube: KubernetesApi, claim: Manifest) -> str:
    metadata = claim["metadata"]
    response = await kube.list_warnings(metadata["namespace"], metadata["uid"])
    events = response.body.get("items")
    return str(events[-1].get("note", "")) if events else ""


def _remedy(check: str, profile: str) -> str:
    return _REMEDIES[check].format(profile=f"profiles.{profile}")


def _blame(state: PodState) -> str:
    """Return the key in `_REMEDIES` for the state of a pod."""
    if state.is_about_a_volume:
        return "volume"
    if state.reason in IMAGE_PULL_ERRORS:
        return "image"
    return {"CreateContainerConfigError": "env", "Unschedulable": "node"}.get(state.reason, "pod")
