"""Executes the actions of a reconcile, and remembers the API server's responses."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from typing import TYPE_CHECKING, Any, ParamSpec

from fedcore._util.process.log import log_event
from fedcore.spec import KIND
from fedcore.spec.retained_claim import UID_LABEL
from fedcore_operator.api import names
from fedcore_operator.api.names import (
    CERTIFICATES_ANNOTATION,
    JOB_INPUT_ANNOTATION,
    SIGNATURE_ANNOTATION,
)
from fedcore_operator.controller.actions import (
    MAX_NEW_PODS,
    Apply,
    CreateJoinSecret,
    CreateKeySecret,
    CreatePod,
    CreateTlsKey,
    DeleteJob,
    DeletePod,
    UpdateJobInput,
)
from fedcore_operator.controller.admission import describe_conflict
from fedcore_operator.controller.api_responses import ApiStatus, CreateResult, create_result
from fedcore_operator.controller.events import create_failure_event
from fedcore_operator.controller.observation import CreateFailure
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.resources.metadata import is_applied
from fedcore_operator.resources.secrets import join_secret, key_secret, tls_secret
from fedcore_operator.resources.template_merge import strategic_merge

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.clients.job_credentials import OperatorCredentials
    from fedcore_operator.clients.kubernetes_api import ApiResponse, KubernetesApi
    from fedcore_operator.controller.actions import Action
    from fedcore_operator.controller.events import KubeEvent
    from fedcore_operator.controller.observation import JobPod
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.rate_limit import RateLimiter

_MAX_CONCURRENT_REQUESTS = 16
_DELETION_POLL_SECONDS = 3.0
_EXISTS = {CreateResult.CREATED, CreateResult.ALREADY_CREATED}
_REFUSALS = {CreateResult.REFUSED, CreateResult.NAME_TAKEN}
_P = ParamSpec("_P")


@dataclass(slots=True)
class ExecutorState:
    """What is remembered of a job between reconciles. It may be lost at any time."""

    applied: dict[tuple[str, str], str] = field(default_factory=dict)
    """Hash of the manifest last applied, by kind and name."""
    create_failures: dict[int | str | None, CreateFailure] = field(default_factory=dict)
    """Keyed by worker index, None for the coordinator, or the kind and name of an object that all
    pods need."""


@dataclass(slots=True)
class ExecutionResult:
    """Result of carrying out actions."""

    events: list[KubeEvent] = field(default_factory=list)
    requeue_after: float | None = None
    """Seconds until the next reconcile, if one is needed soon."""
    stopped: bool = False
    """The remaining actions were skipped."""
    dry_run: bool = False
    """An object that all pods need was refused. Pods are only dry-run, so that the status lists
    every obstacle."""
    namespace_gone: bool = False
    refused_secrets: dict[str, str] = field(default_factory=dict)
    """The API server's response, by name."""

    def requeue(self, seconds: float) -> None:
        """Reconcile again after this time at the latest."""
        self.requeue_after = (
            seconds if self.requeue_after is None else min(seconds, self.requeue_after)
        )


class Executor:
    """Carries out actions.

    All jobs share one limit of concurrent requests and one of creations per second.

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

    def has_created(self, job_uid: str, pod: Mapping[str, Any]) -> bool:
        """Return whether the operator created a pod.

        Others must not count: a pod can end its job.
        """
        signature = (pod["metadata"].get("annotations") or {}).get(SIGNATURE_ANNOTATION, "")
        return hmac.compare_digest(
            signature.encode(),
            self.credentials.pod_signature(job_uid, pod["metadata"]["name"]).encode(),
        )

    async def execute(
        self, key: JobKey, job: Job, actions: Iterable[Action], state: ExecutorState
    ) -> ExecutionResult:
        """Carry out actions in order, consecutive ones of the same type concurrently.

        Raises
        ------
        ApiRequestError
            A request failed. The reconcile has to be repeated later.
        """
        result = ExecutionResult()
        for kind, group in groupby(actions, type):
            batch = list(group)
            if kind is CreatePod and len(batch) > MAX_NEW_PODS:
                del batch[MAX_NEW_PODS:]
                result.requeue(0.0)
            # Wait for all of them even if one fails: none may still run during the next reconcile.
            outcomes = await asyncio.gather(
                *(self._execute(key, job, action, state, result) for action in batch),
                return_exceptions=True,
            )
            for error in outcomes:
                if error is not None:
                    raise error
            if result.stopped or result.namespace_gone:
                break
        return result

    async def _execute(
        self, key: JobKey, job: Job, action: Action, state: ExecutorState, result: ExecutionResult
    ) -> None:
        match action:
            case CreateKeySecret():
                await self._create_secret(
                    key_secret(job, self.credentials.job_key(job)), job, result
                )
            case CreateJoinSecret(block, attempt):
                await self._create_secret(
                    join_secret(job, self.credentials.job_key(job), block, attempt), job, result
                )
            case CreateTlsKey(attempt):
                pair = self.credentials.certificate(job, attempt, datetime.now(UTC))
                await self._create_secret(tls_secret(job, attempt, pair.key), job, result)
            case Apply():
                await self._apply(job, action, state, result)
            case UpdateJobInput(pod, uid, text):
                await self._annotate(key, pod, uid, JOB_INPUT_ANNOTATION, text)
            case DeletePod(pod, uid):
                response = await self._request(self._kube.delete, "Pod", job.namespace, pod, uid)
                _expect_success(response, 404, 409)
                if response.body.get("kind") == "Pod" and response.body["metadata"].get(
                    "deletionTimestamp"
                ):
                    self._cache_pod(key, response)
            case CreatePod():
                await self._create_pod(key, job, action, state, result)
            case DeleteJob(uid):
                _expect_success(
                    await self._request(self._kube.delete, KIND, job.namespace, job.name, uid),
                    404,
                    409,
                )

    async def renew_certificates(self, key: JobKey, job: StoredJob, pods: Iterable[JobPod]) -> None:
        """Give running pods new certificates if theirs expire soon or the authority has changed.

        Raises
        ------
        ApiRequestError
            A request failed.
        """
        now = datetime.now(UTC)
        renewed = [
            self._annotate(key, pod.name, pod.uid, CERTIFICATES_ANNOTATION, needed)
            for pod in pods
            if pod.certificates and not pod.terminated and pod.deletion_deadline is None
            if (
                needed := self.credentials.pod_certificates(
                    job, pod.index, pod.attempt, now, pod.certificates
                )
            )
            != pod.certificates
        ]
        if renewed:
            await asyncio.gather(*renewed)
            log_event(
                "certificates_renewed", job=key.name, namespace=key.namespace, pods=len(renewed)
            )

    async def _annotate(self, key: JobKey, pod: str, uid: str, annotation: str, text: str) -> None:
        response = await self._request(
            self._kube.annotate_pod, key.namespace, pod, uid, annotation, text
        )
        self._cache_pod(key, response)
        _expect_success(response, 404, 409)

    async def _create_secret(self, manifest: Manifest, job: Job, result: ExecutionResult) -> None:
        response = await self._send_create(manifest)
        # Its name contains the job's uid, so an existing one is the right one.
        if response.status.code != 409:
            created = create_result(
                response.status, owner_uid=None, owner_is_job=False, job_uid=job.uid
            )
            if created is CreateResult.REFUSED:
                result.refused_secrets[manifest["metadata"]["name"]] = response.status.message
            else:
                self._check_created(created, response, result)

    async def _create_pod(
        self,
        key: JobKey,
        job: Job,
        action: CreatePod,
        state: ExecutorState,
        result: ExecutionResult,
    ) -> None:
        mounted = {
            (volume.get("secret") or {}).get("secretName")
            for volume in action.manifest["spec"]["volumes"]
        }
        refused = [
            f"Secret {name}: {message}"
            for name, message in result.refused_secrets.items()
            if name in mounted
        ]
        if refused:
            _refuse(
                job,
                action.index,
                CreateFailure(action.index, action.attempt, refused[0], _now()),
                state,
                result,
            )
            return
        name = names.pod_name(job, action.index, action.attempt)
        annotations = {SIGNATURE_ANNOTATION: self.credentials.pod_signature(job.uid, name)}
        if job.spec.security.tls:
            annotations[CERTIFICATES_ANNOTATION] = self.credentials.pod_certificates(
                job, action.index, action.attempt, datetime.now(UTC)
            )
        pod = strategic_merge(action.manifest, {"metadata": {"annotations": annotations}})
        for manifest in filter(None, (action.claim, pod)):
            created, response = await self._create(job, manifest, dry_run=result.dry_run)
            message = response.status.message
            if (
                manifest is action.claim
                and created in _EXISTS
                and response.body["metadata"].get("deletionTimestamp")
            ):
                # Kubernetes waits for the pods that mount it, even terminated ones, and never
                # starts another one with it.
                created = CreateResult.REFUSED
                message = (
                    f"PersistentVolumeClaim {manifest['metadata']['name']} is being deleted; "
                    "delete the pods that mount it"
                )
            if created not in _EXISTS:
                break
        if created in _EXISTS:
            state.create_failures.pop(action.index, None)
            if created is CreateResult.ALREADY_CREATED or not result.dry_run:
                self._cache_pod(key, response)
        elif created in _REFUSALS:
            taken = _describe(manifest) if created is CreateResult.NAME_TAKEN else ""
            message = describe_conflict([taken]) if taken else message
            _refuse(
                job,
                action.index,
                CreateFailure(action.index, action.attempt, message, _now(), taken),
                state,
                result,
            )
        else:
            self._check_created(created, response, result)

    async def _apply(
        self, job: Job, action: Apply, state: ExecutorState, result: ExecutionResult
    ) -> None:
        """Create an object or bring it up to date.

        Nothing is sent if this manifest was the last one applied.
        """
        manifest = action.manifest
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        digest = hashlib.sha256(json.dumps(manifest, sort_keys=True).encode()).hexdigest()
        if state.applied.get((kind, name)) == digest:
            return
        # To apply an object that was deleted would create it.
        is_known = action.again and (kind, name) in state.applied
        if not is_known:
            created, response = await self._get_or_create(job, action)
        if is_known or (
            created is CreateResult.ALREADY_CREATED and not is_applied(response.body, manifest)
        ):
            response = await self._request(self._kube.apply, manifest)
            created = create_result(
                response.status, owner_uid=None, owner_is_job=True, job_uid=job.uid
            )
        if created in _EXISTS:
            state.applied[kind, name] = digest
            if state.create_failures.pop(_describe(manifest), None) is not None:
                result.requeue(0.0)  # for the status
        elif created in _REFUSALS:
            taken = _describe(manifest) if created is CreateResult.NAME_TAKEN else ""
            message = (
                describe_conflict([taken])
                if taken
                else f"{_describe(manifest)}: {response.status.message}"
            )
            _refuse(
                job,
                _describe(manifest),
                CreateFailure(None, None, message, _now(), taken),
                state,
                result,
            )
            result.dry_run = True
        else:
            self._check_created(created, response, result)

    async def _get_or_create(self, job: Job, action: Apply) -> tuple[CreateResult, ApiResponse]:
        if job.status.start_time is None:
            return await self._create(job, action.manifest)
        # A job that has started most likely has the object, and a read costs less than a creation
        # that fails.
        existing = await self._request(self._kube.get, action.manifest)
        if existing.status.code != 404:
            return _check_owner(job, existing), existing
        return (
            await self._create(job, action.manifest)
            if action.again
            else (CreateResult.CREATED, existing)
        )

    async def _create(
        self, job: Job, manifest: Manifest, *, dry_run: bool = False
    ) -> tuple[CreateResult, ApiResponse]:
        """Create an object; if it exists, find out whose it is.

        The response has the object if it is the job's.
        """
        response = await self._send_create(manifest, dry_run=dry_run)
        if response.status.code != 409:
            return create_result(
                response.status, owner_uid=None, owner_is_job=False, job_uid=job.uid
            ), response
        existing = await self._request(self._kube.get, manifest)
        if existing.status.code == 404:
            return CreateResult.BEING_DELETED, existing  # deleted between the two requests
        created = _check_owner(job, existing)
        if (
            manifest["kind"] == "Pod"
            and created is CreateResult.ALREADY_CREATED
            and not self.has_created(job.uid, existing.body)
        ):
            created = CreateResult.NAME_TAKEN
        return created, existing if created is CreateResult.ALREADY_CREATED else response

    async def _send_create(self, manifest: Manifest, *, dry_run: bool = False) -> ApiResponse:
        if not dry_run:
            await self._creations.wait()
        return await self._request(self._kube.create, manifest, dry_run=dry_run)

    async def _request(
        self, method: Callable[_P, Awaitable[ApiResponse]], *args: _P.args, **kwargs: _P.kwargs
    ) -> ApiResponse:
        async with self._slots:
            return await method(*args, **kwargs)

    def _cache_pod(self, key: JobKey, response: ApiResponse) -> None:
        if response.ok and response.body.get("kind") == "Pod":
            self._cache.store_pod(key, response.body)

    @staticmethod
    def _check_created(
        created: CreateResult, response: ApiResponse, result: ExecutionResult
    ) -> None:
        match created:
            case CreateResult.NAMESPACE_GONE:
                result.namespace_gone = True
            case CreateResult.BEING_DELETED:
                result.stopped = True
                result.requeue(_DELETION_POLL_SECONDS)
            case CreateResult.UNAVAILABLE:
                raise ApiRequestError(response.status.message, response.status.code)


def _describe(manifest: Manifest) -> str:
    return f"{manifest['kind']} {manifest['metadata']['name']}"


def _refuse(
    job: Job,
    key: int | str | None,
    failure: CreateFailure,
    state: ExecutorState,
    result: ExecutionResult,
) -> None:
    """Record what the API server refused.

    A new refusal is reflected in the status, with one event per cause.
    """
    before = state.create_failures.get(key)
    if before is None or (before.attempt, before.message) != (failure.attempt, failure.message):
        result.requeue(0.0)
        is_known = any(_is_same_refusal(other, failure) for other in state.create_failures.values())
        # The event for a name that is taken is that of the Accepted condition.
        if not failure.taken and not is_known:
            result.events.append(create_failure_event(job, failure))
    state.create_failures[key] = failure


def _is_same_refusal(first: CreateFailure, second: CreateFailure) -> bool:
    """Return whether the API server has refused two objects for the same reason."""
    # Only its text tells one quota or webhook from another. The numbers in that text differ
    # between workers: their indexes, and how much of a quota is used.
    return re.sub(r"\d+", "", first.message) == re.sub(r"\d+", "", second.message)


def _check_owner(job: Job, existing: ApiResponse) -> CreateResult:
    """Return the result of creating an object that exists already."""
    _expect_success(existing)
    owners = existing.body["metadata"].get("ownerReferences") or ()
    owner: dict[str, Any] = next((owner for owner in owners if owner.get("controller")), {})
    is_job = owner.get("kind") == KIND and owner.get("name") == job.name
    uid = owner.get("uid")
    # One that outlives its job has no owner.
    if uid is None and existing.body.get("kind") == "PersistentVolumeClaim":
        uid = (existing.body["metadata"].get("labels") or {}).get(UID_LABEL)
    return create_result(ApiStatus(409), owner_uid=uid, owner_is_job=is_job, job_uid=job.uid)


def _expect_success(response: ApiResponse, *allowed_codes: int) -> None:
    if not response.ok and response.status.code not in allowed_codes:
        raise ApiRequestError(response.status.message, response.status.code)


def _now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)
