"""Make offers, and hold a site's poll until they change. Hub and gateway share this."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedcore.protocol.xmlrpc import encode_response
from fedcore.version import build_version
from fedcore_studies.federation.hub_signatures import digest_offers, encode_offers
from fedcore_studies.federation.offers import MAX_RESULTS_BYTES, Offer, StudyRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from fedcore.spec import Spec, StudySpec

MAX_LIST_BYTES = MAX_RESULTS_BYTES - 1024
"""Room for offers in the longest answer that a site reads. The rest is for the signature."""
_HOLD_SECONDS = 5.0
_HUB_VERSION = build_version()
"""Read at the start, because an upgrade may replace the files while the server runs."""


def make_offer(
    spec: Spec, site_name: str, *, answered: Collection[str], has_ended: bool, **fields: Any
) -> Offer:
    """Return the offer of a job to one of its sites.

    The job does not wait for the sites that have ``answered``. ``fields`` are those of `Offer`
    that locate the job and give its phase.
    """
    sites = {site.name: site for site in spec.workers.sites}
    pending = [name for name, site in sites.items() if not site.suspended and name not in answered]
    return Offer.of(
        spec,
        sites[site_name],
        pending=() if has_ended else pending,
        hub_version=_HUB_VERSION,
        **fields,
    )


def make_study_request(
    study: StudySpec, site_name: str, keys: Mapping[str, str], *, uid: str, namespace: str = ""
) -> StudyRequest:
    """Return the request of a study to one of its sites, given all sites' public keys."""
    return StudyRequest.of(
        study, site_name, keys, uid=uid, namespace=namespace, hub_version=_HUB_VERSION
    )


class OfferQuota:
    """Collects a site's offers up to a number and a size.

    A site would drop a longer answer, and with it all its jobs.
    """

    def __init__(self, max_offers: int, max_bytes: int = MAX_LIST_BYTES) -> None:
        self._max_offers = max_offers
        self._free_bytes = max_bytes
        self.offers: list[Offer | StudyRequest] = []
        self.is_exceeded = False
        """Whether an offer has been left out."""

    def add(self, offer: Offer | StudyRequest) -> None:
        """Add an offer if it fits."""
        # Measure it as it is sent, because escaping can make a text five times as long.
        size_bytes = len(encode_response(encode_offers([offer])))
        if len(self.offers) >= self._max_offers or size_bytes > self._free_bytes:
            self.is_exceeded = True
        else:
            self._free_bytes -= size_bytes
            self.offers.append(offer)


class LongPolls:
    """The requests that wait for a change of a server's jobs."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Make all requests check their conditions again."""
        self._changed.set()
        self._changed.clear()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition holds, but only for a few seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_HOLD_SECONDS):
                while not condition():
                    await self._changed.wait()

    async def next_offers(
        self, list_offers: Callable[[], list[Offer | StudyRequest]], seen: str
    ) -> list[Offer | StudyRequest]:
        """Return a site's offers once their digest is not ``seen``, or the time is up."""
        if seen:
            await self.wait_until(lambda: digest_offers(encode_offers(list_offers())) != seen)
        return list_offers()
