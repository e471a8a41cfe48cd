"""Watch a small job, read its metrics, delete one of its workers, and check its result.

The job waits for that deletion; see `fedcore.tasks.acceptance`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from fedcore._util.process.addresses import host_port
from fedcore.protocol import acceptance
from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import METRICS_PORT
from fedcore_operator.runtime.installation_check.results import (
    START_SECONDS,
    CheckError,
    CheckResult,
    Countdown,
)
from fedcore_operator.runtime.progress_poller import PollFailure, fetch_progress

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.protocol.progress_response import Progress
    from fedcore.spec import Status
    from fedcore.spec.status import JobProblem
    from fedcore_operator.api.job import Job
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.runtime.installation_check.results import Report

_ROUND_SECONDS = 45
"""Time for a round, once the workers are ready."""
_SCRAPE_SECONDS = 120
"""Time for Prometheus to find a new pod and scrape it."""
_TIMEOUT = aiohttp.ClientTimeout(total=10)


class JobCheck:
    """Follows an accepted `fedcore_operator.resources.preflight.acceptance_job` to its end."""

    def __init__(self, kube: KubernetesApi, job: Job, report: Report) -> None:
        self._kube = kube
        self._job = job
        self._report = report

    async def run(self, *, monitored: bool) -> None:
        """Report each step. If the job is ``monitored``, Prometheus must scrape it too.

        Raises
        ------
        CheckError
            A step has failed.
        """
        status = await self._wait_for_status(_has_all_workers, "start")
        self._report(CheckResult("ok", "a job has started, and its workers have registered"))

        coordinator = await self._get_pod(status.coordinator.pod_name)
        address = coordinator["status"]["podIP"]
        async with aiohttp.ClientSession() as session:
            await self._wait_for_held_round(session, address)
            # The coordinator cannot tell our own scrape from that of Prometheus, so ours is last.
            if monitored:
                self._report(await _check_prometheus(session, address))
            self._report(await _check_metrics(session, address))

        await self._delete_held_worker()
        status = await self._wait_for_status(is_finished, "end after a worker was deleted")
        self._report(_check_result(status))

    async def _wait_for_status(self, is_reached: Callable[[Status], bool], goal: str) -> Status:
        """Return the first such status, and meanwhile report what holds the job up."""
        countdown = Countdown(START_SECONDS)
        reported: set[str] = set()
        causes: list[str] = []
        while await countdown.wait():
            response = await self._kube.get_job(self._job.namespace, self._job.name)
            if not response.ok:
                continue
            status = parse_job(response.body).status
            causes = [_describe(problem) for problem in status.problems if _is_unplanned(problem)]
            if status.phase == "Failed":
                outcome = f"the job has failed ({status.reason}): {status.message}"
                raise CheckError("; ".join([outcome, *causes]))
            if is_reached(status):
                return status
            for cause in causes:
                if cause not in reported:
                    reported.add(cause)
                    self._report(CheckResult("waiting", cause))
        raise CheckError("; ".join([f"the job did not {goal} in {START_SECONDS} s", *causes]))

    async def _wait_for_held_round(self, session: aiohttp.ClientSession, address: str) -> None:
        answer = await _wait_for_progress(
            session,
            address,
            lambda progress: progress.round >= acceptance.HELD_ROUND,
            _ROUND_SECONDS,
        )
        if isinstance(answer, PollFailure):
            raise CheckError(
                f"metrics: port {METRICS_PORT} of the coordinator is blocked ({answer}), so jobs "
                "show neither metrics nor progress; allow it from the operator's namespace in your "
                "own network policies and security groups"
            )
        if answer.round < acceptance.HELD_ROUND:
            raise CheckError(f"the job's first round did not end in {_ROUND_SECONDS} s")

    async def _delete_held_worker(self) -> None:
        job = self._job
        name = names.pod_name(job, acceptance.HELD_WORKER, attempt=1)
        uid = (await self._get_pod(name))["metadata"]["uid"]
        # The worker never finishes its round, so it would use up its whole grace period.
        response = await self._kube.delete("Pod", job.namespace, name, uid, grace_seconds=1)
        if not response.ok:
            raise CheckError(f"cannot delete {name}: {response.status.message}")

    async def _get_pod(self, name: str) -> Manifest:
        pod = {"kind": "Pod", "metadata": {"namespace": self._job.namespace, "name": name}}
        response = await self._kube.get(pod)
        if not response.ok:
            raise CheckError(f"the job was disturbed ({response.status.message}); test again")
        return dict(response.body)


def _has_all_workers(status: Status) -> bool:
    return status.coordinator.ready and status.workers.ready == acceptance.WORKERS


def _is_unplanned(problem: JobProblem) -> bool:
    """Return whether a problem concerns a pod, and is not the test's own deletion."""
    return problem.role is not None and problem.reason not in {"Deleted", "Restarting"}


def _describe(problem: JobProblem) -> str:
    values = "coordinator" if problem.role == "coordinator" else "workers"
    advice = f"if this persists, check the values in profiles.default.{values}"
    return f"{problem.reason}: {problem.detail}; {advice}"


async def _wait_for_progress(
    session: aiohttp.ClientSession,
    address: str,
    is_reached: Callable[[Progress], bool],
    seconds: float,
) -> Progress | PollFailure:
    """Return the first such progress of a coordinator, or the last answer when the time is up."""
    countdown = Countdown(seconds)
    while True:
        answer = await fetch_progress(session, address, METRICS_PORT)
        if not isinstance(answer, PollFailure) and is_reached(answer):
            return answer
        if not await countdown.wait():
            return answer


async def _check_prometheus(session: aiohttp.ClientSession, address: str) -> CheckResult:
    answer = await _wait_for_progress(
        session, address, lambda progress: progress.scraped, _SCRAPE_SECONDS
    )
    if not isinstance(answer, PollFailure) and answer.scraped:
        return CheckResult("ok", "Prometheus scrapes the job")
    return CheckResult(
        "error",
        f"metrics: Prometheus has not scraped the job in {_SCRAPE_SECONDS} s; allow its pods in "
        "the value monitoring.from, and set monitoring.labels if it selects monitors by label. If "
        "it should not scrape jobs, set monitoring.monitors=never",
    )


async def _check_metrics(session: aiohttp.ClientSession, address: str) -> CheckResult:
    url = f"http://{host_port(address, METRICS_PORT)}/metrics"
    try:
        async with session.get(url, timeout=_TIMEOUT, raise_for_status=True) as response:
            families = list(text_string_to_metric_families(await response.text()))
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return CheckResult("error", f"metrics: cannot read {url}: {error!r}")

    samples = [sample for family in families for sample in family.samples]
    rounds = sum(sample.value for sample in samples if sample.name == "fedcore_rounds_total")
    expected = acceptance.HELD_ROUND - 1
    if rounds != expected:
        return CheckResult("error", f"metrics: fedcore_rounds_total is {rounds:g}, not {expected}")
    return CheckResult("ok", "the job's metrics can be read, and count its first round")


def _check_result(status: Status) -> CheckResult:
    metrics = () if status.result is None else status.result.metrics
    values = [float(metric.value) for metric in metrics if metric.name == acceptance.METRIC]
    if values != [acceptance.FINAL_VALUE]:
        return CheckResult("error", f"the job's model is {values}, not {acceptance.FINAL_VALUE}")
    return CheckResult("ok", "a deleted worker was replaced, and the job's model is right")
