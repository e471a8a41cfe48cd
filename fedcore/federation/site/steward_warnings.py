"""Warnings for the steward: jobs that reuse data with other partners, and withheld metrics."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.federation.site.records import Finding

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.federation.offers import Offer
    from fedcore.federation.site.policy import Reveal
    from fedcore.federation.site.records import (
        JobRecord,
        PooledData,
    )


def describe_withheld(offer: Offer, reveal: Reveal) -> str:
    """Return a sentence on what the organizer has asked for and will not get, or an
    empty string.
    """
    withheld = [name for name in offer.metrics if name not in reveal.metrics]
    effect = ""
    if withheld and offer.cohort is not None:
        effect = " With secure aggregation, that removes these metrics for all sites"
        effect += (
            "."
            if offer.cohort.organizations <= 3
            else ", unless enough others share them and accept sums without this site."
        )
    withheld += (
        ["its comparison with training alone"]
        if offer.has_baselines and not reveal.comparison
        else []
    )
    if not withheld:
        return ""
    return f"This site will not share {', '.join(withheld)[:400]}.{effect}"


def find_repeats(job: JobRecord, others: Iterable[JobRecord]) -> tuple[Finding, ...]:
    """Warn about earlier jobs on the same data with other partners: the difference of two sums is
    the share of those who differ.

    Names, parameters and code are not compared, because changing them slightly would avoid the
    warning.
    """
    if (own := job.contribution) is None or (job.offer.evaluate_only and not own.partners):
        return ()
    # Once the site has agreed to a job, the warning belongs to those that come later.
    since = next((one.at for one in job.contributions if one.is_like(own)), math.inf)
    if job.offer.evaluate_only:
        since = job.approved_at or since
    found: list[tuple[PooledData, str]] = []
    for other in others:
        for earlier in (
            () if other.state == "ended" and other.started_at is None else other.contributions
        ):
            if other is job and set(earlier.partners) <= set(job.offer.partners):
                continue
            is_disjoint = (
                earlier.columns is not None
                and own.columns is not None
                and set(earlier.columns).isdisjoint(own.columns)
            )
            if earlier.at < since and earlier.dataset == own.dataset and not is_disjoint:
                found.append((earlier, other.offer.name))
    by_similarity = sorted(found, key=lambda one: (one[0].columns == own.columns, -one[0].at))
    names = {_compare_partners(earlier, own): name for earlier, name in by_similarity}
    return tuple(
        _describe_repeat(name, before, now)
        for (before, now), name in names.items()
        if before != now
    )


def _compare_partners(
    earlier: PooledData, later: PooledData
) -> tuple[frozenset[str], frozenset[str]]:
    """Return the partners of both jobs.

    A suspension is only the hub's claim, so it can add a difference but not remove one.
    """
    before, now = (frozenset(one.partners).difference(one.suspended) for one in (earlier, later))
    return (
        (before, now) if before != now else (frozenset(earlier.partners), frozenset(later.partners))
    )


def _describe_repeat(name: str, before: frozenset[str], now: frozenset[str]) -> Finding:
    changes = " and ".join(
        f"{word} {', '.join(sorted(sites))}"
        for word, sites in (("without", before - now), ("with", now - before))
        if sites
    )
    return Finding(
        problem=(
            f"This job uses the same data as the earlier job {name}, but {changes}. By comparing "
            "the two results, the organizer may work out the figures of "
            f"{', '.join(sorted(before ^ now))}."
        ),
        remedy=(
            "Ask the organizer why the partners have changed, and approve only if those sites "
            "agree."
        ),
    )
