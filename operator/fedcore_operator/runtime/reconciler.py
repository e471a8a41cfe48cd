"""The loop around `fedcore_operator.controller.reconcile`: observe a job, decide, write its status,
carry out the actions, post the events.

In this order the operator can be interrupted at any point: the next reconcile continues where it
stopped.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Literal

from fedcore._util.process.log import log_event, log_failure
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.job import RejectedJob, parse_job, with_sites
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.clients.event_recorder import EventRecorder
from fedcore_operator.controller.admission import needs_dry_run, storage_problem
from fedcore_operator.controller.api_responses import dry_run_result, error_class
from fedcore_operator.controller.events import recent_events
from fedcore_operator.controller.observation import JobPods, Observation, parse_pod
from fedcore_operator.controller.progress import belongs_to, poll_address
from fedcore_operator.controller.reconcile import reconcile
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.runtime.executor import ExecutorState
from fedcore_operator.runtime.pod_warnings import PodWarnings
from fedcore_operator.runtime.site_cache import SiteCache

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.controller.observation import DryRunResult, JobPod, ProgressPoll
    from fedcore_operator.controller.reconcile import Decision
    from fedcore_operator.metrics.counters import OperatorCounters
    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.executor import Executor
    from fedcore_operator.runtime.health import Health
    from fedcore_operator.runtime.progress_poller import ProgressPoller
    from fedcore_operator.runtime.work_queue import WorkQueue

_RESYNC_SECONDS = 600.0
"""Time after which a job is read from the API server even if no watch event came."""
_MIN_BACKOFF_SECONDS = 1.0
_MAX_BACKOFF_SECONDS = 60.0
_EVENT_RETRY_SECONDS = 5.0
_MAX_CONCURRENT_READS = 2
"""Reads of all pods of a job: a thousand pods take 50 MB until the cache has reduced them."""


class Reconciler:
    """Reconciles the jobs in the queue. The watches notify ``sites`` of changes."""

    def __init__(
        self,
        kube: KubernetesApi,
        cache: JobCache,
        queue: WorkQueue,
        executor: Executor,
        poller: ProgressPoller,
        health: Health,
        settings: OperatorSettings,
        clock: Callable[[], float],
        counters: OperatorCounters,
    ) -> None:
        self._kube = kube
        self._cache = cache
        self._queue = queue
        self._executor = executor
        self._poller = poller
        self._health = health
        self._settings = settings
        self._clock = clock
        self._counters = counters
        self._warnings = PodWarnings(kube, clock)
        self.sites = SiteCache(kube)
        self._states: dict[JobKey, ExecutorState] = {}
        self._recorders: dict[JobKey, EventRecorder] = {}
        self._unconfirmed: dict[JobKey, Decision] = {}
        """Decisions whose status may have been written although the request failed. If so, their
        events are still due."""
        self._failures: dict[JobKey, int] = {}
        """Consecutive failed reconciles, for the backoff."""
        self._stale: set[JobKey] = set()
        """Jobs to read again before the next reconcile, because the cache may be behind."""
        self._resync_at: dict[JobKey, float] = {}
        self._reads = asyncio.Semaphore(_MAX_CONCURRENT_READS)

    async def run(self, concurrency: int) -> None:
        """Reconcile jobs until cancelled, several at a time."""
        async with asyncio.TaskGroup() as group:
            for _ in range(concurrency):
                group.create_task(self._work())

    async def _work(self) -> None:
        while True:
            key = await self._queue.get()
            try:
                await self._reconcile_or_back_off(key)
            finally:
                self._queue.done(key)
                self._health.reconciled(key)

    async def _reconcile_or_back_off(self, key: JobKey) -> None:
        started = self._clock()
        result = "error"
        try:
            result = await self.reconcile(key)
        except ApiRequestError as error:
            self._counters.reconcile_failed(error_class(error.code))
            again_in = self._back_off(key)
            log_event(
                "pass_failed",
                at="warning",
                job=key.name,
                namespace=key.namespace,
                error=str(error)[:512],
                again_in=again_in,
            )
        except Exception as error:  # noqa: BLE001 - a bug that one job triggers must not stop the others
            self._counters.reconcile_failed("internal")
            log_failure(
                "pass_failed",
                error,
                job=key.name,
                namespace=key.namespace,
                again_in=self._back_off(key),
            )
        else:
            self._failures.pop(key, None)
        self._counters.reconciled(result, self._clock() - started)

    def _back_off(self, key: JobKey) -> float:
        failures = self._failures[key] = self._failures.get(key, 0) + 1
        delay = min(
            _MIN_BACKOFF_SECONDS * 2.0 ** min(failures - 1, 10), _MAX_BACKOFF_SECONDS
        ) * random.uniform(0.8, 1.2)
        self._stale.add(key)
        self._queue.add(key, delay)
        return round(delay, 1)

    async def reconcile(self, key: JobKey) -> Literal["done", "requeue"]:
        """Reconcile a job once; ``requeue`` means that not everything could be done, and that the
        next reconcile follows soon.

        Raises
        ------
        ApiRequestError
            A request failed; the reconcile has to be repeated later.
        """
        raw = self._cache.job(key) if await self._refresh(key) else None
        if raw is None:
            self._forget(key)
            return "done"
        cpu_started = time.process_time()
        job = parse_job(raw)
        state = self._states.setdefault(key, ExecutorState())
        created = (
            raw_pod
            for raw_pod in self._cache.pods(key)
            if self._executor.has_created(job.uid, raw_pod)
        )
        pods = tuple(pod for raw_pod in created if (pod := parse_pod(raw_pod, job.uid)) is not None)
        now = datetime.now(UTC)
        cpu_seconds = time.process_time() - cpu_started
        if not isinstance(job, RejectedJob):
            job = with_bucket(job, self._settings.profiles)
        if not isinstance(job, RejectedJob) and job.spec.workers.sites:
            job = with_sites(
                job,
                await self.sites.read(key.namespace),
                self._executor.credentials.coordinator_key(job),
                now,
            )
        pods = await self._warnings.add(key, pods, now)
        dry_run = await self._dry_run(job) if needs_dry_run(job, self._settings) else None
        failures, absent = (
            tuple(state.create_failures.values()),
            self.sites.absent(key.namespace, now),
        )
        observed = Observation(
            JobPods.of(pods), self._poll(key, job, pods), dry_run, failures, absent
        )
        cpu_started = time.process_time()
        decision = reconcile(job, observed, self._settings, now)
        cpu_seconds += time.process_time() - cpu_started
        log_event(
            "pass",
            at="debug",
            job=key.name,
            namespace=key.namespace,
            pods=len(pods),
            cpu_s=cpu_seconds,
            actions=len(decision.actions),
        )
        unconfirmed = self._unconfirmed.get(key)
        missed = (
            unconfirmed.events
            if unconfirmed is not None and unconfirmed.status == job.status
            else ()
        )
        if decision.status != job.status:
            written = await self._kube.write_status(job, decision.status)
            if written.status.code in {404, 409}:
                # The job was changed or deleted meanwhile, so the decision no longer applies.
                if written.status.code == 409:
                    self._counters.reconcile_failed("conflict")
                self._stale.add(key)
                self._queue.add(key)
                return "requeue"
            if not written.ok:
                self._unconfirmed[key] = replace(decision, events=(*missed, *decision.events))
                raise ApiRequestError(
                    f"cannot write the status: {written.status.message}", written.status.code
                )
            self._cache.store_job(written.body)
            self._counters.status_written(job, decision.status)
        self._unconfirmed.pop(key, None)
        result: Literal["done", "requeue"] = "done"
        delay = (
            None
            if decision.requeue_at is None
            else max(0.0, (decision.requeue_at - datetime.now(UTC)).total_seconds())
        )
        events = [*missed, *recent_events(job, now), *decision.events]
        recorder = self._recorders.setdefault(
            key, EventRecorder(self._kube, self._settings.operator_pod, self._counters.event_posted)
        )
        try:
            if not isinstance(job, RejectedJob) and decision.actions:
                executed = await self._executor.execute(key, job, decision.actions, state)
                events += executed.events
                if executed.namespace_gone:
                    self._forget(key)
                    return "done"
                if executed.requeue_after is not None:
                    result = "requeue"
                    delay = (
                        executed.requeue_after
                        if delay is None
                        else min(delay, executed.requeue_after)
                    )
        finally:
            if not await recorder.post(job, events):
                delay = _EVENT_RETRY_SECONDS if delay is None else min(delay, _EVENT_RETRY_SECONDS)
        if not is_finished(decision.status):
            await self._executor.renew_certificates(key, job, pods)
        until_resync = max(0.0, self._resync_at[key] - self._clock())
        self._queue.add(key, until_resync if delay is None else min(delay, until_resync))
        return result

    async def _refresh(self, key: JobKey) -> bool:
        """Read the job and then its pods, if that is due; return False if the job no longer exists.

        In this order the pods are never older than the status. An older list could lack a pod that
        the status says has started, and the pod would count as deleted.
        """
        resync_due = not self._cache.was_read(key) or self._clock() >= self._resync_at.get(key, 0.0)
        if not resync_due and key not in self._stale:
            return True
        job = await self._kube.get_job(key.namespace, key.name)
        if job.status.code == 404:
            return False
        if not job.ok:
            raise ApiRequestError(job.status.message, job.status.code)
        async with self._reads:
            pods = await self._kube.list_pods(key.namespace, key.name)
            if not pods.ok:
                raise ApiRequestError(pods.status.message, pods.status.code)
            self._cache.store_read(key, job.body, pods.body.get("items") or ())
        self._stale.discard(key)
        if resync_due:
            self._resync_at[key] = self._clock() + _RESYNC_SECONDS * random.uniform(0.9, 1.1)
            if key in self._states:
                self._states[key].applied.clear()  # the objects may have been changed or deleted
            self.sites.forget(key.namespace)
        return True

    async def _dry_run(self, job: Job) -> DryRunResult | None:
        result = None
        for manifest in dry_run_manifests(job, self._settings):
            response = await self._kube.create(manifest, dry_run=True)
            result = dry_run_result(response.status)
            if result is None:
                name = f"{manifest['kind']} {manifest['metadata']['name']}"
                raise ApiRequestError(
                    f"the dry run of {name} failed: {response.status.message}", response.status.code
                )
            if not result.accepted:
                return result
            if response.ok and (problem := storage_problem(job, response.body)) is not None:
                return problem
        return result

    def _poll(
        self, key: JobKey, job: Job | RejectedJob, pods: tuple[JobPod, ...]
    ) -> ProgressPoll | None:
        """Start a poll of the coordinator if one is due, and return the last answer."""
        address = None if is_finished(job.status) else poll_address(job, pods)
        if address is not None:
            self._poller.poll(key, address)
        poll = self._poller.last(key)
        return poll if poll is not None and belongs_to(job, poll.progress) else None

    def _forget(self, key: JobKey) -> None:
        self._cache.forget(key)
        self._states.pop(key, None)
        self._recorders.pop(key, None)
        self._unconfirmed.pop(key, None)
        self._failures.pop(key, None)
        self._stale.discard(key)
        self._resync_at.pop(key, None)
        self._poller.forget(key)
        self._warnings.forget(key)
