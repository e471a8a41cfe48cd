"""Poll a hub for the site's jobs, and download their files.

This is all that ``fedcore site run`` itself sends.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fedcore._util.process.log import log_repeated
from fedcore.client.transport.errors import CaFileError, HttpStatusError, TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.federation.hub_signatures import read_offers, read_results
from fedcore.federation.offers import DELIVERING, MAX_RESULTS_BYTES, QUEUED, Offer, SiteReport
from fedcore.federation.site.identity import prove_identity
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH, FaultCode
from fedcore.version import build_version
from fedcore.worker.allowlist import SITE_REPORT

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.federation.site.policy import HubAddress

POLL_SECONDS = 5.0
"""Interval between polls of a hub."""
_URGENT_SECONDS = 1.0
_REFUSALS = 3
"""A download is given up after this many refusals in a row. A single one may come from a server
that has just restarted."""
_ERRORS = (TransientError, HttpStatusError, RpcFaultError, CaFileError, ValueError)


class WantedFile(NamedTuple):
    """A file of a job that the site wants."""

    job_id: str
    kind: Literal["project", "results"]
    offer: Offer
    urgent: bool = False
    """Whether to ask every second, because the coordinator is about to exit."""


class HubWatcher(threading.Thread):
    """Polls a hub for the jobs of the site whose private key is in the file ``key``."""

    def __init__(self, hub: HubAddress, key: Path, ca_file: Path | None) -> None:
        super().__init__(name="hub", daemon=True)
        self.hub = hub
        self.answer: tuple[tuple[Offer, ...] | None, str] = (None, "")
        """(offers, "") after a successful poll, and (None, error) after a failed one."""
        self.report = SiteReport()
        self.wanted: Sequence[WantedFile] = ()
        self.downloaded: deque[tuple[WantedFile, bytes | None]] = deque()
        """Archives that nobody has checked yet. None stands for one that the server refuses to
        give."""
        self._refusals: Counter[tuple[str, str]] = Counter()
        self._reached: set[str] = set()
        self._news, self._has_report = threading.Event(), threading.Event()
        self._key, self._ca_file = key, ca_file or hub.ca_file
        self._client = HttpClient(hub.url + HUB_PATH, self._ca_file)

    def update(self, report: SiteReport, wanted: Sequence[WantedFile]) -> None:
        """Set what to report and to download, and poll at once if there is anything new."""
        is_new = report != self.report or {one[:2] for one in wanted} - {
            one[:2] for one in self.wanted
        }
        self.report, self.wanted = report, wanted
        self._has_report.set()
        if is_new:
            self._news.set()

    def has_reached(self, offer: Offer) -> bool:
        """Return whether a job's coordinator has had a report.

        Only then will it keep the results for this site.
        """
        return offer.phase == DELIVERING or not offer.path or offer.uid in self._reached

    def run(self) -> None:
        """Poll until the process ends, starting with the first `update`."""
        self._has_report.wait()
        while True:
            self.poll()
            self._news.wait(
                _URGENT_SECONDS if any(one.urgent for one in self.wanted) else POLL_SECONDS
            )
            self._news.clear()

    def poll(self) -> None:
        """Exchange the report for the offers, and try each download once."""
        try:
            token = prove_identity(self._client, self._key, self._key.stem, 0, 0, self.hub.key)
            answer = self._client.call(
                "fedcore.jobs", (token, self._dump()), max_bytes=MAX_RESULTS_BYTES
            )
            self.answer = (
                read_offers(self.hub.key, token, answer if isinstance(answer, dict) else {}),
                "",
            )
        except _ERRORS as error:
            self.answer = (None, str(error))
        for download in () if self.downloaded else self.wanted:
            self._download(download)
        for offer in self.answer[0] or ():
            # It may have a coordinator that is not the hub.
            if offer.path and offer.phase != QUEUED:
                with suppress(*_ERRORS):
                    self._call(offer, "", "fedcore.jobs", self._dump(offer.uid))
                    self._reached.add(offer.uid)

    def _download(self, download: WantedFile) -> None:
        key = download.job_id, download.kind
        refusals = self._refusals.pop(key, 0)
        try:
            token, answer = self._call(download.offer, HUB_PATH, f"fedcore.{download.kind}")
            data = (
                read_results(download.offer.coordinator_key, token, answer)
                if download.kind == "results"
                else answer
            )
            self.downloaded.append((download, data if isinstance(data, bytes) else None))
        except _ERRORS as error:
            if isinstance(error, RpcFaultError) and error.code != FaultCode.BUSY:
                self._refusals[key] = refusals + 1
                if refusals + 1 >= _REFUSALS:
                    self.downloaded.append((download, None))
            if not download.urgent:
                log_repeated(
                    "download_failed", download.job_id, file=download.kind, error=str(error)[:200]
                )

    def _call(self, offer: Offer, path: str, method: str, *params: Any) -> tuple[str, Any]:
        """Call a method under a job's path. Return the token and the answer."""
        client = HttpClient(self.hub.url + offer.path + path, self._ca_file)
        try:
            token = prove_identity(client, self._key, self._key.stem, 0, 0, offer.coordinator_key)
            # base64 adds a third
            return token, client.call(method, (token, *params), max_bytes=2 * MAX_RESULTS_BYTES)
        finally:
            client.disconnect()

    def _dump(self, uid: str | None = None) -> dict[str, Any]:
        """Return the listed fields of the report, for all jobs or for one."""
        fields = self.report.model_dump(by_alias=True, include=set(SITE_REPORT) - {"version"})
        parts = {
            name: {key: value for key, value in by_job.items() if uid in {None, key}}
            for name, by_job in fields.items()
        }
        return {"version": build_version(), **parts}
