"""Reach the API server from a pod that has no kubectl, as the pod's ServiceAccount.

This lets FedCore's own images submit and follow jobs, for example in a CronJob.
"""

from __future__ import annotations

import json
import os
import ssl
import time
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from fedcore.jobs.errors import UNREACHABLE, JobError
from fedcore.jobs.kubernetes.api_client import REQUEST_SECONDS, Http
from fedcore.jobs.kubernetes.errors import ApiError

if TYPE_CHECKING:
    from collections.abc import Mapping

CREDENTIALS_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_POLL_SECONDS = 0.5


def pod_namespace() -> str | None:
    """Return the namespace of this pod; None outside of a pod that has a ServiceAccount's token."""
    file = CREDENTIALS_DIR / "namespace"
    if "KUBERNETES_SERVICE_HOST" not in os.environ or not file.is_file():
        return None
    return file.read_text("utf-8").strip()


class ServiceAccountHttp(Http):
    """Client of the API server of the cluster in which this pod runs. It can also write."""

    def create(self, manifest: Mapping[str, Any], namespace: str, *, dry_run: bool) -> str:
        """Create an object, and return it as JSON. Raise `ApiError` if it is refused."""
        query = {"fieldValidation": "Strict"}
        if dry_run:
            query["dryRun"] = "All"
        path = _collection_path(manifest, namespace)
        return self._write("POST", f"{path}?{urlencode(query)}", manifest)

    def delete(self, manifest: Mapping[str, Any], namespace: str, seconds: float) -> None:
        """Delete an object if it exists, and wait until it is gone with all that it owns."""
        name = manifest["metadata"]["name"]
        path = f"{_collection_path(manifest, namespace)}/{name}"
        deadline = time.monotonic() + seconds
        try:
            self._write("DELETE", path, {"propagationPolicy": "Foreground"})
            while time.monotonic() < deadline:
                self.get(path)
                time.sleep(_POLL_SECONDS)
        except ApiError as error:
            if error.code == HTTPStatus.NOT_FOUND:
                return
            raise
        raise JobError(f"deleting {name} took longer than {seconds:.0f} s", UNREACHABLE)

    def _write(self, method: str, url: str, body: Mapping[str, Any]) -> str:
        try:
            with closing(self._connect(REQUEST_SECONDS)) as connection:
                headers = self._headers() | {"Content-Type": "application/json"}
                connection.request(method, url, json.dumps(body), headers)
                response = connection.getresponse()
                text = response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            raise self._unreachable(str(error) or type(error).__name__) from error
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise ApiError(_describe_refusal(text), code=response.status)
        return text

    def _connect(self, seconds: float | None) -> HTTPSConnection:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(CREDENTIALS_DIR / "ca.crt")
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = int(os.environ.get("KUBERNETES_SERVICE_PORT", "443"))
        return HTTPSConnection(host, port, timeout=seconds, context=tls)

    def _headers(self) -> dict[str, str]:
        # The kubelet renews the token, which may expire while a job is followed.
        token = (CREDENTIALS_DIR / "token").read_text("ascii").strip()
        return {"Authorization": f"Bearer {token}"}


def _collection_path(manifest: Mapping[str, Any], namespace: str) -> str:
    """Return the path of the objects of a manifest's kind, whose plural has to be regular."""
    version = manifest["apiVersion"]
    root = "apis" if "/" in version else "api"
    return f"/{root}/{version}/namespaces/{namespace}/{manifest['kind'].lower()}s"


def _describe_refusal(body: str) -> str:
    """Word a refusal as kubectl does, which `fedcore.jobs.kubernetes.api_refusals` recognizes."""
    try:
        status = json.loads(body)
        return f"({status['reason']}): {status['message']}"
    except (ValueError, KeyError, TypeError):  # the answer of a proxy, or a status without a reason
        return body.strip()[:1000]
