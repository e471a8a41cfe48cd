"""The dozen requests that the operator sends to the Kubernetes API.

Objects are plain dictionaries, and every request has a timeout.

Requests are built by hand, and the Kubernetes client only sends them. Its typed methods reject
fields that they do not know before the API server is asked, so that neither the dry run nor newer
versions of Kubernetes could work.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias, cast
from urllib.parse import quote, urlencode

import aiohttp
from kubernetes.aio.client.api_client import ApiClient
from kubernetes.aio.client.configuration import Configuration
from kubernetes.aio.config import incluster_config, kube_config
from kubernetes.aio.config.config_exception import ConfigException

from fedcore.spec import API_VERSION, KIND
from fedcore.spec.federated_site import SITE_KIND
from fedcore.spec.federated_study import STUDY_KIND
from fedcore_operator.api.kueue import KUEUE_API_VERSION
from fedcore_operator.api.names import (
    FIELD_MANAGER,
    GROUP,
    JOB_LABEL,
    PLURAL,
    SITES,
    STUDIES,
    VERSION,
)
from fedcore_operator.controller.api_responses import ApiStatus
from fedcore_operator.errors import NoClusterError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from fedcore.spec import Status
    from fedcore.spec.federated_site import SiteStatus
    from fedcore_operator.api.job import StoredJob
    from fedcore_operator.resources.metadata import Manifest

OnRequest: TypeAlias = Callable[[str, int, float], None]
_TIMEOUT = aiohttp.ClientTimeout(total=30, sock_connect=10)
_WATCH_SECONDS = 300
_APPLY_PATCH = "application/apply-patch+yaml"
_MERGE_PATCH = "application/merge-patch+json"
_METHODS = {
    "get": "GET",
    "list": "GET",
    "create": "POST",
    "update": "PUT",
    "patch": "PATCH",
    "delete": "DELETE",
}
"""HTTP method of each Kubernetes verb."""
RESOURCES = {
    KIND: (f"/apis/{GROUP}/{VERSION}", PLURAL),
    SITE_KIND: (f"/apis/{GROUP}/{VERSION}", SITES),
    STUDY_KIND: (f"/apis/{GROUP}/{VERSION}", STUDIES),
    "Pod": ("/api/v1", "pods"),
    "Service": ("/api/v1", "services"),
    "Secret": ("/api/v1", "secrets"),
    "PersistentVolumeClaim": ("/api/v1", "persistentvolumeclaims"),
    "PersistentVolume": ("/api/v1", "persistentvolumes"),
    "PodDisruptionBudget": ("/apis/policy/v1", "poddisruptionbudgets"),
    "PodGroup": ("/apis/scheduling.x-k8s.io/v1alpha1", "podgroups"),
    "Workload": (f"/apis/{KUEUE_API_VERSION}", "workloads"),
    "ResourceFlavor": (f"/apis/{KUEUE_API_VERSION}", "resourceflavors"),
    "WorkloadPriorityClass": (f"/apis/{KUEUE_API_VERSION}", "workloadpriorityclasses"),
    "PriorityClass": ("/apis/scheduling.k8s.io/v1", "priorityclasses"),
    "NetworkPolicy": ("/apis/networking.k8s.io/v1", "networkpolicies"),
    "Event": ("/apis/events.k8s.io/v1", "events"),
    "Lease": ("/apis/coordination.k8s.io/v1", "leases"),
}
"""API path and plural name of each kind."""


async def connect(on_request: OnRequest) -> KubernetesApi:
    """Connect to the cluster that this pod runs in, or else to that of the kubeconfig.

    Parameters
    ----------
    on_request : callable
        See `KubernetesApi`.

    Raises
    ------
    NoClusterError
        The process runs neither in a pod nor with a kubeconfig.
    """
    configuration = Configuration()
    try:
        incluster_config.load_incluster_config(client_configuration=configuration)  # type: ignore[no-untyped-call]
    except ConfigException:
        try:
            await kube_config.load_kube_config(client_configuration=configuration)  # type: ignore[no-untyped-call]
        except (ConfigException, OSError) as error:
            raise NoClusterError(
                f"not running in a pod, and no usable kubeconfig ({error}); set KUBECONFIG"
            ) from error
    client = ApiClient(configuration)
    client.user_agent = FIELD_MANAGER
    return KubernetesApi(client, on_request)


class ApiResponse:
    """A response of the API server: its outcome, and the object in its body."""

    def __init__(self, code: int, body: Mapping[str, Any]) -> None:
        self.body = body
        # Other objects may have a field of that name too.
        message = ""
        if body.get("kind") == "Status" or not 200 <= code < 400:
            message = str(body.get("message") or "")
        match body.get("details"):
            case {"causes": list(causes)}:
                reasons = tuple(str(cause.get("reason", "")) for cause in causes)
            case _:
                reasons = ()
        self.status = ApiStatus(code, message, reasons)

    @property
    def ok(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status.code < 300


class KubernetesApi:
    """Client of the API server.

    Its methods return every outcome instead of raising; code 0 means that the server did not
    respond.

    Parameters
    ----------
    on_request : callable
        Called after each request with its verb, status code and duration in seconds.
    """

    def __init__(self, client: ApiClient, on_request: OnRequest) -> None:
        self._client = client
        self._on_request = on_request

    async def close(self) -> None:
        """Close all connections."""
        await self._client.close()  # type: ignore[no-untyped-call]

    async def get_job(self, namespace: str, name: str) -> ApiResponse:
        """Read a job."""
        return await self._request("get", _path(KIND, namespace, name))

    async def list_children(self, kind: str, namespace: str, job: str) -> ApiResponse:
        """Read the objects of a kind that have a job's label."""
        query = {"labelSelector": f"{JOB_LABEL}={job}"}
        return await self._request("list", _path(kind, namespace), query)

    async def list_all(
        self,
        kind: str,
        namespace: str | None,
        limit: int | None = None,
        continue_token: str = "",
        label: str = "",
    ) -> ApiResponse:
        """Read the objects of a kind in a namespace, or in all; with a ``limit``, one page."""
        query = {"labelSelector": label} if label else {}
        if limit is not None:
            query["limit"] = str(limit)
        if continue_token:
            query["continue"] = continue_token
        return await self._request("list", _path(kind, namespace), query)

    async def watch(
        self, kind: str, namespace: str | None, version: str, label: str = ""
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield the changes since a list with this ``resourceVersion``, for a few minutes or until
        that version has expired.
        """
        query = {"watch": "1", "resourceVersion": version, "timeoutSeconds": str(_WATCH_SECONDS)}
        if label:
            query["labelSelector"] = label
        limit = aiohttp.ClientTimeout(total=_WATCH_SECONDS + 30, sock_connect=10)
        try:
            response = await self._open(
                "GET", f"{_path(kind, namespace)}?{urlencode(query)}", limit=limit
            )
            async with response.response as stream:
                async for line in stream.content:
                    event = _parse_body(line)
                    if event.get("type") not in {"ADDED", "MODIFIED", "DELETED"}:
                        return
                    yield event
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError, ValueError):  # noqa: UP041 - aiohttp's are subclasses of this name
            return  # the caller lists the objects again, which reveals what is wrong

    async def list_warnings(self, namespace: str, uid: str) -> ApiResponse:
        """Read the warnings about an object, except those of the scheduler."""
        selector = f"regarding.uid={uid},type=Warning,reason!=FailedScheduling"
        return await self._request("list", _path("Event", namespace), {"fieldSelector": selector})

    async def get(self, manifest: Manifest) -> ApiResponse:
        """Read the object with the kind and name of a manifest."""
        return await self._request("get", _object_path(manifest))

    async def get_cluster_object(self, kind: str, name: str) -> ApiResponse:
        """Read an object that belongs to no namespace."""
        return await self._request("get", _path(kind, None, name))

    async def create(self, manifest: Manifest, *, dry_run: bool = False) -> ApiResponse:
        """Create an object, or only find out whether the API server would."""
        query = {"fieldManager": FIELD_MANAGER, "fieldValidation": "Strict"}
        if dry_run:
            query["dryRun"] = "All"
        path = _path(manifest["kind"], manifest["metadata"]["namespace"])
        return await self._request("create", path, query, body=manifest)

    async def update(self, manifest: Manifest) -> ApiResponse:
        """Replace an object; 409 if its ``resourceVersion`` is not the current one."""
        return await self._request("update", _object_path(manifest), body=manifest)

    async def update_status(self, manifest: Manifest) -> ApiResponse:
        """Replace the status of an object, as `update` does with the rest of it."""
        return await self._request("update", _object_path(manifest) + "/status", body=manifest)

    async def delete(
        self, kind: str, namespace: str, name: str, uid: str, *, grace_seconds: int | None = None
    ) -> ApiResponse:
        """Delete an object if it has this uid; a pod within its own grace period by default.

        Objects that it owns are deleted in the background.
        """
        body: dict[str, Any] = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": uid},
            "propagationPolicy": "Background",
        }
        if grace_seconds is not None:
            body["gracePeriodSeconds"] = grace_seconds
        return await self._request("delete", _path(kind, namespace, name), body=body)

    async def write_status(self, job: StoredJob, status: Status) -> ApiResponse:
        """Write the status of a job; 409 if the job has changed since it was read."""
        metadata = {
            "name": job.name,
            "namespace": job.namespace,
            "resourceVersion": job.resource_version,
        }
        return await self._apply_status(KIND, metadata, status, FIELD_MANAGER)

    async def write_site_status(self, namespace: str, name: str, status: SiteStatus) -> ApiResponse:
        """Write the status of a FederatedSite."""
        metadata = {"name": name, "namespace": namespace}
        return await self._apply_status(SITE_KIND, metadata, status, f"{FIELD_MANAGER}-hub")

    async def _apply_status(
        self, kind: str, metadata: dict[str, str], status: Status | SiteStatus, manager: str
    ) -> ApiResponse:
        body = {
            "apiVersion": API_VERSION,
            "kind": kind,
            "metadata": metadata,
            "status": status.to_api(),
        }
        query = {"fieldManager": manager, "force": "true"}
        path = _object_path(body) + "/status"
        return await self._request("patch", path, query, body=body, content_type=_APPLY_PATCH)

    async def annotate_pod(
        self, namespace: str, pod: str, uid: str, annotation: str, text: str
    ) -> ApiResponse:
        """Change an annotation of a pod; 409 if the pod does not have this uid."""
        body = {"metadata": {"uid": uid, "annotations": {annotation: text}}}
        query = {"fieldManager": FIELD_MANAGER}
        return await self._request(
            "patch", _path("Pod", namespace, pod), query, body=body, content_type=_MERGE_PATCH
        )

    async def patch_volume(self, name: str, patch: Manifest) -> ApiResponse:
        """Change fields of a PersistentVolume."""
        path = _path("PersistentVolume", None, name)
        query = {"fieldManager": FIELD_MANAGER}
        return await self._request("patch", path, query, body=patch, content_type=_MERGE_PATCH)

    async def is_allowed(self, attributes: Mapping[str, str]) -> bool:
        """Ask whether the operator has a permission."""
        body = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": dict(attributes)},
        }
        response = await self._request(
            "create", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", body=body
        )
        return bool((response.body.get("status") or {}).get("allowed"))

    async def _request(
        self,
        verb: str,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        body: Any = None,
        content_type: str = "application/json",
    ) -> ApiResponse:
        started = time.monotonic()
        target = f"{path}?{urlencode(query)}" if query else path
        response = await self._send(_METHODS[verb], target, body, content_type)
        self._on_request(verb, response.status.code, time.monotonic() - started)
        return response

    async def _send(self, method: str, target: str, body: Any, content_type: str) -> ApiResponse:
        try:
            response = await self._open(method, target, body, content_type)
            data = await response.read()
            return ApiResponse(int(response.status), _parse_body(data))
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError) as error:  # noqa: UP041 - aiohttp's are subclasses of this name
            cause = str(error) or type(error).__name__
            return ApiResponse(0, {"message": f"the API server does not answer: {cause}"})

    async def _open(
        self,
        method: str,
        target: str,
        body: Any = None,
        content_type: str = "application/json",
        limit: aiohttp.ClientTimeout = _TIMEOUT,
    ) -> Any:
        headers = {"Accept": "application/json", "Content-Type": content_type}
        request = await self._client.param_serialize(
            method=method,
            resource_path=target,
            header_params=headers,
            body=body,
            auth_settings=["BearerToken"],
        )
        return await self._client.call_api(*request, _request_timeout=limit)


def _path(kind: str, namespace: str | None, name: str | None = None) -> str:
    path, plural = RESOURCES[kind]
    if namespace:
        path += f"/namespaces/{quote(namespace)}"
    path += f"/{plural}"
    if name:
        path += f"/{quote(name, safe='')}"
    return path


def _object_path(manifest: Manifest) -> str:
    return _path(manifest["kind"], manifest["metadata"]["namespace"], manifest["metadata"]["name"])


def _parse_body(data: bytes) -> dict[str, Any]:
    try:
        body = json.loads(data)
    except ValueError:
        return {"message": data[:512].decode("utf-8", "replace")}
    return cast("dict[str, Any]", body) if isinstance(body, dict) else {}
