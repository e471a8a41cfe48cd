"""Poll a hub for the site's jobs. This is all that ``fedcore site run`` itself sends; it never reads the records."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedcore.client.transport.errors import CaFileError, HttpStatusError, TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH
from fedcore.sites.gate.allowlist import SITE_REPORT
from fedcore.sites.identity import prove_identity
from fedcore.sites.offers import Offer, SiteReport, read_offers
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from fedcore.sites.policy import HubAddress

POLL_SECONDS = 5.0
"""Interval between polls of a hub."""


class HubWatcher(threading.Thread):
    """Polls a hub for the jobs of the site whose private key is in the file ``key``."""

    def __init__(self, hub: HubAddress, key: Path, ca_file: Path | None) -> None:
        super().__init__(name="hub", daemon=True)
        self.hub = hub
        self.answer: tuple[tuple[Offer, ...] | None, str] = (None, "")
        """(offers, "") after a successful poll, and (None, error) after a failed one."""
        self.refused: Mapping[str, str] = {}
        self._code: Mapping[str, str] = {}
        self._news = threading.Event()
        self._key, self._ca_file = key, ca_file or hub.ca_file
        self._client = HttpClient(hub.url + HUB_PATH, self._ca_file)
        self._told: set[str] = set()
        """UIDs of the jobs whose coordinators were last told that the site does not take part."""

    def report_code(self, code: Mapping[str, str]) -> None:
        """Set `SiteReport.code`, and poll at once if it has changed, because no worker starts before the hub has compared it."""
        if code != self._code:
            self._code = code
            self._news.set()

    def run(self) -> None:
        """Poll until the process ends."""
        while True:
            try:
                self.answer = (self._ask(), "")
            except (TransientError, HttpStatusError, RpcFaultError, CaFileError, ValueError) as error:
                self.answer = (None, str(error))
            for offer in self.answer[0] or ():
                if offer.path and (offer.uid in self.refused or offer.uid in self._told):
                    with suppress(TransientError, HttpStatusError, RpcFaultError, CaFileError, ValueError):
                        self._tell_coordinator(offer)
            self._news.wait(POLL_SECONDS)
            self._news.clear()

    def _tell_coordinator(self, offer: Offer) -> None:
        """Tell a job's coordinator why the site does not take part. This is needed if the coordinator is not the hub itself."""
        refused = {uid: reason for uid, reason in self.refused.items() if uid == offer.uid}
        client = HttpClient(self.hub.url + offer.path, self._ca_file)
        try:
            token = prove_identity(client, self._key, self._key.stem, 0, 0, offer.coordinator_key)
            client.call("fedcore.jobs", (token, _report(refused, {})))
        finally:
            client.disconnect()
        self._told = (self._told - {offer.uid}) | refused.keys()

    def _ask(self) -> tuple[Offer, ...]:
        token = prove_identity(self._client, self._key, self._key.stem, 0, 0, self.hub.key)
        report = _report(self.refused, self._code)
        return read_offers(self.hub.key, token, self._client.call("fedcore.jobs", (token, report)))


def _report(refused: Mapping[str, str], code: Mapping[str, str]) -> dict[str, Any]:
    return SiteReport(version=build_version(), refused=dict(refused), code=dict(code)).model_dump(by_alias=True, include=set(SITE_REPORT))
