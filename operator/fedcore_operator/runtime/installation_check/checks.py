"""Check that the operator is ready, try each profile, and then run a job."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from fedcore.spec import KIND
from fedcore_operator.api.conditions import ConditionType, condition
from fedcore_operator.api.job import Job, parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import DEFAULT
from fedcore_operator.resources.preflight import acceptance_job, preflight_job
from fedcore_operator.runtime.installation_check.job_check import JobCheck
from fedcore_operator.runtime.installation_check.pod_states import pod_state
from fedcore_operator.runtime.installation_check.profile_check import check_profile
from fedcore_operator.runtime.installation_check.results import (
    START_SECONDS,
    CheckError,
    CheckResult,
    Countdown,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from fedcore_operator.api.profiles import Profile
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.runtime.installation_check.results import Report


async def check_installation(
    kube: KubernetesApi, settings: OperatorSettings, report: Report
) -> None:
    """Run all checks, and pass each result to ``report`` as soon as it is known.

    Profiles are tried only if the operator is ready.
    """
    pods = await kube.list_all("Pod", settings.operator_namespace)
    operator = check_operator(pods.body.get("items") or [], settings.operator_namespace)
    report(operator)
    if operator.level != "error":
        await asyncio.gather(
            *(_try_profile(kube, name, settings, report) for name in settings.profiles)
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
    return CheckResult("error", f"the operator is not ready ({pod_state(pod)}); see `{log}`")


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


async def _try_profile(
    kube: KubernetesApi, name: str, settings: OperatorSettings, report: Report
) -> None:
    """Try a profile with one pod. If that works, and it is the default, also run a job with it."""
    namespace = namespace_for(settings.profiles[name], settings)
    if namespace is None:
        advice = "set the value test.namespace to a namespace that may use it"
        report(CheckResult("warning", f"profile {name} was not tried; {advice}"))
        return
    levels = set()

    def report_profile(result: CheckResult) -> None:
        levels.add(result.level)
        report(CheckResult(result.level, f"profile {name} in namespace {namespace}: {result.text}"))

    try:
        async with _accepted(kube, preflight_job(name, namespace, settings)) as job:
            await check_profile(kube, job, settings, report_profile)
        # The workers of other profiles may need expensive nodes.
        if name == DEFAULT and "error" not in levels:
            async with _accepted(kube, acceptance_job(namespace, settings)) as job:
                await JobCheck(kube, job, report_profile).run(monitored=settings.metrics_monitored)
    except CheckError as error:
        report_profile(CheckResult("error", str(error)))


@asynccontextmanager
async def _accepted(kube: KubernetesApi, manifest: Manifest) -> AsyncIterator[Job]:
    """Create a job, yield it when the operator has accepted it, and then delete it."""
    created = await kube.create(manifest)
    if not created.ok:
        advice = "create the namespace, or set the value test.namespace"
        raise CheckError(f"{created.status.message}; {advice}")
    job = parse_job(created.body)
    try:
        yield await _wait_for_verdict(kube, job.namespace, job.name)
    finally:
        await kube.delete(KIND, job.namespace, job.name, job.uid)


async def _wait_for_verdict(kube: KubernetesApi, namespace: str, name: str) -> Job:
    countdown = Countdown(START_SECONDS)
    while await countdown.wait():
        response = await kube.get_job(namespace, name)
        if not response.ok:
            continue
        job = parse_job(response.body)
        accepted = condition(job.status, ConditionType.ACCEPTED)
        if accepted is None:
            continue
        if accepted.status != "True" or not isinstance(job, Job):
            raise CheckError(f"jobs are refused ({accepted.reason}): {accepted.message}")
        return job
    raise CheckError("the operator does not process jobs there; see its log")
