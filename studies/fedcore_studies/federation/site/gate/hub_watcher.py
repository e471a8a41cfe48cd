"""Poll a hub for the site's jobs, and download their files.

This is all that ``fedcore site run`` itself sends.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fedcore._util.process.log import log_repeated
from fedcore.client.transport.errors import CaFileError, HttpStatusError, TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH, SITE_REPORT_PATH, FaultCode
from fedcore.protocol.reasons import Phase
from fedcore.version import build_version
from fedcore.worker.allowlist import SITE_REPORT
from fedcore_studies.federation.hub_signatures import digest_offers, read_offers, read_results
from fedcore_studies.federation.offers import (
    DELIVERING,
    MAX_OPEN_OFFERS,
    MAX_RESULTS_BYTES,
    QUEUED,
    Offer,
    SiteReport,
)
from fedcore_studies.federation.site.identity import prove_identity

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore_studies.federation.hub_signatures import ReceivedOffer
    from fedcore_studies.federation.site.policy import HubAddress

POLL_SECONDS = 5.0
"""Interval between polls while nothing changes. The hub holds each poll for that long."""
_POLLS_PER_SECOND = 4
_BURST_SECONDS = 10.0
"""Whatever a hub answers, a site polls only at that rate, plus what it has saved in this time."""
_URGENT_SECONDS = 1.0
_PATIENCE_SECONDS = 2.0
"""How long the next poll waits for the calls to coordinators, which then go on beside it."""
_MAX_REFUSALS = 3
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


class PollResult(NamedTuple):
    """What has come of a poll."""

    offers: tuple[ReceivedOffer, ...] | None
    """None if it has failed."""
    error: str = ""


class HubWatcher(threading.Thread):
    """Polls a hub for the jobs of the site whose private key is in the file ``key``.

    The site's loop calls `update`, and reads `answer`, `downloaded` and `has_reached`. Whenever one
    of those three has changed, the watcher calls ``wake`` from one of its threads.
    """

    def __init__(self, hub: HubAddress, key: Path, wake: Callable[[], None]) -> None:
        super().__init__(name="hub", daemon=True)
        self.hub = hub
        self._wake = wake
        self._site = key.stem
        self._key = hub.site_key or key
        self._ca_file = hub.ca_file

        # From the site's loop.
        self.report = SiteReport()
        self.wanted: Sequence[WantedFile] = ()
        self._has_report = False
        self._news = threading.Event()
        """Set when there is a reason to poll at once."""
        self._stopped = threading.Event()

        # For the site's loop.
        self.answer = PollResult(offers=None)
        self.downloaded: deque[tuple[WantedFile, bytes | None]] = deque()
        """Archives that nobody has checked yet. None stands for one that the server refuses to
        give."""

        # The polls of the hub.
        self._client = HttpClient(hub.url + HUB_PATH, self._ca_file)
        self._offers_digest = ""
        """The digest of the last offers; empty after a failed poll."""

        # The calls to the coordinators of its jobs.
        self._job_clients: set[HttpClient] = set()
        self._callers: dict[str, threading.Thread] = {}
        """By namespace, the thread that calls its coordinators."""
        self._refusals: Counter[tuple[str, str]] = Counter()
        """By job and kind of file, how often in a row a download was refused."""
        self._contested: dict[str, int] = {}
        """`Offer.contested` by the UID of each job whose coordinator has had a report."""

        self._lock = threading.RLock()
        """Guards `answer`, and keeps `update` and `stop` from missing a new client."""

    def update(self, report: SiteReport, wanted: Sequence[WantedFile]) -> None:
        """Set what to report and to download, and poll at once if there is anything new."""
        old_files = {(file.job_id, file.kind) for file in self.wanted}
        wants_more = any((file.job_id, file.kind) not in old_files for file in wanted)
        is_new = report != self.report or wants_more or not self._has_report
        self.report = report
        self.wanted = wanted
        self._has_report = True
        if is_new:
            with self._lock:
                self._news.set()
                self._client.interrupt()

    def stop(self) -> None:
        """Break off any request, and make no more."""
        with self._lock:
            self._stopped.set()
            self._news.set()
            self._client.close()
            for client in self._job_clients:
                client.close()

    def has_reached(self, offer: Offer) -> bool:
        """Return whether a job's coordinator has had a report.

        Only then will it keep the results for this site.
        """
        return offer.phase == DELIVERING or not offer.path or offer.uid in self._contested

    def run(self) -> None:
        """Poll from the first `update` until `stop`."""
        self._news.wait()
        next_allowed = 0.0
        while not self._stopped.wait(next_allowed - time.monotonic()):
            # Limit the rate of polls. Idle time earns a short burst.
            began = time.monotonic()
            next_allowed = max(next_allowed, began - _BURST_SECONDS) + 1 / _POLLS_PER_SECOND

            # Let the hub hold the poll, unless that would delay a new report or a download.
            has_news = self._take_news()
            is_urgent = any(file.urgent for file in self.wanted)
            digest_before = self._offers_digest
            self.poll(is_long=not (has_news or is_urgent), patience_seconds=_PATIENCE_SECONDS)

            # After a change, poll again at once. Otherwise wait for the rest of the interval.
            has_failed = not self._offers_digest
            has_changed = has_news or self._offers_digest != digest_before
            if is_urgent:
                self._news.wait(_URGENT_SECONDS)
            elif has_failed or not has_changed:
                self._news.wait(began + POLL_SECONDS - time.monotonic())
        self._client.close()

    def _take_news(self) -> bool:
        """Return whether `update` has had news, and replace the client that it has interrupted."""
        with self._lock:
            if self._stopped.is_set() or not self._news.is_set():
                return False
            self._news.clear()
            self._client.close()
            self._client = HttpClient(self.hub.url + HUB_PATH, self._ca_file)
            return True

    def poll(self, *, is_long: bool = False, patience_seconds: float | None = None) -> None:
        """Exchange the report for the offers, try each download, and report to the coordinators.

        Calls that outlast ``patience_seconds`` go on in the background.
        """
        offers: tuple[ReceivedOffer, ...] = ()
        try:
            offers = self._fetch_offers(is_long=is_long)
        except _ERRORS as error:
            is_interrupted = is_long and self._news.is_set()
            if is_interrupted or self._stopped.is_set():
                return
            self._offers_digest = ""
            self._publish(None, str(error))
        else:
            self._publish(offers)
        callers = self._start_callers(offers)
        began = time.monotonic()
        for caller in callers:
            waited = time.monotonic() - began
            caller.join(None if patience_seconds is None else patience_seconds - waited)

    def _start_callers(self, offers: Sequence[ReceivedOffer]) -> list[threading.Thread]:
        """Start a thread for each namespace that is not still busy, and return the new threads.

        A tenant controls its coordinators, and must not be able to hold up other tenants.
        """
        jobs = [offer for offer in offers if isinstance(offer, Offer)]
        with_coordinator = [job for job in jobs if job.phase not in {QUEUED, Phase.FAILED}]
        namespaces = {job.namespace for job in with_coordinator}
        namespaces |= {file.offer.namespace for file in self.wanted}

        self._callers = {
            name: caller for name, caller in self._callers.items() if caller.is_alive()
        }
        room = MAX_OPEN_OFFERS - len(self._callers)
        started = []
        for namespace in sorted(namespaces - self._callers.keys())[:room]:
            caller = threading.Thread(
                target=self._call_namespace, args=(namespace, with_coordinator), daemon=True
            )
            caller.start()
            self._callers[namespace] = caller
            started.append(caller)
        return started

    def _call_namespace(self, namespace: str, jobs: Sequence[Offer]) -> None:
        # Fetch no more until the last files have been checked.
        unchecked = {file.offer.namespace for file, _ in self.downloaded.copy()}
        for file in self.wanted:
            if file.offer.namespace == namespace and namespace not in unchecked:
                self._download(file)
        for job in jobs:
            if job.namespace == namespace:
                with suppress(*_ERRORS):
                    self._report_to_coordinator(job)

    def _fetch_offers(self, *, is_long: bool) -> tuple[ReceivedOffer, ...]:
        token = prove_identity(self._client, self._key, self._site, 0, 0, self.hub.key)
        params = (token, self._dump(), self._offers_digest if is_long else "")
        answer = self._client.call(
            "fedcore.jobs", params, interruptible=is_long, max_bytes=MAX_RESULTS_BYTES
        )
        offers = read_offers(self.hub.key, token, answer if isinstance(answer, dict) else {})
        self._offers_digest = digest_offers(str(answer["jobs"]))
        return offers

    def _publish(self, offers: tuple[ReceivedOffer, ...] | None, error: str = "") -> None:
        with self._lock:
            if offers is not None:
                offers = tuple(map(self._with_contested, offers))
            result = PollResult(offers, error)
            if result != self.answer:
                self.answer = result
                self._wake()

    def _with_contested(self, offer: ReceivedOffer) -> ReceivedOffer:
        """Return an offer with the `Offer.contested` that its coordinator has reported."""
        contested = self._contested.get(offer.uid, 0)
        if isinstance(offer, Offer) and offer.contested != contested:
            return offer.model_copy(update={"contested": contested})
        return offer

    def _report_to_coordinator(self, offer: Offer) -> None:
        """Send the report, and learn whether another process has used the site's key."""
        _, contested = self._call(offer, SITE_REPORT_PATH, "fedcore.report", self._dump(offer.uid))
        is_count = type(contested) is int and 0 <= contested < 2**31
        if is_count and contested != self._contested.get(offer.uid):
            self._contested[offer.uid] = contested
            with self._lock:
                self._publish(*self.answer)
            self._wake()

    def _download(self, download: WantedFile) -> None:
        """Try once to add a file to `downloaded`. After repeated refusals, add None instead."""
        key = download.job_id, download.kind
        refusals = self._refusals.pop(key, 0)
        try:
            token, data = self._call(download.offer, HUB_PATH, f"fedcore.{download.kind}")
            if download.kind == "results":
                data = read_results(download.offer.coordinator_key, token, data)
            self.downloaded.append((download, data if isinstance(data, bytes) else None))
        except _ERRORS as error:
            is_refused = isinstance(error, RpcFaultError) and error.code != FaultCode.BUSY
            if is_refused:
                self._refusals[key] = refusals + 1
                if refusals + 1 >= _MAX_REFUSALS:
                    self.downloaded.append((download, None))
            if not download.urgent:
                log_repeated(
                    "download_failed", download.job_id, file=download.kind, error=str(error)[:200]
                )
        if self.downloaded:
            self._wake()

    def _call(self, offer: Offer, path: str, method: str, *params: Any) -> tuple[str, Any]:
        """Call a method under a job's path. Return the token and the answer."""
        client = HttpClient(self.hub.url + offer.path + path, self._ca_file)
        with self._lock:
            if self._stopped.is_set():
                raise TransientError("stopped")
            self._job_clients.add(client)
        try:
            token = prove_identity(client, self._key, self._site, 0, 0, offer.coordinator_key)
            # base64 adds a third
            return token, client.call(method, (token, *params), max_bytes=2 * MAX_RESULTS_BYTES)
        finally:
            with self._lock:
                self._job_clients.remove(client)
            client.disconnect()

    def _dump(self, uid: str | None = None) -> dict[str, Any]:
        """Return the listed fields of the report, for all jobs or for one."""
        fields = self.report.model_dump(by_alias=True, include=set(SITE_REPORT) - {"version"})
        parts = {
            name: {key: value for key, value in by_job.items() if uid in {None, key}}
            for name, by_job in fields.items()
        }
        return {"version": build_version(), **parts}
