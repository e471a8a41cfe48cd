"""Group a study's analyses by cohort, so that each cohort gets one flow diagram."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore_studies.analyses.base.account import RowAccount
    from fedcore_studies.analyses.study_report.jobs import StudyJob


def group_by_cohort(jobs: Sequence[StudyJob]) -> list[tuple[StudyJob, list[StudyJob]]]:
    """Return, for each cohort, the analysis that describes it best, and all of its analyses.

    An analysis of some of a cohort's sites, such as a fold of a cross-validation, belongs to it.
    """
    analyses = [job for job in jobs if job.result is not None]

    # 1. Starting with the fullest account, each analysis that fits no cohort so far defines one.
    defining: list[StudyJob] = []
    for job in sorted(analyses, key=_completeness, reverse=True):
        if not any(_covers(whole, job) for whole in defining):
            defining.append(job)

    # 2. List the analyses in their own order.
    members: dict[int, list[StudyJob]] = {}
    for job in analyses:
        number = next(number for number, whole in enumerate(defining) if _covers(whole, job))
        members.setdefault(number, []).append(job)
    return [(defining[number], cohort) for number, cohort in members.items()]


def _account(job: StudyJob) -> RowAccount:
    assert job.result is not None
    assert job.result.account is not None
    return job.result.account


def _completeness(job: StudyJob) -> tuple[int, bool, int]:
    account = _account(job)
    # Pooled thresholds withhold fewer exclusions.
    known_exclusions = sum(step.rows for step in account.excluded)
    return account.all_sites, account.people_flow is not None, known_exclusions


def _covers(whole: StudyJob, part: StudyJob) -> bool:
    """Return whether one analysis's cohort includes that of another."""
    # An amendment of the rules gives a new cohort.
    whole_rules, part_rules = (
        [step.rule for step in _account(job).excluded] for job in (whole, part)
    )
    if whole_rules != part_rules:
        return False

    if set(part.sites) == set(whole.sites):
        return _have_same_counts(_account(whole), _account(part))
    # Workers without the name of a site may have any table.
    if not part.sites or not set(part.sites) < set(whole.sites):
        return False
    # The counts of a part cannot be compared, so it must have read the same copies of the tables.
    versions = whole.summary.site_versions
    return all(
        versions[site]["data"] == version["data"]
        for site, version in part.summary.site_versions.items()
        if site in versions
    )


def _have_same_counts(first: RowAccount, second: RowAccount) -> bool:
    for one, other in zip(first.excluded, second.excluded, strict=True):
        are_exact = not one.is_partial and not other.is_partial
        if are_exact and one.rows != other.rows:
            return False
    return (first.all_sites, first.eligible) == (second.all_sites, second.eligible)
