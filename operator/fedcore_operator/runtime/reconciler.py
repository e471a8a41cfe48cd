"""The loop that reconciles jobs: observe, decide, write the status, act, and post the events.

In this order the operator can be interrupted at any point: the next reconcile continues where it
stopped.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal

from fedcore._util.process.log import log_event, log_failure
from fedcore.spec import KIND
from fedcore.spec.retained_claim import parse_claim
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.job import Job, last_accepted, parse_job, with_sites
from fedcore_operator.api.names import workload_name
from fedcore_operator.api.profile_defaults import with_profile
from fedcore_operator.api.start_model import needs_other_jobs, with_source_claim, with_start_model
from fedcore_operator.clients.event_recorder import EventRecorder
from fedcore_operator.controller.admission import needs_dry_run, storage_problem
from fedcore_operator.controller.api_responses import dry_run_result, error_class
from fedcore_operator.controller.events import recent_events
from fedcore_operator.controller.kueue.admission import find_request, objects_to_read
from fedcore_operator.controller.observation import JobPods, Observation, parse_reader
from fedcore_operator.controller.progress import belongs_to, poll_address
from fedcore_operator.controller.reconcile import reconcile
from fedcore_operator.controller.signatures import parse_signed_pod
from fedcore_operator.controller.stranded_workers import is_stranded
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.resources.metadata import controller_of, kind_and_name
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.secrets import pod_secret
from fedcore_operator.resources.worker_data import data_claims
from fedcore_operator.resources.worker_state import has_optional_volumes, probe_claim
from fedcore_operator.runtime.executor import Execution, ExecutorState
from fedcore_operator.runtime.kueue import ClusterObjectReader
from fedcore_operator.runtime.pod_warnings import PodWarnings
from fedcore_operator.runtime.site_cache import SiteCache

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.spec.retained_claim import ClaimState
    from fedcore_operator.api.job import RejectedJob, StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.controller.events import KubeEvent
    from fedcore_operator.controller.observation import DryRunResult, JobPod, ProgressPoll
    from fedcore_operator.controller.reconcile import Decision
    from fedcore_operator.metrics.counters import OperatorCounters
    from fedcore_operator.runtime.cache import JobCache, JobKey, RawObject
    from fedcore_operator.runtime.executor import Executor
    from fedcore_operator.runtime.health import Health
    from fedcore_operator.runtime.progress_poller import ProgressPoller
    from fedcore_operator.runtime.work_queue import WorkQueue

_RESYNC_SECONDS = 600.0
"""Time after which a job is read from the API server even if no watch event came."""
_MIN_BACKOFF_SECONDS = 1.0
_MAX_BACKOFF_SECONDS = 60.0
_EVENT_RETRY_SECONDS = 5.0
_SHARED_MODES = frozenset({"ReadOnlyMany", "ReadWriteMany"})
_MAX_CONCURRENT_READS = 2
"""Reads of all pods of a job: a thousand pods take 50 MB until the cache has reduced them."""


def _child_kinds(job: StoredJob, settings: OperatorSettings) -> list[str]:
    """Return the kinds of a job's children that the operator reads."""
    kinds = ["Service", "NetworkPolicy", "PodDisruptionBudget", "Pod"]
    # Other clusters may not know these kinds.
    if settings.gang_scheduler:
        kinds.insert(0, "PodGroup")
    # A job can have left its queue only by being stopped or requeued, or after its end.
    status = job.status
    if status.queue or status.workload or status.attempt_base > 1:
        kinds.insert(0, "Workload")
    return kinds


@dataclass(slots=True)
class _JobMemory:
    """What the reconciler remembers of a job. All of it may be lost at any time."""

    recorder: EventRecorder
    executor: ExecutorState = field(default_factory=ExecutorState)
    unconfirmed: Decision | None = None
    """A decision whose status may have been written although the request failed. If so, its events
    are still due."""
    failures: int = 0
    """Consecutive failed reconciles, for the backoff."""
    is_stale: bool = False
    """Whether to read the job again before the next reconcile, because the cache may be behind."""
    resync_at: float = 0.0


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
        self._cluster_objects = ClusterObjectReader(kube, clock)
        self._memories: dict[JobKey, _JobMemory] = {}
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
        self._counters.reconciled(result, self._clock() - started)

    def _back_off(self, key: JobKey) -> float:
        """Queue a job whose reconcile has failed, and return the delay in seconds."""
        memory = self._memory(key)
        delay = min(_MIN_BACKOFF_SECONDS * 2.0 ** min(memory.failures, 10), _MAX_BACKOFF_SECONDS)
        delay *= random.uniform(0.8, 1.2)
        memory.failures += 1
        memory.is_stale = True
        self._queue.add(key, delay)
        return round(delay, 1)

    async def reconcile(self, key: JobKey) -> Literal["done", "requeue"]:
        """Reconcile a job once.

        ``requeue`` means that not everything could be done, and that the next reconcile follows
        soon.

        Raises
        ------
        ApiRequestError
            A request failed; the reconcile has to be repeated later.
        """
        # 1. Observe.
        memory = self._memory(key)
        exists = await self._refresh(key, memory)
        raw = self._cache.job(key)
        if not exists or raw is None:
            self._forget(key)
            return "done"
        now = datetime.now(UTC)
        job, observed = await self._observe(key, parse_job(raw), memory.executor, now)

        # 2. Decide.
        cpu_started = time.process_time()
        decision = reconcile(job, observed, self._settings, now)
        log_event(
            "pass",
            at="debug",
            job=key.name,
            namespace=key.namespace,
            pods=len(observed.pods.all),
            cpu_s=time.process_time() - cpu_started,
            actions=len(decision.actions),
        )

        # 3. Write the status. If the last write seemed to fail but arrived, its events are due.
        missed_events: tuple[KubeEvent, ...] = ()
        if memory.unconfirmed is not None and memory.unconfirmed.status == job.status:
            missed_events = memory.unconfirmed.events
        try:
            is_written = await self._write_status(job, decision)
        except ApiRequestError:
            memory.unconfirmed = replace(decision, events=missed_events + decision.events)
            raise
        if not is_written:
            memory.is_stale = True
            self._queue.add(key)
            return "requeue"
        memory.unconfirmed = None

        # 4. Act, and 5. post the events, even if an action fails.
        events = [*missed_events, *recent_events(observed.last_accepted or job, now)]
        events += decision.events
        execution = Execution(job, memory.executor, events)
        try:
            await self._executor.execute(execution, decision.actions)
        finally:
            if not await memory.recorder.post(job, execution.events):
                self._queue.add(key, _EVENT_RETRY_SECONDS)
        if execution.namespace_gone:
            self._forget(key)
            return "done"
        if not is_finished(decision.status):
            await self._executor.renew_certificates(job, observed.pods.all)

        memory.failures = 0

        # 6. Plan the next reconcile. The queue keeps the earliest of these times.
        self._queue.add(key, max(0.0, memory.resync_at - self._clock()))
        if decision.requeue_at is not None:
            delay = decision.requeue_at - datetime.now(UTC)
            self._queue.add(key, max(0.0, delay.total_seconds()))
        if execution.requeue_after is None:
            return "done"
        self._queue.add(key, execution.requeue_after)
        return "requeue"

    async def _refresh(self, key: JobKey, memory: _JobMemory) -> bool:
        """Read the job and then its children, if that is due; return False if it no longer exists.

        In this order the pods are never older than the status. An older list could lack a pod that
        the status says has started, and the pod would count as deleted.
        """
        is_resync = not self._cache.was_read(key) or self._clock() >= memory.resync_at
        if not is_resync and not memory.is_stale:
            return True
        job = await self._kube.get_job(key.namespace, key.name)
        if job.status.code == 404:
            return False
        if not job.ok:
            raise ApiRequestError(job.status.message, job.status.code)

        async with self._reads:
            children: list[RawObject] = []
            for kind in _child_kinds(parse_job(job.body), self._settings):
                response = await self._kube.list_children(kind, key.namespace, key.name)
                # 404: Kueue or the gang scheduler is not installed, which the dry run reports.
                if not response.ok and response.status.code != 404:
                    raise ApiRequestError(response.status.message, response.status.code)
                # The items of a list do not say their kind.
                children += [{**item, "kind": kind} for item in response.body.get("items") or ()]
            self._cache.store_read(key, job.body, children)

        memory.is_stale = False
        if is_resync:
            memory.resync_at = self._clock() + _RESYNC_SECONDS * random.uniform(0.9, 1.1)
            memory.executor.pods_with_secret.clear()  # a Secret may have been deleted
            memory.executor.checked_volume = ""  # what refused the patch may be gone
            self.sites.forget(key.namespace)
        return True

    async def _observe(
        self, key: JobKey, job: Job | RejectedJob, state: ExecutorState, now: datetime
    ) -> tuple[Job | RejectedJob, Observation]:
        """Return the job with its claim, bucket and sites, and all else that a decision needs."""
        credentials = self._executor.credentials
        pods = []
        readers = []
        objects = []
        for child in self._cache.children(key):
            if child["kind"] == "Pod":
                signature = credentials.pod_signature(job.uid, child["metadata"]["name"])
                if pod := parse_signed_pod(child, job.uid, signature):
                    pods.append(pod)
                elif reader := parse_reader(child, job.uid):
                    readers.append(reader)
            elif controller_of(child).get("uid") == job.uid:
                objects.append(child)

        claim = await self._read_claim(job)
        accepted = last_accepted(job)
        if accepted is not None:
            accepted = await self._resolve(replace(accepted, claim=claim), now)
        if isinstance(job, Job):
            job = await self._resolve(replace(job, claim=claim), now)
        dry_run = await self._dry_run(job) if needs_dry_run(job, self._settings) else None
        references = set()
        for version in (job, accepted):
            if isinstance(version, Job):
                references |= objects_to_read(version, objects, self._settings)
        cluster_objects, read_errors = await self._cluster_objects.read(references)
        job_pods = JobPods.of(await self._warnings.add(key, tuple(pods), now))
        return job, Observation(
            job_pods,
            poll=self._poll(key, job, job_pods.all),
            dry_run=dry_run,
            create_failures=tuple(state.create_failures.values()),
            absent_sites=self.sites.absent(key.namespace, now),
            site_refusals=self.sites.refusals(key.namespace, key.name),
            objects=tuple(objects),
            pods_with_secret=frozenset(state.pods_with_secret),
            last_accepted=accepted,
            cluster_objects=cluster_objects,
            read_errors=read_errors,
            readers=tuple(readers),
            checked_volume=state.checked_volume,
            shared_claims=await self._find_shared_claims(accepted, job_pods),
        )

    async def _find_shared_claims(self, job: Job | None, pods: JobPods) -> frozenset[str]:
        """Read the data claims of stranded workers, and return those that tie them to no node."""
        if job is None:
            return frozenset()
        names: set[str] = set()
        for pod in pods.all:
            if pod.index is not None and is_stranded(pod):
                names |= data_claims(job, pod.index)
        shared = set()
        for name in names:
            claim = await self._get_claim(job.namespace, name)
            if claim is not None and _SHARED_MODES.intersection(claim["spec"]["accessModes"]):
                shared.add(name)
        return frozenset(shared)

    async def _resolve(self, job: Job, now: datetime) -> Job:
        """Return the job with what its profile, earlier jobs and the FederatedSites add to it."""
        job = await self._with_profile(job)
        others = await self._read_jobs(job.namespace) if needs_other_jobs(job) else []
        job = with_start_model(job, others)
        for other in others:
            if job.started_from is not None and job.started_from.uid == other.uid:
                job = with_source_claim(job, other, await self._read_claim(other))
        if not job.spec.workers.sites:
            return job
        registered = await self.sites.read(job.namespace)
        return with_sites(job, registered, self._executor.credentials.coordinator_key(job), now)

    async def _with_profile(self, job: Job) -> Job:
        """Return the job with its profile, but without optional volumes that cannot be had."""
        complete = with_profile(job, self._settings.profiles)
        if job.status.start_time is not None or not has_optional_volumes(complete):
            return complete
        response = await self._kube.create(probe_claim(complete), dry_run=True)
        result = dry_run_result(response.status, "PersistentVolumeClaim")
        if result is None:
            message = f"the dry run of a state claim failed: {response.status.message}"
            raise ApiRequestError(message, response.status.code)
        # The API server fills in the default StorageClass. A quota may forbid claims altogether.
        lacks_class = response.ok and not response.body["spec"].get("storageClassName")
        has_storage = result.accepted and not lacks_class
        return with_profile(job, self._settings.profiles, has_storage=has_storage)

    async def _read_claim(self, job: StoredJob) -> ClaimState | None:
        """Read the claim with a job's run; None if it has none.

        It is never cached: a coordinator on the wrong claim would start again from round 1.
        """
        if not job.status.checkpoint_claim:
            return None
        return parse_claim(await self._get_claim(job.namespace, job.status.checkpoint_claim))

    async def _get_claim(self, namespace: str, name: str) -> Mapping[str, Any] | None:
        metadata = {"namespace": namespace, "name": name}
        response = await self._kube.get({"kind": "PersistentVolumeClaim", "metadata": metadata})
        if not response.ok and response.status.code != 404:
            raise ApiRequestError(response.status.message, response.status.code)
        return response.body if response.ok else None

    async def _read_jobs(self, namespace: str) -> list[StoredJob]:
        """Read the jobs of a namespace. The cache may not know yet that the last one has ended."""
        async with self._reads:
            response = await self._kube.list_all(KIND, namespace)
            if not response.ok:
                raise ApiRequestError(response.status.message, response.status.code)
            return [parse_job(raw) for raw in response.body["items"]]

    async def _dry_run(self, job: Job) -> DryRunResult | None:
        """Return the API server's first refusal of an object that the job needs, if any."""
        # The Secret's owner does not exist yet, so any uid will do.
        secret = pod_secret(job, None, job.status.coordinator.attempt, job.uid, {})
        manifests = [secret, *dry_run_manifests(job, self._settings)]
        if request := find_request(job, self._settings):
            name = workload_name(job, job.status.attempt_base)
            manifests.append(request.workload(job, name, priority=0))
        result = None
        for manifest in manifests:
            response = await self._kube.create(manifest, dry_run=True)
            result = dry_run_result(response.status, manifest["kind"])
            if result is None:
                raise ApiRequestError(
                    f"the dry run of {kind_and_name(manifest)} failed: {response.status.message}",
                    response.status.code,
                )
            if response.ok:
                result = storage_problem(job, response.body) or result
            if not result.accepted:
                break
        return result

    def _poll(self, key: JobKey, job: StoredJob, pods: tuple[JobPod, ...]) -> ProgressPoll | None:
        """Start a poll of the coordinator if one is due, and return the last answer."""
        address = None if is_finished(job.status) else poll_address(job, pods)
        if address is not None:
            self._poller.poll(key, address)
        poll = self._poller.last(key)
        return poll if poll is not None and belongs_to(job, poll.progress) else None

    async def _write_status(self, job: StoredJob, decision: Decision) -> bool:
        """Write a status if it is new; return False if the job was changed or deleted meanwhile."""
        if decision.status == job.status:
            return True
        response = await self._kube.write_status(job, decision.status)
        code = response.status.code
        if code == 409:
            self._counters.reconcile_failed("conflict")
        if code in {404, 409}:
            return False
        if not response.ok:
            raise ApiRequestError(f"cannot write the status: {response.status.message}", code)
        self._cache.store_job(response.body)
        self._counters.status_written(job, decision.status)
        return True

    def _memory(self, key: JobKey) -> _JobMemory:
        if key not in self._memories:
            recorder = EventRecorder(
                self._kube, self._settings.operator_pod, self._counters.event_posted
            )
            self._memories[key] = _JobMemory(recorder)
        return self._memories[key]

    def _forget(self, key: JobKey) -> None:
        self._cache.forget(key)
        self._memories.pop(key, None)
        self._poller.forget(key)
        self._warnings.forget(key)
