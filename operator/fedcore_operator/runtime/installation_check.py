"""``helm test``: check that the operator is ready, and try each profile from a pod like a job's
(`fedcore_operator.resources.preflight`).

Every problem names the value of the chart that fixes it.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from fedcore._util.text import one_line
from fedcore.spec import KIND
from fedcore_operator.api.conditions import ConditionType, condition
from fedcore_operator.api.job import Job, parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import profile_name, with_bucket
from fedcore_operator.controller.pending_pods import IMAGE_PULL_ERRORS, STARTING
from fedcore_operator.resources.preflight import preflight_job, preflight_manifests

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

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
    """Return whether a pod of the operator's Deployment is ready, given all pods of
    its namespace.
    """
    ours = [
        pod
        for pod in pods
        if OPERATOR_LABELS.items() <= (labels := pod["metadata"].get("labels") or {}).items()
        # The pod of this test has no hash.
        if "pod-template-hash" in labels and "deletionTimestamp" not in pod["metadata"]
    ]
    if not ours:
        return CheckResult(
            "error",
            (
                "the operator has no pod; check the value replicas, and `kubectl get events -n "
                f"{namespace}`"
            ),
        )
    if any(
        one["type"] == "Ready" and one["status"] == "True"
        for pod in ours
        for one in pod["status"].get("conditions", ())
    ):
        return CheckResult("ok", "the operator is ready")
    log = f"kubectl logs {ours[0]['metadata']['name']} -n {namespace}"
    return CheckResult("error", f"the operator is not ready ({_pod_state(ours[0])}); see `{log}`")


def namespace_for(profile: Profile, settings: OperatorSettings) -> str | None:
    """Return a namespace in which a profile can be tried; None if it has only patterns, and no
    known namespace matches them.
    """
    served = settings.namespaces
    candidates = (
        settings.test_namespace,
        *(served or ("default",)),
        *(name for name in profile.namespaces if "*" not in name),
    )
    usable = (
        name
        for name in candidates
        if name and name != settings.operator_namespace and (not served or name in served)
    )
    return next((name for name in usable if profile.allows(name)), None)


async def _check_profile(
    kube: KubernetesApi,
    name: str,
    settings: OperatorSettings,
    report: Callable[[CheckResult], None],
) -> None:
    namespace = namespace_for(settings.profiles[name], settings)
    if namespace is None:
        report(
            CheckResult(
                "warning",
                (
                    f"profile {name} was not tried; set the value test.namespace to a namespace "
                    "that may use it"
                ),
            )
        )
        return

    def report_profile(result: CheckResult) -> None:
        report(CheckResult(result.level, f"profile {name} in namespace {namespace}: {result.text}"))

    created = await kube.create(preflight_job(name, namespace, settings))
    if not created.ok:
        report_profile(
            CheckResult(
                "error",
                f"{created.status.message}; create the namespace, or set the value test.namespace",
            )
        )
        return
    metadata = created.body["metadata"]
    try:
        for result in await _Preflight(kube, settings, report_profile).run(
            namespace, metadata["name"]
        ):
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
        while True:
            response = await self._kube.get_job(namespace, name)
            job = parse_job(response.body) if response.ok else None
            if (
                job is not None
                and (accepted := condition(job.status, ConditionType.ACCEPTED)) is not None
            ):
                break
            if not await self._wait():
                return [
                    CheckResult("error", "the operator does not process jobs there; see its log")
                ]
        if accepted.status != "True" or not isinstance(job, Job):
            return [
                CheckResult("error", f"jobs are refused ({accepted.reason}): {accepted.message}")
            ]
        objects = {}
        for manifest in preflight_manifests(
            with_bucket(job, self._settings.profiles), self._settings
        ):
            response = await self._kube.create(manifest)
            if not response.ok:
                return [CheckResult("error", response.status.message)]
            objects[manifest["kind"]] = dict(response.body)
        profile = profile_name(job)
        return list(
            _results(
                await self._problems(objects["Pod"], objects.get("PersistentVolumeClaim"), profile),
                profile,
            )
        )

    async def _problems(
        self, pod: Manifest, claim: Manifest | None, profile: str
    ) -> dict[str, str]:
        """Return what the pod reports when it ends, or why it does not."""
        reported: set[str] = set()
        while True:
            response = await self._kube.get(pod)
            pod = dict(response.body) if response.ok else pod
            if pod["status"]["phase"] == "Succeeded":
                return dict(
                    json.loads(
                        pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"]
                    )
                )
            warning = (
                ""
                if claim is None or pod["spec"].get("nodeName")
                else await self._last_warning(claim)
            )
            state = _PodState(reason="", message=warning) if warning else _pod_state(pod)
            check = "volume" if warning else _blame(state)
            cause = warning or str(state)
            if pod["status"]["phase"] == "Failed" or _is_permanent(state):
                return {check: cause}
            if not state.is_normal and cause not in reported:
                reported.add(cause)
                self._report(
                    CheckResult(
                        "waiting", f"{check}: {cause}; if this persists, {_remedy(check, profile)}"
                    )
                )
            if not await self._wait():
                return {check: cause}

    async def _last_warning(self, claim: Manifest) -> str:
        response = await self._kube.list_warnings(
            claim["metadata"]["namespace"], claim["metadata"]["uid"]
        )
        return next(
            (str(event.get("note", "")) for event in reversed(response.body.get("items") or ())), ""
        )

    async def _wait(self) -> bool:
        """Pause before the next request; return False if the time is up."""
        await asyncio.sleep(_POLL_SECONDS)
        return self._clock() < self._deadline


def _results(problems: Mapping[str, str], profile: str) -> Iterator[CheckResult]:
    for check, problem in problems.items():
        if not problem:
            yield CheckResult("ok", _PASSED[check])
        else:
            yield CheckResult(
                "warning" if check == "policy" else "error",
                f"{check}: {problem}; {_remedy(check, profile)}",
            )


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
    """Return why a pod is not scheduled, or why its container waits or has ended; otherwise its
    phase.
    """
    status = pod["status"]
    causes: list[Mapping[str, Any]] = [
        *(
            one
            for one in status.get("conditions", ())
            if one["type"] == "PodScheduled" and one["status"] != "True"
        ),
        *(
            state
            for container in status.get("containerStatuses", ())
            for state in container["state"].values()
            if "reason" in state
        ),
    ]
    if not causes:
        return _PodState(str(status["phase"]))
    return _PodState(causes[0].get("reason", ""), causes[0].get("message", ""))
