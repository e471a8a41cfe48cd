"""The FederatedSites of namespaces with jobs that name any.

A watch only says that they have changed; then they are read again.
"""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from fedcore._util.text import one_line
from fedcore.spec.federated_site import SITE_KIND
from fedcore.spec.times import parse_time
from fedcore_operator.api.job import parse_site
from fedcore_operator.controller.observation import FinalRefusal
from fedcore_operator.errors import ApiRequestError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec.federated_site import SiteSpec
    from fedcore_operator.clients.kubernetes_api import KubernetesApi

_REPORT_INTERVAL = timedelta(minutes=1)
"""How often the hub writes ``lastSeen`` of a site that keeps polling."""
_ABSENT_AFTER = 3 * _REPORT_INTERVAL
_NEVER = datetime.min.replace(tzinfo=UTC)


class SiteCache:
    """Who may take part in the jobs of a namespace."""

    def __init__(self, kube: KubernetesApi) -> None:
        self._kube = kube
        self._sites: dict[str, Mapping[str, SiteSpec]] = {}
        self._last_seen: dict[str, dict[str, datetime]] = {}
        """When the hub last saw each site, by namespace and name."""
        self._refusals: dict[str, dict[str, dict[str, str]]] = {}
        """The reasons of final refusals, by namespace, site and job."""
        self._changes: Counter[str] = Counter()
        """Number of changes by namespace, so that a response that predates the last change is
        discarded."""

    async def read(self, namespace: str) -> Mapping[str, SiteSpec]:
        """Return the sites of a namespace by name.

        Raises
        ------
        ApiRequestError
            They cannot be read. That must not lock any site out.
        """
        if namespace in self._sites:
            return self._sites[namespace]
        changes_before = self._changes[namespace]
        response = await self._kube.list_all(SITE_KIND, namespace)
        if not response.ok:
            raise ApiRequestError(
                f"cannot read the FederatedSites: {response.status.message}", response.status.code
            )
        sites = {}
        self._last_seen[namespace] = {}
        self._refusals[namespace] = {}
        for raw in response.body.get("items") or ():
            name = raw["metadata"]["name"]
            self._last_seen[namespace][name] = _last_seen(raw)
            self._refusals[namespace][name] = _final_refusals(raw)
            if site := parse_site(raw):
                sites[name] = site
        # After a change during the request, the response may already be out of date.
        if self._changes[namespace] == changes_before:
            self._sites[namespace] = sites
        return sites

    def absent(self, namespace: str, now: datetime) -> frozenset[str]:
        """Return the names of the sites that the hub has not seen lately. Call `read` first."""
        return frozenset(
            name
            for name, seen in self._last_seen.get(namespace, {}).items()
            if now - seen > _ABSENT_AFTER
        )

    def refusals(self, namespace: str, job: str) -> tuple[FinalRefusal, ...]:
        """Return the refusals of a job that waiting will not change. Call `read` first."""
        return tuple(
            FinalRefusal(site, reasons[job], self._last_seen[namespace][site])
            for site, reasons in self._refusals.get(namespace, {}).items()
            if job in reasons
        )

    def handle_event(self, kind: str | None, raw: Mapping[str, Any]) -> bool:
        """Handle a watch event, and return whether it affects the namespace's jobs."""
        namespace = raw["metadata"]["namespace"]
        name = raw["metadata"]["name"]
        cached = self._sites.get(namespace, {}).get(name)
        if kind == "DELETED" or cached is None or parse_site(raw) != cached:
            self.forget(namespace)
            return True

        # Only the status has changed. That is urgent if the site is back after missing a report.
        self._refusals[namespace][name] = _final_refusals(raw)
        seen = self._last_seen[namespace]
        previously_seen = seen[name]
        seen[name] = max(previously_seen, _last_seen(raw))
        return seen[name] - previously_seen > _REPORT_INTERVAL

    def forget(self, namespace: str) -> None:
        """Read the sites of a namespace again when they are next needed."""
        self._changes[namespace] += 1
        self._sites.pop(namespace, None)


def _final_refusals(raw: Mapping[str, Any]) -> dict[str, str]:
    entries = (raw.get("status") or {}).get("refused") or ()
    final = [entry for entry in entries if entry.get("state") == "final"]
    return {entry["job"]: one_line(entry["reason"]) for entry in final}


def _last_seen(raw: Mapping[str, Any]) -> datetime:
    text = (raw.get("status") or {}).get("lastSeen")
    return parse_time(text) if text else _NEVER
