"""Warnings for the steward: lost records, data reused with other partners, withheld metrics."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.records import PooledData
from fedcore_studies.federation.site.verdicts import Finding

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore_studies.federation.offers import StudyRequest
    from fedcore_studies.federation.site.decisions import Approval
    from fedcore_studies.federation.site.policy import Reveal
    from fedcore_studies.federation.site.records import OfferRecord, SiteRecord, StudyRecord
    from fedcore_studies.federation.site.verdicts import DataUse

LOST_RECORDS = Finding(
    problem=(
        "This site has lost records since it first approved this study, so what the study has "
        "used of its jobs and its privacy budget is unknown."
    ),
    remedy=(
        "Look up its jobs and any withdrawal in the audit log before you approve. Lost jobs no "
        "longer count against its allowance, and new jobs are not compared with them."
    ),
)


def describe_withheld(offer: Offer, reveal: Reveal) -> str:
    """Return a sentence on what the organizer has asked for and will not get, or an
    empty string.
    """
    withheld = [name for name in offer.metrics if name not in reveal.metrics]
    effect = ""
    if withheld and offer.cohort is not None:
        effect = " With secure aggregation, that removes these metrics for all sites"
        if offer.cohort.organizations > 3:
            effect += ", unless enough others share them and accept sums without this site"
        effect += "."
    if offer.has_baselines and not reveal.comparison:
        withheld.append("its comparison with training alone")
    if not withheld:
        return ""
    return f"This site will not share {', '.join(withheld)[:400]}.{effect}"


def find_contribution(offer: Offer | StudyRequest, use: DataUse) -> PooledData:
    """Return what a job's study would combine. A validation site is not among the partners."""
    terms = offer.study.terms
    if terms is not None:
        partners = tuple(sorted(terms.sites))
        # Another study may map the same columns to other names.
        return PooledData(dataset=use.name, columns=None, partners=partners)
    assert isinstance(offer, Offer)
    partners = tuple(sorted(set(offer.partners)))
    suspended = tuple(name for name in partners if name in offer.suspended)
    return PooledData(dataset=use.name, columns=use.columns, partners=partners, suspended=suspended)


def find_warnings(
    state: SiteRecord,
    record: OfferRecord,
    pooled: PooledData,
    approval: Approval | None,
    *,
    validates: bool,
) -> tuple[Finding, ...]:
    """Return the warnings that a steward has to have seen before a study uses this data."""
    study = state.studies[record.study_id]
    lost = (LOST_RECORDS,) if study.id in state.lost_studies else ()
    if validates and not pooled.partners:
        return lost

    # Warn only of studies that came before the site agreed to this one. Later ones get the warning
    # themselves. Moments are numbers in the sequence of the store's writes.
    agreements = [earlier.after for earlier in study.contributions if pooled.is_like(earlier)]
    # A validation contributes no data, so its approval marks that moment.
    if validates and approval is not None:
        agreements.append(approval.number)
    agreed_after = min(agreements, default=math.inf)

    # A study that has ended without starting has revealed nothing.
    others = [other for other in state.studies.values() if _may_have_results(state, other)]
    return lost + _find_repeats(pooled, record.id, others, agreed_after)


def _may_have_results(state: SiteRecord, study: StudyRecord) -> bool:
    if not study.contributions:
        return False
    open_jobs = (job for job in state.jobs if not job.has_ended)
    return study.has_started or any(job.study_id == study.id for job in open_jobs)


def _find_repeats(
    pooled: PooledData, job_id: str, studies: Iterable[StudyRecord], agreed_after: float
) -> tuple[Finding, ...]:
    """Warn about studies that pooled this data with other partners, before ``agreed_after``.

    The difference of two sums is the share of those who differ. Names, parameters and code are not
    compared, because changing them slightly would avoid the warning.
    """
    # One study's name for each pair of (earlier partners, present partners).
    names: dict[tuple[frozenset[str], frozenset[str]], str] = {}
    for other in studies:
        for earlier in other.contributions:
            # A study of one job may take on further sites while it runs.
            has_grown = other.id == job_id and set(earlier.partners) <= set(pooled.partners)
            if earlier.after < agreed_after and not has_grown and _share_columns(earlier, pooled):
                names.setdefault(_compare_partners(earlier, pooled), other.name)
    return tuple(
        _describe_repeat(name, before, now)
        for (before, now), name in names.items()
        if before != now
    )


def _share_columns(earlier: PooledData, later: PooledData) -> bool:
    if earlier.dataset != later.dataset:
        return False
    if earlier.columns is None or later.columns is None:
        return True
    return not set(earlier.columns).isdisjoint(later.columns)


def _compare_partners(
    earlier: PooledData, later: PooledData
) -> tuple[frozenset[str], frozenset[str]]:
    """Return the partners of both studies, without suspended ones if the rest then differ.

    A suspension is only the hub's claim, so it can add a difference but not remove one.
    """
    before = frozenset(earlier.partners).difference(earlier.suspended)
    now = frozenset(later.partners).difference(later.suspended)
    if before != now:
        return before, now
    return frozenset(earlier.partners), frozenset(later.partners)


def _describe_repeat(name: str, before: frozenset[str], now: frozenset[str]) -> Finding:
    changes = " and ".join(
        f"{word} {', '.join(sorted(sites))}"
        for word, sites in (("without", before - now), ("with", now - before))
        if sites
    )
    return Finding(
        problem=(
            f"This study uses the same data as the earlier study {name}, but {changes}. By "
            "comparing the two results, the organizer may work out the figures of "
            f"{', '.join(sorted(before ^ now))}."
        ),
        remedy=(
            "Ask the organizer why the partners have changed, and approve only if those sites "
            "agree."
        ),
    )
