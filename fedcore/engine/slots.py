"""Which worker indexes, or *slots*, belong to sites."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec import Site, Spec


def sites_by_slot(spec: Spec) -> dict[int, Site]:
    """Return the site of each index that has one."""
    sites: dict[int, Site] = {}
    for site in spec.workers.sites:
        sites |= dict.fromkeys(site.slots, site)
    return sites


def suspended_slots(spec: Spec) -> set[int]:
    """Return the indexes of the sites that are suspended."""
    slots: set[int] = set()
    for site in spec.workers.sites:
        if site.suspended:
            slots.update(site.slots)
    return slots
