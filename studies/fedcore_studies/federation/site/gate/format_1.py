"""Turn a slot's counts from format 1 into format 2. Their next change stores the result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.protocol.format_1 import downgrade_welcome

if TYPE_CHECKING:
    from fedcore.protocol.messages import Welcome


def upgrade_counts(counts: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a `RequestCounts`. Format 1 had only the size of each sum.

    Such a sum stays charged, but its stored values have another layout, and are never sent again.
    """
    sums = {
        code: {
            ticket: {"size": charged, "basis": "", "sha256": ""}
            if isinstance(charged, int)
            else charged
            for ticket, charged in by_ticket.items()
        }
        for code, by_ticket in counts["sums"].items()
    }
    return counts | {"sums": sums}


def list_terms(welcome: Welcome) -> dict[str, Any]:
    """Return `Welcome.terms` as format 1 has hashed them."""
    return {"proximal_mu": None} | downgrade_welcome(welcome).terms


def is_about_a_sum(subject: str) -> bool:
    """Return whether an entry of `RequestCounts.shown` hashes a layout, which had keys then."""
    return subject.startswith("sum ")
