"""What the engine has to know about the way in which a job's updates are added up."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SchemeTraits:
    """Each of `fedcore.coordinator.schemes` declares these. The defaults are for a plain job."""

    offers_keys_first: bool = False
    """Whether a worker's accepted answer only offers the keys of its process, and its update comes
    later."""
    sums_metrics: bool = False
    """Whether the metrics of the workers that train arrive only as sums over several of them."""
    has_fixed_sample: bool = False
    """Whether workers refuse a round that has more participants than ``quorum.workersPerRound``."""
    shows_single_workers: bool = True
    """Whether anything that a single worker reports may be published."""
