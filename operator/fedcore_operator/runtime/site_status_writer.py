"""Write the status of FederatedSites, at a rate that no site can raise."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event

if TYPE_CHECKING:
    from fedcore.spec.federated_site import SiteStatus
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.runtime.cache import JobKey

_PAUSE_SECONDS = 1.0
"""Between two writes to one FederatedSite."""


class SiteStatusWriter:
    """Writes in the background. Of the statuses that arrive meanwhile, it keeps only the last."""

    def __init__(self, kube: KubernetesApi) -> None:
        self._kube = kube
        self._pending: dict[JobKey, SiteStatus] = {}
        self._written: dict[JobKey, SiteStatus] = {}
        self._tasks: dict[JobKey, asyncio.Task[None]] = {}

    def submit(self, key: JobKey, status: SiteStatus) -> None:
        """Write a status soon, unless that would change nothing."""
        self._pending[key] = status
        if key not in self._tasks or self._tasks[key].done():
            self._tasks[key] = asyncio.create_task(self._write_pending(key))

    async def _write_pending(self, key: JobKey) -> None:
        while key in self._pending:
            status = self._pending.pop(key)
            if status == self._written.get(key):
                return
            response = await self._kube.write_site_status(key.namespace, key.name, status)
            if response.ok:
                self._written[key] = status
            else:  # the site's next poll repeats it
                error = response.status.message[:256]
                log_event("site_status_unwritten", at="warning", site=key.name, error=error)
            await asyncio.sleep(_PAUSE_SECONDS)
