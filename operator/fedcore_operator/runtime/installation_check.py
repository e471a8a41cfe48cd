"""``helm test``: check that the operator is ready, and try each profile.

A profile is tried from a pod like a job's (`fedcore_operator.resources.preflight`).
Every problem names the value of the chart that fixes it.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import one_line
from fedcore.spec import KIND
from fedcore_operator.api.conditions import ConditionType, condition
from fedcore_operator.api.job import Job, parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import profile_name, with_profile
from fedcore_operator.controller.pending_pods import IMAGE_PULL_ERRORS, STARTING
from fedcore_operator.resources.preflight import preflight_job, preflight_manifests

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore_operator.api.profiles import Profile
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.resources.metadata import Manifest

_PROFILE_SECONDS = 240
"""Enough for an autoscaler to add a node, and less than the five minutes that helm waits."""
_POLL_SECONDS = 0.5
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


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of the output."""

    level: Literal["ok", "waiting", "warning", "error"]
    text: str


async def check_installation(
    kube: KubernetesApi, settings: OperatorSettings, report: Callable[[CheckResult], None]
) -> None:
    """Run all checks, and pass each result to ``report`` as soon as it is known.

    Profiles are tried only if the operator is ready.
    """
    pods = await kube.list_all("Pod", settings.operator_namespace)
    operator = check_operator(pods.body.get("items") or [], settings.operator_namespace)
    report(operator)
    if operator.level != "error":
        await asyncio.gather(
            *(_check_profile(kube, name, settings, report) for name in settings.profiles)
        )


def check_operator(pods: list[Manifest], namespace: str) -> CheckResult:
    """Return whether a pod of the operator is ready, given all pods of its namespace."""
    replicas = [pod for pod in pods if _is_operator(pod)]
    if not replicas:
        return CheckResult(
            "error",
            "the operator has no pod; check the value replicas, and `kubectl get events -n "
            f"{namespace}`",
        )
    for pod in replicas:
        for pod_condition in pod["status"].get("conditions", ()):
            if pod_condition["type"] == "Ready" and pod_condition["status"] == "True":
                return CheckResult("ok", "the operator is ready")
    pod = replicas[0]
    log = f"kubectl logs {pod['metadata']['name']} -n {namespace}"
    return CheckResult("error", f"the operator is not ready ({_pod_state(pod)}); see `{log}`")


def _is_operator(pod: Manifest) -> bool:
    """Return whether a pod belongs to the operator's Deployment, and is not being deleted."""
    if "deletionTimestamp" in pod["metadata"]:
        return False
    labels = pod["metadata"].get("labels") or {}
    # The pod of this test has the operator's labels too, but no hash.
    return OPERATOR_LABELS.items() <= labels.items() and "pod-template-hash" in labels


def namespace_for(profile: Profile, settings: OperatorSettings) -> str | None:
    """Return a namespace in which a profile can be tried.

    Return None if the profile has only patterns, and no known namespace matches them.
    """
    served = settings.namespaces
    candidates = [settings.test_namespace]
    candidates += served or ["default"]
    candidates += [name for name in profile.namespaces if "*" not in name]
    for name in candidates:
        # Jobs are forbidden in the operator's namespace.
        if not name or name == settings.operator_namespace:
            continue
        is_served = not served or name in served
        if is_served and profile.allows(name):
            return name
    return None


async def _check_profile(
    kube: KubernetesApi,
    name: str,
    settings: OperatorSettings,
    report: Callable[[CheckResult], None],
) -> None:
    namespace = namespace_for(settings.profiles[name], settings)
    if namespace is None:
        advice = "set the value test.namespace to a namespace that may use it"
        report(CheckResult("warning", f"profile {name} was not tried; {advice}"))
        return

    def report_profile(result: CheckResult) -> None:
        report(CheckResult(result.level, f"profile {name} in namespace {namespace}: {result.text}"))

    created = await kube.create(preflight_job(name, namespace, settings))
    if not created.ok:
        advice = "create the namespace, or set the value test.namespace"
        report_profile(CheckResult("error", f"{created.status.message}; {advice}"))
        return
    metadata = created.body["metadata"]
    preflight = _Preflight(kube, settings, report_profile)
    try:
        for result in await preflight.run(namespace, metadata["name"]):
            report_profile(result)
    finally:
        await kube.delete(KIND, namespace, metadata["name"], metadata["uid"])


class _Preflight:
    """Tries the profile of one test job, within one deadline.

    Meanwhile, ``report`` is told what its pod is waiting for.
    """

    def __init__(
        self, kube: KubernetesApi, settings: OperatorSettings, report: Callable[[CheckResult], None]
    ) -> None:
        self._kube = kube
        self._settings = settings
        self._report = report
        self._clock = asyncio.get_running_loop().time
        self._deadline = self._clock() + _PROFILE_SECONDS

    async def run(self, namespace: str, name: str) -> list[CheckResult]:
        """Wait for the operator to accept the job, then run the pod."""
        # Wait for the operator's verdict.
        while True:
            response = await self._kube.get_job(namespace, name)
            if response.ok:
                job = parse_job(response.body)
                accepted = condition(job.status, ConditionType.ACCEPTED)
                if accepted is not None:
                    break
            if not await self._wait():
                return [
                    CheckResult("error", "the operator does not process jobs there; see its log")
                ]
        if accepted.status != "True" or not isinstance(job, Job):
            return [
                CheckResult("error", f"jobs are refused ({accepted.reason}): {accepted.message}")
            ]

        # Create the pod and what it needs.
        job = with_profile(job, self._settings.profiles)
        objects = {}
        for manifest in preflight_manifests(job, self._settings):
            response = await self._kube.create(manifest)
            if not response.ok:
                return [CheckResult("error", response.status.message)]
            objects[manifest["kind"]] = dict(response.body)

        profile = profile_name(job)
        claim = objects.get("PersistentVolumeClaim")
        problems = await self._problems(objects["Pod"], claim, profile)
        return list(_results(problems, profile))

    async def _problems(
        self, pod: Manifest, claim: Manifest | None, profile: str
    ) -> dict[str, str]:
        """Return the problem of each check, "" if it has passed, or why the pod cannot run."""
        reported: set[str] = set()
        while True:
            response = await self._kube.get(pod)
            if response.ok:
                pod = dict(response.body)
            status = pod["status"]
            if status["phase"] == "Succeeded":
                termination = status["containerStatuses"][0]["state"]["terminated"]
                return dict(json.loads(termination["message"]))

            state = _pod_state(pod)
            check = _blame(state)
            cause = str(state)
            # A pod without a node may be waiting for its volume, and only events say why.
            if claim is not None and not pod["spec"].get("nodeName"):
                warning = await self._last_warning(claim)
                if warning:
                    state = _PodState(reason="", message=warning)
                    check = "volume"
                    cause = warning

            if status["phase"] == "Failed" or _is_permanent(state):
                return {check: cause}
            if not state.is_normal and cause not in reported:
                reported.add(cause)
                text = f"{check}: {cause}; if this persists, {_remedy(check, profile)}"
                self._report(CheckResult("waiting", text))
            if not await self._wait():
                return {check: cause}

    async def _last_warning(self, claim: Manifest) -> str:
        metadata = claim["metadata"]
        response = await self._kube.list_warnings(metadata["namespace"], metadata["uid"])
        events = response.body.get("items")
        return str(events[-1].get("note", "")) if events else ""

    async def _wait(self) -> bool:
        """Pause before the next request; return False if the time is up."""
        await asyncio.sleep(_POLL_SECONDS)
        return self._clock() < self._deadline


def _results(problems: dict[str, str], profile: str) -> Iterator[CheckResult]:
    for check, problem in problems.items():
        if not problem:
            yield CheckResult("ok", _PASSED[check])
            continue
        text = f"{check}: {problem}; {_remedy(check, profile)}"
        # Jobs also work without an enforced network policy.
        yield CheckResult("warning" if check == "policy" else "error", text)


def _remedy(check: str, profile: str) -> str:
    return _REMEDIES[check].format(profile=f"profiles.{profile}")


@dataclass(frozen=True, slots=True)
class _PodState:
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


def _blame(state: _PodState) -> str:
    """Return the key in `_REMEDIES` for the state of a pod."""
    if _is_about_a_volume(state):
        return "volume"
    if state.reason in IMAGE_PULL_ERRORS:
        return "image"
    return {"CreateContainerConfigError": "env", "Unschedulable": "node"}.get(state.reason, "pod")


def _is_about_a_volume(state: _PodState) -> bool:
    # The scheduler has one reason for all obstacles, and names this one only in its text.
    return "persistentvolume" in state.message.lower().replace(" ", "")


def _is_permanent(state: _PodState) -> bool:
    """Return whether waiting cannot help.

    Other causes may pass: an autoscaler adds a node, or a registry comes back.
    """
    if state.reason in {"InvalidImageName", "ErrImageNeverPull"}:
        return True
    # Kubernetes has no codes for a missing Secret, ConfigMap, key or StorageClass.
    message = one_line(state.message)
    is_missing = message.endswith(" not found")
    if state.reason == "CreateContainerConfigError":
        return is_missing or message.startswith("couldn't find key")
    return not state.reason and is_missing and message.startswith("storageclass")


def _pod_state(pod: Manifest) -> _PodState:
    """Return why a pod is not scheduled or its container does not run; otherwise its phase."""
    status = pod["status"]
    for pod_condition in status.get("conditions", ()):
        if pod_condition["type"] == "PodScheduled" and pod_condition["status"] != "True":
            return _PodState(pod_condition.get("reason", ""), pod_condition.get("message", ""))
    for container in status.get("containerStatuses", ()):
        for state in container["state"].values():
            if "reason" in state:
                return _PodState(state["reason"], state.get("message", ""))
    return _PodState(status["phase"])
