"""What the people at a site have agreed to, and what a job still needs from them.

A steward approves a study's terms, and each job within them then runs without a question. A job
without terms is a study of its own, whose approval covers exactly its offer.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING

from fedcore.federation.study_terms import (
    TermDifference,
    find_amendments,
    find_excess,
    list_terms,
    split_arguments,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from fedcore.federation.offers import Offer
    from fedcore.federation.site.agent.observation import SiteObservation
    from fedcore.federation.site.records import Approval, Entry, JobRecord, SiteRecord, Step
    from fedcore.tasks.job_disclosure_level import Disclosure

_ROUNDING = 1e-9


class Consent:
    """The decisions that apply to one job."""

    def __init__(self, state: SiteRecord, observed: SiteObservation, job: JobRecord) -> None:
        self._state = state
        self._observed = observed
        self._job = job
        hub_removed_at = state.removed_hubs.get(job.hub.key, -math.inf)
        self._trusted_since = max(hub_removed_at, state.records_lost_at)
        self.study = state.studies[job.study_id]
        self.on_study = observed.decisions_on(job.study_id)
        self.on_job = observed.decisions_on(job.id)
        self.approval = self._unless_void(self.on_study.approval)
        """The approval of the study."""
        self.job_approval = self._unless_void(self.on_job.approval)
        """The approval of exactly this job, which is needed only if there is a question."""
        if self.job_approval and self.job_approval.offer.terms != job.offer.terms:
            self.job_approval = None
        self.is_booked = job.booking in self.study.bookings
        self.accepted_keys = find_accepted_keys(self._histories_of_hub())

    def _unless_void(self, approval: Approval | None) -> Approval | None:
        return approval if approval and approval.at > self._trusted_since else None

    def _histories_of_hub(self) -> Iterator[list[Entry]]:
        for study in self._state.studies.values():
            if (study.hub, study.namespace) == (self.study.hub, self.study.namespace):
                history = self._observed.decisions_on(study.id).history
                yield [entry for entry in history if entry.at > self._trusted_since]

    def find_excess(self, disclosure: Disclosure, now: float) -> Iterator[TermDifference]:
        """Yield how the job goes beyond its study's terms. Only an amendment can allow that."""
        offer = self._job.offer
        study = offer.study
        # A job that is under way outlasts an amendment, as long as it fits the new terms.
        if self.is_booked and self.approval is not None:
            study = self.approval.offer.study
        terms = study.terms
        if terms is None:
            return
        yield from find_excess(study, offer, disclosure, self._state.site)
        if now >= terms.ends_at:
            yield TermDifference("until", "today", terms.until)
        if self.is_booked:
            return

        jobs = len(self.study.bookings) + 1
        if jobs > terms.jobs:
            yield TermDifference("jobs", jobs, terms.jobs)
        if terms.privacy is not None and offer.privacy is not None:
            epsilon = math.fsum([*self.study.bookings.values(), offer.privacy.epsilon])
            if epsilon > terms.privacy.epsilon + _ROUNDING:
                yield TermDifference("privacy.epsilon", epsilon, terms.privacy.epsilon)

    def find_amendments(self) -> list[TermDifference]:
        """Return how the terms that the job carries differ from those that were approved."""
        offer = self._job.offer
        if self.approval is None:
            return []
        if offer.study.terms is None:
            return find_amendments(offer.terms, self.approval.offer.terms)
        return find_amendments(list_terms(offer.study), list_terms(self.approval.offer.study))

    def find_needs(self) -> dict[Step, str]:
        """Return the decisions that are missing, each with its reasons."""
        job = self._job
        for_study = [*self._questions_about_study()]
        for_job = [*self._questions_about_job()]
        questions: dict[Step, list[str]] = {}
        if job.source == "hub" and not job.files:
            questions["archive"] = ["its code has not arrived yet"]
        elif job.source == "hub":
            questions["review"] = [*self._questions_about_code()]
        if job.offer.study.terms is None:
            questions["approval"] = for_study + for_job
        else:
            questions |= {"study": for_study, "approval": for_job}
        return {step: "; ".join(reasons) for step, reasons in questions.items() if reasons}

    def _questions_about_study(self) -> Iterator[str]:
        job = self._job
        approval = self.approval
        if approval is None and self._state.has_lost_records_of(self.on_study):
            yield "the site has lost records, so it needs a new approval"
            return
        if approval is None:
            yield "nobody has approved it yet"
            return
        amended = [difference.term for difference in self.find_amendments()]
        outlasts_amendment = self.is_booked and job.offer.study.terms is not None
        if amended and not outlasts_amendment:
            names = ", ".join(amended).replace("cohort", "partners")
            yield f"its terms differ from those that were approved: {names}"
        if job.use is not None and job.use.name != approval.use.name:
            yield f"it was approved for the dataset {approval.use.name}"
        if job.new_partners:
            yield "its partners' keys have to be compared again"
        yield from (warning.problem for warning in job.warnings if warning not in approval.warnings)
        if self.study.held_at > self.on_study.last_time("approved", "resumed"):
            yield self.study.held

    def _questions_about_job(self) -> Iterator[str]:
        job = self._job
        if job.held_at > self.on_job.last_time("approved"):
            yield from job.held
        if self.approval is None or self.job_approval is not None or job.study_id == job.id:
            return
        if self.approval.ask_each:
            yield "each job of this study needs an approval"
        # It has no archive to review, so the steward has to see what it is.
        if job.source == "example" and not runs_same_code(self.approval.offer, job.offer):
            yield "its task or parameters differ from those that were approved"

    def _questions_about_code(self) -> Iterator[str]:
        reviews = [
            review
            for review in self.on_study.reviews
            if review.at > self._trusted_since and runs_same_code(review.offer, self._job.offer)
        ]
        # A reviewer who has relied on the sandbox has not agreed to running without it.
        if reviews and not self._job.is_confined:
            reviews = [review for review in reviews if not review.is_confined]
            if not reviews:
                yield "its code was reviewed for a sandbox, which has since been turned off"
                return
        reviewers = {review.by.casefold() for review in reviews}
        policy = self._observed.policy
        needs_two_people = policy is not None and policy.separate_reviewer
        if not reviewers:
            yield "no reviewer has approved this code"
        elif needs_two_people and self.approval and reviewers == {self.approval.by.casefold()}:
            yield "its code needs a reviewer other than the person who approved the study"


def runs_same_code(reviewed: Offer, offer: Offer) -> bool:
    """Return whether two jobs differ in their code only by the arguments that may vary."""

    def describe(job: Offer) -> tuple[object, ...]:
        ranges = job.study.terms and job.study.terms.arguments
        return job.project, job.entrypoint, job.methods, ranges, split_arguments(job).fixed

    return describe(reviewed) == describe(offer)


def find_accepted_keys(histories: Iterable[Sequence[Entry]]) -> dict[str, str]:
    """Return the key that is accepted for each partner, given the histories of a hub's studies.

    An approval replaces a partner's earlier key. A withdrawal rejects every key that was accepted
    for its study, even if the approval of another study has it too: the reason may be a fingerprint
    that did not match.
    """
    entries = [(entry, study) for study, history in enumerate(histories) for entry in history]
    accepted: dict[str, str] = {}
    accepted_for_study: defaultdict[int, set[tuple[str, str]]] = defaultdict(set)
    for entry, study in sorted(entries, key=lambda pair: pair[0].at):
        if entry.action == "approved":
            accepted.update(entry.partner_keys)
            accepted_for_study[study].update(entry.partner_keys.items())
        elif entry.action == "withdrew":
            accepted = dict(accepted.items() - accepted_for_study[study])
    return accepted
