"""Carries out the actions of a reconcile, and remembers what the API server has refused."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.spec import KIND
from fedcore.spec.retained_claim import UID_LABEL
from fedcore_operator.api.names import (
    CERTIFICATES_ANNOTATION,
    JOB_INPUT_ANNOTATION,
    SIGNATURE_ANNOTATION,
)
from fedcore_operator.controller.actions import (
    Apply,
    CreatePod,
    CreateSecret,
    Delete,
    RetainVolume,
    UpdateJobInput,
    UpdateStatus,
)
from fedcore_operator.controller.admission import describe_conflict
from fedcore_operator.controller.api_responses import CreateResult, create_result
from fedcore_operator.controller.events import create_failure_event, volume_not_retained_event
from fedcore_operator.controller.observation import CreateFailure
from fedcore_operator.controller.restarts import CREATE_RETRY
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.resources.checkpoint_volume import retention_patch
from fedcore_operator.resources.metadata import controller_of, is_up_to_date, kind_and_name
from fedcore_operator.resources.secrets import pod_secret
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.runtime.cache import JobKey

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Sequence

    from fedcore.spec.retained_claim import ClaimState
    from fedcore_operator.api.job import StoredJob
    from fedcore_operator.clients.job_credentials import OperatorCredentials
    from fedcore_operator.clients.kubernetes_api import ApiResponse, KubernetesApi
    from fedcore_operator.controller.actions import Action
    from fedcore_operator.controller.events import KubeEvent
    from fedcore_operator.controller.observation import JobPod
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.runtime.cache import JobCache
    from fedcore_operator.runtime.rate_limit import RateLimiter

_MAX_CONCURRENT_REQUESTS = 16
_TRY_AGAIN_SECONDS = 3.0
_EXISTS = {CreateResult.CREATED, CreateResult.ALREADY_CREATED}


@dataclass(slots=True)
class ExecutorState:
    """What is remembered of a job between reconciles. It may be lost at any time."""

    create_failures: dict[int | str | None, CreateFailure] = field(default_factory=dict)
    """Keyed by worker index, None for the coordinator, or the kind and name of an object that all
    pods need."""
    pods_with_secret: set[str] = field(default_factory=set)
    """uids of the pods whose Secret exists. The operator cannot read Secrets to find out."""
    checked_volume: str = ""
    """The PersistentVolume that was last retained, or could not be."""


@dataclass(slots=True)
class Execution:
    """The actions of one reconcile while they are carried out, and what has come of them."""

    job: StoredJob
    state: ExecutorState
    events: list[KubeEvent] = field(default_factory=list)
    requeue_after: float | None = None
    """Seconds until the next reconcile, if one is needed soon."""
    stopped: bool = False
    """The remaining actions are skipped."""
    dry_run: bool = False
    """An object that all pods need was refused. Pods are only dry-run, so that the status lists
    every obstacle."""
    namespace_gone: bool = False

    def requeue(self, seconds: float) -> None:
        """Reconcile again after this time at the latest."""
        if self.requeue_after is None or seconds < self.requeue_after:
            self.requeue_after = seconds

    def settle(
        self, manifest: Manifest, result: CreateResult, message: str, pod: CreatePod | JobPod | None
    ) -> bool:
        """Record what has come of writing an object, and return whether the object exists.

        ``pod`` is the pod that needs the object, or None if all of them do.
        """
        failure_key = kind_and_name(manifest) if pod is None else pod.index
        match result:
            case CreateResult.NAMESPACE_GONE:
                self.namespace_gone = True
                self.stopped = True
            case CreateResult.TRY_AGAIN:
                self.stopped = True
                self.requeue(_TRY_AGAIN_SECONDS)
            case CreateResult.REFUSED | CreateResult.NAME_TAKEN:
                self._refuse(failure_key, _create_failure(manifest, result, message, pod))
        return result in _EXISTS

    def forget_failure(self, key: int | str | None) -> None:
        """Forget a refusal that no longer holds anything up, and let the status follow."""
        if self.state.create_failures.pop(key, None) is not None:
            self.requeue(0.0)

    def _refuse(self, key: int | str | None, failure: CreateFailure) -> None:
        """Record a refusal. A new one is reflected in the status, with one event per cause."""
        failures = self.state.create_failures
        previous = failures.get(key)
        is_repeated = (
            previous is not None
            and previous.attempt == failure.attempt
            and previous.message == failure.message
        )
        if not is_repeated:
            self.requeue(0.0)
            has_event = any(_is_same_refusal(other, failure) for other in failures.values())
            # The event for a name that is taken is that of the Accepted condition.
            if not has_event and not failure.taken:
                self.events.append(create_failure_event(self.job, failure))
        failures[key] = failure


class Executor:
    """Carries out actions.

    All jobs share one limit of concurrent requests and one of creations per second. Its methods
    raise `ApiRequestError` if a request fails; the reconcile then has to be repeated later.

    Attributes
    ----------
    credentials : OperatorCredentials
        May be replaced at any time.
    """

    def __init__(
        self,
        kube: KubernetesApi,
        cache: JobCache,
        credentials: OperatorCredentials,
        creations: RateLimiter,
    ) -> None:
        self._kube = kube
        self._cache = cache
        self.credentials = credentials
        self._creations = creations
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_REQUESTS)

    async def execute(self, execution: Execution, actions: Sequence[Action]) -> None:
        """Carry out actions in order, consecutive ones of the same type concurrently."""
        # Forget the refusal of an object whose retry is due but not planned: the object is no
        # longer needed, or is correct by now.
        retried = {
            kind_and_name(action.manifest) for action in actions if isinstance(action, Apply)
        }
        for key, failure in list(execution.state.create_failures.items()):
            is_due = failure.attempt is None and _now() >= failure.at + CREATE_RETRY
            if is_due and key not in retried:
                execution.forget_failure(key)

        for _, batch in groupby(actions, type):
            # Wait for all of them even if one fails: none may still run during the next reconcile.
            requests = [self._execute(execution, action) for action in batch]
            for error in await asyncio.gather(*requests, return_exceptions=True):
                if error is not None:
                    raise error
            if execution.stopped:
                break

    async def renew_certificates(self, job: StoredJob, pods: Iterable[JobPod]) -> None:
        """Give running pods new certificates if theirs expire soon or the issuer has changed."""
        requests = []
        for pod in pods:
            if not pod.certificates or not pod.is_live:
                continue
            certificates = self.credentials.pod_certificates(
                job, pod.index, pod.attempt, _now(), pod.certificates
            )
            if certificates != pod.certificates:
                requests.append(self._annotate(job, pod, CERTIFICATES_ANNOTATION, certificates))
        if requests:
            await asyncio.gather(*requests)
            log_event(
                "certificates_renewed", job=job.name, namespace=job.namespace, pods=len(requests)
            )

    async def _execute(self, execution: Execution, action: Action) -> None:
        match action:
            case Apply(manifest, corrects):
                await self._apply(execution, manifest, corrects=corrects)
            case UpdateStatus(manifest):
                # After a conflict, the watch brings the change and causes another reconcile.
                response = await self._send(self._kube.update_status(manifest))
                _expect_success(response, 404, 409)
                if response.ok:
                    self._store(execution.job, response)
            case Delete():
                await self._delete(execution.job, action)
            case UpdateJobInput(pod, text):
                await self._annotate(execution.job, pod, JOB_INPUT_ANNOTATION, text)
            case CreatePod():
                await self._create_pod(execution, action)
            case CreateSecret(pod):
                await self._creations.wait()
                await self._create_secret(execution, pod, pod.uid)
            case RetainVolume(claim):
                await self._retain_volume(execution, claim)

    async def _retain_volume(self, execution: Execution, claim: ClaimState) -> None:
        response = await self._send(self._kube.get_cluster_object("PersistentVolume", claim.volume))
        if response.ok and (patch := retention_patch(execution.job, claim, dict(response.body))):
            response = await self._send(self._kube.patch_volume(claim.volume, patch))
        if response.status.code == 409:
            raise ApiRequestError(response.status.message, 409)  # repeat it with the new version
        # A policy of the cluster may forbid this, which is no reason not to train.
        if _result(response) is CreateResult.REFUSED:
            execution.events.append(
                volume_not_retained_event(claim.volume, response.status.message)
            )
        execution.state.checked_volume = claim.volume

    async def _apply(self, execution: Execution, manifest: Manifest, *, corrects: bool) -> None:
        # Read the object first. The cache may be behind, or the object may have lost the label by
        # which it is watched.
        job = execution.job
        response = await self._send(self._kube.get(manifest))
        if response.status.code == 404:
            result, response = await self._create(job, manifest)
        else:
            result = _ownership(job, manifest, response)

        exists = result is CreateResult.ALREADY_CREATED
        if exists and corrects and not is_up_to_date(response.body, manifest):
            # Replace the whole spec: a patch would leave what others have added to it. Their labels
            # and annotations stay.
            metadata = dict(response.body["metadata"])
            for group in ("labels", "annotations"):
                metadata[group] = metadata.get(group, {}) | manifest["metadata"].get(group, {})
            response = await self._send(self._kube.update({**manifest, "metadata": metadata}))
            # If the object has changed or gone since it was read, try again soon.
            is_outdated = response.status.code in {404, 409}
            result = CreateResult.TRY_AGAIN if is_outdated else _result(response)

        if execution.settle(manifest, result, response.status.message, None):
            self._store(job, response)
            execution.forget_failure(kind_and_name(manifest))
        else:
            execution.dry_run = True

    async def _delete(self, job: StoredJob, action: Delete) -> None:
        request = self._kube.delete(action.kind, job.namespace, action.name, action.uid)
        response = await self._send(request)
        _expect_success(response, 404, 409)
        if action.kind != "Pod":
            # No watch reports the deletion of a PodGroup.
            self._cache.discard_child(JobKey(job.namespace, job.name), action.uid)
        elif "deletionTimestamp" in response.body.get("metadata", {}):
            # A pod that is deleted gracefully exists for a while longer.
            self._store(job, response)

    async def _annotate(self, job: StoredJob, pod: JobPod, annotation: str, text: str) -> None:
        request = self._kube.annotate_pod(job.namespace, pod.name, pod.uid, annotation, text)
        response = await self._send(request)
        _expect_success(response, 404, 409)
        if response.ok:
            self._store(job, response)

    async def _create_pod(self, execution: Execution, action: CreatePod) -> None:
        job = execution.job

        # 1. The claim.
        if action.claim is not None:
            result, response = await self._create(job, action.claim, dry_run=execution.dry_run)
            message = response.status.message
            if result in _EXISTS and "deletionTimestamp" in response.body["metadata"]:
                # Kubernetes waits for the pods that mount it, even terminated ones, and never
                # starts another one with it.
                result = CreateResult.REFUSED
                claim = kind_and_name(action.claim)
                message = f"{claim} is being deleted; delete the pods that mount it"
            if not execution.settle(action.claim, result, message, action):
                return

        # 2. The pod, with the annotations that the controller cannot compute without credentials.
        name = action.manifest["metadata"]["name"]
        annotations = {SIGNATURE_ANNOTATION: self.credentials.pod_signature(job.uid, name)}
        if action.tls:
            annotations[CERTIFICATES_ANNOTATION] = self.credentials.pod_certificates(
                job, action.index, action.attempt, _now()
            )
        pod = strategic_merge(action.manifest, {"metadata": {"annotations": annotations}})
        result, response = await self._create(job, pod, dry_run=execution.dry_run)
        if not execution.settle(pod, result, response.status.message, action):
            return
        execution.forget_failure(action.index)
        if execution.dry_run:
            return
        self._store(job, response)

        # 3. The Secret, which needs the pod's uid. It does not wait for the rate limit, so that it
        # exists by the time the pod has a node. Otherwise the kubelet tries again.
        if result is CreateResult.CREATED:
            await self._create_secret(execution, action, response.body["metadata"]["uid"])

    async def _create_secret(
        self, execution: Execution, pod: CreatePod | JobPod, pod_uid: str
    ) -> None:
        files = self.credentials.secret_files(execution.job, pod.index, pod.attempt)
        secret = pod_secret(execution.job, pod.index, pod.attempt, pod_uid, files)
        response = await self._send(self._kube.create(secret))
        # Its name has the job's uid and the attempt, so an existing one is the right one.
        result = _result(response)
        if execution.settle(secret, result, response.status.message, pod):
            execution.state.pods_with_secret.add(pod_uid)
            execution.forget_failure(pod.index)

    async def _create(
        self, job: StoredJob, manifest: Manifest, *, dry_run: bool = False
    ) -> tuple[CreateResult, ApiResponse]:
        """Create an object; if it exists, read it and find out whose it is."""
        if not dry_run:
            await self._creations.wait()
        response = await self._send(self._kube.create(manifest, dry_run=dry_run))
        if response.status.code != 409:
            return _result(response), response

        existing = await self._send(self._kube.get(manifest))
        if existing.status.code == 404:
            return CreateResult.TRY_AGAIN, existing  # deleted between the two requests
        return _ownership(job, manifest, existing), existing

    async def _send(self, request: Awaitable[ApiResponse]) -> ApiResponse:
        async with self._slots:
            return await request

    def _store(self, job: StoredJob, response: ApiResponse) -> None:
        """Cache the object in a response, so that the next reconcile sees the operator's write."""
        self._cache.store_child(JobKey(job.namespace, job.name), response.body)


def _result(response: ApiResponse) -> CreateResult:
    """Return what the response to a write means, unless the API server is unavailable."""
    result = create_result(response.status)
    if result is CreateResult.UNAVAILABLE:
        raise ApiRequestError(response.status.message, response.status.code)
    return result


def _ownership(job: StoredJob, manifest: Manifest, existing: ApiResponse) -> CreateResult:
    """Return the result of creating an object that exists already, given the response to a read."""
    _expect_success(existing)
    metadata = existing.body["metadata"]
    owner = controller_of(existing.body)
    if owner.get("uid") == job.uid:
        # Anyone who may create pods can name the job as their owner. A pod with a wrong signature
        # is dealt with as one of an old authority.
        is_signed = SIGNATURE_ANNOTATION in manifest["metadata"].get("annotations", {})
        if is_signed and SIGNATURE_ANNOTATION not in metadata.get("annotations", {}):
            return CreateResult.NAME_TAKEN
        return CreateResult.ALREADY_CREATED
    if owner.get("kind") == KIND and owner.get("name") == job.name:
        return CreateResult.TRY_AGAIN  # it is left over from an earlier job of this name

    # A claim that outlives its job has no owner, but a label.
    is_retained = manifest["kind"] == "PersistentVolumeClaim" and not owner
    if is_retained and metadata.get("labels", {}).get(UID_LABEL) == job.uid:
        return CreateResult.ALREADY_CREATED
    return CreateResult.NAME_TAKEN


def _create_failure(
    manifest: Manifest, result: CreateResult, message: str, pod: CreatePod | JobPod | None
) -> CreateFailure:
    """Return the record of an object that was refused, or whose name is taken."""
    taken = ""
    if result is CreateResult.NAME_TAKEN:
        taken = kind_and_name(manifest)
        message = describe_conflict([taken])
    elif pod is None:
        message = f"{kind_and_name(manifest)}: {message}"
    if pod is None:
        return CreateFailure(None, None, message, _now(), taken)
    return CreateFailure(pod.index, pod.attempt, message, _now(), taken)


def _is_same_refusal(first: CreateFailure, second: CreateFailure) -> bool:
    """Return whether the API server has refused two objects for the same reason."""
    # Only its text tells one quota or webhook from another. The numbers in that text differ
    # between workers: their indexes, and how much of a quota is used.
    return re.sub(r"\d+", "", first.message) == re.sub(r"\d+", "", second.message)


def _expect_success(response: ApiResponse, *allowed_codes: int) -> None:
    if not response.ok and response.status.code not in allowed_codes:
        raise ApiRequestError(response.status.message, response.status.code)


def _now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)
