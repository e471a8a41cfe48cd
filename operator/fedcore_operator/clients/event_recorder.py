"""Posts the Kubernetes events of jobs, as events.k8s.io/v1."""

from __future__ import annotations

import hashlib
import secrets
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore._util.text import one_line
from fedcore.spec import API_VERSION, KIND
from fedcore_operator.api.names import CONTROLLER_NAME
from fedcore_operator.controller.api_responses import CreateResult, create_result

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from fedcore_operator.api.job import StoredJob
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.controller.events import KubeEvent
    from fedcore_operator.resources.metadata import Manifest

MAX_PENDING = 32
"""Events of one job that are kept while the API server is unavailable."""
_MAX_NOTE_BYTES = 1000
"""The API server accepts 1024."""


class EventRecorder:
    """Posts events in order, and keeps those that the API server could not take for the next call.

    An event keeps its name between attempts, so a request that timed out but succeeded creates no
    duplicate.

    Parameters
    ----------
    kube : KubernetesApi
    operator_pod : str
        Name of the pod that reports the events.
    on_posted : callable
        Called with the type of each event that was created.
    """

    def __init__(
        self, kube: KubernetesApi, operator_pod: str, on_posted: Callable[[str], None]
    ) -> None:
        self._kube = kube
        self._operator_pod = operator_pod
        self._on_posted = on_posted
        self._pending: list[Manifest] = []
        self._unique_names: set[str] = set()

    async def post(self, job: StoredJob, events: Iterable[KubeEvent]) -> bool:
        """Post the pending events and then the new ones.

        Return False if some are left, so that the call has to be repeated.
        """
        for event in events:
            manifest = self._manifest(job, event)
            if manifest["metadata"]["name"] not in self._unique_names:
                self._pending.append(manifest)
            if event.key is not None:
                self._unique_names.add(manifest["metadata"]["name"])
        while len(self._pending) > MAX_PENDING:
            _log_lost(job, self._pending.pop(0), "too many events are pending")
        while self._pending:
            status = (await self._kube.create(self._pending[0])).status
            result = create_result(status)
            if result is CreateResult.UNAVAILABLE:
                return False
            manifest = self._pending.pop(0)
            if result is CreateResult.CREATED:
                self._on_posted(manifest["type"])
            elif result is CreateResult.REFUSED:
                _log_lost(job, manifest, status.message[:256])
        return True

    def _manifest(self, job: StoredJob, event: KubeEvent) -> Manifest:
        suffix = secrets.token_hex(8)
        if event.key is not None:
            # A fixed name, so that the API server stores the event only once.
            identity = f"{job.uid}/{event.reason}{event.key}"
            suffix = hashlib.sha256(identity.encode()).hexdigest()[:16]
        return {
            "apiVersion": "events.k8s.io/v1",
            "kind": "Event",
            "metadata": {"name": f"{job.name}.{suffix}", "namespace": job.namespace},
            "eventTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            "type": event.type,
            "reason": event.reason,
            "note": one_line(event.message).encode()[:_MAX_NOTE_BYTES].decode("utf-8", "ignore"),
            "action": "Reconcile",
            "reportingController": CONTROLLER_NAME,
            "reportingInstance": self._operator_pod[:128],
            "regarding": {
                "apiVersion": API_VERSION,
                "kind": KIND,
                "name": job.name,
                "namespace": job.namespace,
                "uid": job.uid,
            },
        }


def _log_lost(job: StoredJob, manifest: Manifest, error: str) -> None:
    log_event(
        "event_lost",
        at="warning",
        job=job.name,
        namespace=job.namespace,
        reason=manifest["reason"],
        error=error,
    )
