"""Exceptions of federations.

ValueError
├── OfferTooLargeError     an offer exceeds the limit on its size
├── SiteStoreError         a site cannot read or write its store
└── ProtocolMismatchError  a hub and a site have different protocols of a built-in analysis
"""

from __future__ import annotations

from dataclasses import dataclass

from fedcore.version import build_version


class OfferTooLargeError(ValueError):
    """An offer exceeds `fedcore_studies.federation.offers.MAX_OFFER_BYTES`."""


class SiteStoreError(ValueError):
    """A site cannot read or write its store. The message is for the site's people."""

    def __init__(self, message: str, *, is_disk_full: bool = False) -> None:
        super().__init__(message)
        self.is_disk_full = is_disk_full


@dataclass(eq=False)
class ProtocolMismatchError(ValueError):
    """A hub and a site have different protocols of a built-in analysis.

    The message says nothing about the site's data or policy, so the hub may read it.
    """

    analysis: str
    hub_protocol: int | None
    """None if the offer has none."""
    site_protocol: int | None
    """None if the site lacks the analysis."""
    hub_version: str

    def __str__(self) -> str:
        is_site_behind = (self.site_protocol or 0) < (self.hub_protocol or 0)
        if is_site_behind:
            remedy = f"the site needs FedCore {self.hub_version}"
        else:
            remedy = f"the hub needs FedCore {build_version()}"
        return (
            f"{self.analysis} has {_describe(self.hub_protocol)} at the hub and "
            f"{_describe(self.site_protocol)} at the site; {remedy}"
        )


def _describe(protocol: int | None) -> str:
    return "no protocol" if protocol is None else f"protocol {protocol}"
