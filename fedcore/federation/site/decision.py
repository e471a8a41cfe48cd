"""Decide on an offer, from the policy and from what people at the site have said.

Nothing here reads the site's data.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore.federation.site.approved_files import describe_changes
from fedcore.federation.site.records import DataUse, Sharing
from fedcore.spec.sections.task import MAX_PARAMETER_CHARS
from fedcore.tasks.job_disclosure_level import ANALYSES, is_built_in
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from fedcore.federation.offers import Offer
    from fedcore.federation.site.policy import Grant, Reveal, SitePolicy
    from fedcore.federation.site.records import (
        Approval,
        CodeSource,
        Decisions,
        Entry,
        JobRecord,
        Step,
    )

NO_HUB_CODE = "this site accepts no code from the hub"
_OFFERED_AGAIN = (
    "a job with this name was approved automatically before, and another run or other slots would "
    "get all answers again"
)


class SiteDecision(NamedTuple):
    """The site's decision on a job."""

    state: Literal["approved", "declined", "refused", "waiting"]
    why: str = ""
    grant: Grant | None = None
    """What the policy allows the job, unless it is refused."""
    needs: tuple[Step, ...] = ()


def find_source(offer: Offer) -> CodeSource:
    """Return where a job's code comes from. The archive of a built-in analysis is ignored."""
    return (
        "built-in"
        if is_built_in(offer.entrypoint)
        else "installed"
        if offer.project is None
        else "hub"
    )


def names_entrypoint(policy: SitePolicy, offer: Offer) -> bool:
    """Return whether a rule names the job's entrypoint.

    Without one, a hub could call any installed function, or probe for packages.
    """
    return (
        rule := policy.rule(offer.name)
    ) is not None and rule.entrypoint == offer.entrypoint != ""


def admit(policy: SitePolicy, job: JobRecord) -> Grant:
    """Return what the policy allows a job.

    Raise ValueError with all violations if no approval could help.
    """
    offer, rule = job.offer, policy.rule_for(job.offer)
    # They are parsed here.
    if job.source == "built-in" and any(
        len(value) > MAX_PARAMETER_CHARS for value in offer.parameters.values()
    ):
        raise ValueError(f"one of its parameters has more than {MAX_PARAMETER_CHARS} characters")
    problems = rule.check(offer, job.code_sha256)
    if job.source == "hub" and not policy.code_reviewers:
        problems.append(
            f"{NO_HUB_CODE}; its administrator can allow reviewed code with fedcore site "
            "allow-code NAME"
        )
    elif job.source == "hub" and job.files and not has_entrypoint(job.files, offer.entrypoint):
        problems.append(
            f"{offer.entrypoint} is not in its archive, so the code that runs would differ from "
            "what a reviewer sees"
        )
    elif (
        job.source == "installed"
        and offer.entrypoint.startswith(ANALYSES)
        and not names_entrypoint(policy, offer)
    ):
        problems.append(
            f"this installation lacks {offer.entrypoint}; install the organizer's version of "
            "FedCore with the tables extra"
        )
    elif job.source == "installed" and not names_entrypoint(policy, offer):
        problems.append(
            f"it brings no code, and no rule of the policy allows the installed {offer.entrypoint}"
        )
    elif not job.code_sha256:
        problems.append(f"{offer.entrypoint} is not installed")
    try:
        grant = policy.admit_offer(rule, offer) if offer.entrypoint == rule.entrypoint else None
    except ValueError as error:
        raise ValueError("; ".join([*problems, str(error)])) from None
    if grant is None or problems:
        raise ValueError("; ".join(problems))
    return grant


def is_automatic(grant: Grant, job: JobRecord) -> bool:
    """Return whether a rule approves the job without a person. Code from a hub always needs one."""
    rule = grant.rule
    if rule.hub is not None and rule.hub != job.hub.url:
        return False
    return rule.approval == "none" and job.source != "hub"


def decide(
    grant: Grant,
    job: JobRecord,
    decisions: Decisions,
    *,
    started: float = 0.0,
    repeated: bool = False,
) -> SiteDecision:
    """Decide whether the site consents to a job that its policy allows.

    Parameters
    ----------
    started : float
        When ``fedcore site run`` was started, in seconds since 1970.
    repeated : bool
        Whether the site has already spent its automatic approval of a job with this name.
    """
    if decisions.declined:
        return SiteDecision("declined", decisions.note, grant)
    approval, review, automatic = decisions.approval, decisions.review, is_automatic(grant, job)
    if automatic and not (job.held_at or repeated or job.warnings):
        return SiteDecision("approved", grant=grant)
    if approval is None:
        found = {
            "nobody has approved it yet": not automatic,
            _OFFERED_AGAIN: automatic and repeated,
        }
        found |= {one.problem: automatic for one in job.warnings}
    else:
        found = dict.fromkeys(_find_changes(approval, grant, job), True)
        found["it was approved before the last start"] = (
            grant.rule.approval == "each" and approval.at < started
        )
    found[job.held] = job.held_at > (0.0 if approval is None else approval.at)
    needs: dict[Step, str] = {}
    if job.source == "hub" and not job.files:
        needs["archive"] = "its code has not arrived yet"
    elif job.source == "hub" and (review is None or not review.covers(job)):
        needs["review"] = "no reviewer has approved this code"
    if reasons := [reason for reason, applies in found.items() if applies]:
        needs["approval"] = "; ".join(reasons)  # one approval covers them all
    return SiteDecision(
        "waiting" if needs else "approved", "; ".join(needs.values()), grant, tuple(needs)
    )


def _find_changes(approval: Approval, grant: Grant, job: JobRecord) -> Iterator[str]:
    approved = approval.offer.terms
    if changed := [name for name, value in job.offer.terms.items() if approved[name] != value]:
        yield (
            "its terms differ from those that were approved: "
            f"{', '.join(changed).replace('cohort', 'partners')}"
        )
    if approval.code_sha256 != job.code_sha256:
        files = (
            f": {describe_changes(approval.files, job.files)}"
            if approval.files and job.files
            else ""
        )
        yield (
            f"the {'' if job.source == 'hub' else 'installed '}code has changed since it was "
            f"approved{files}"
        )
    if approval.dataset != grant.name:
        yield f"it was approved for the dataset {approval.dataset}"
    yield from (one.problem for one in job.warnings if one not in approval.warnings)


def describe_use(grant: Grant, offer: Offer) -> DataUse:
    """Return how a job would use its dataset."""
    cohort, disclosure = offer.cohort, grant.disclosure
    return DataUse(
        name=grant.name,
        dataset=grant.dataset,
        level=disclosure.level,
        columns=disclosure.columns,
        warning=disclosure.warning,
        smallest_sum=""
        if cohort is None
        else cohort.members(grant.rule.members).describe(cohort.smallest, cohort.organizations),
    )


def fixed_sharing(policy: SitePolicy, grant: Grant) -> Sharing:
    """Return what is not the steward's choice: whatever the policy sets, and everything if the
    analysis has no metrics.
    """
    if not grant.disclosure.has_metrics:
        return Sharing(metrics=(), comparison=False)
    return Sharing(
        **policy.reveal.model_dump(
            include={"metrics", "comparison"}, exclude_unset=True, by_alias=False
        )
    )


def find_reveal(policy: SitePolicy, job: JobRecord, approval: Approval | None) -> Reveal:
    """Return what the job's workers reveal besides weights."""
    chosen = Sharing() if approval is None else approval.sharing
    return policy.reveal.model_copy(update=job.sharing.over(chosen).model_dump(exclude_none=True))


def find_accepted_keys(histories: Iterable[Sequence[Entry]]) -> dict[str, str]:
    """Return the key that currently counts as checked for each partner, given the histories of one
    hub's jobs.

    An approval replaces a partner's earlier key. A withdrawal rejects every key that was accepted
    for its job, even if the approval of another job has it too: the reason may be a fingerprint
    that did not match.
    """
    entries = [(entry, job) for job, history in enumerate(histories) for entry in history]
    accepted: dict[str, str] = {}
    accepted_for_job: defaultdict[int, set[tuple[str, str]]] = defaultdict(set)
    for entry, job in sorted(entries, key=lambda pair: pair[0].at):
        if entry.action == "approved":
            accepted.update(entry.partner_keys)
            accepted_for_job[job].update(entry.partner_keys.items())
        elif entry.action == "withdrew":
            accepted = {
                name: key
                for name, key in accepted.items()
                if (name, key) not in accepted_for_job[job]
            }
    return accepted
