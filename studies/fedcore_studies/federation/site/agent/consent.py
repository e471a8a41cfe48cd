"""What the people at a site have agreed to, and what a job still needs from them.

A steward approves a study's terms, and each job within them then runs without a question. A job
without terms is a study of its own, whose approval covers exactly its offer.
"""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from typing import TYPE_CHECKING

from fedcore.tasks.project_lookup import is_script
from fedcore_studies.federation.offers import MAX_OPEN_OFFERS, Offer, StudyRequest
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.decisions import Approval
from fedcore_studies.federation.site.verdicts import Verdict
from fedcore_studies.federation.study_terms import (
    TermDifference,
    find_amendments,
    find_excess,
    list_terms,
    split_arguments,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from fedcore_studies.disclosure_level import Disclosure
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.decisions import SiteDecision
    from fedcore_studies.federation.site.records import JobRecord, OfferRecord, SiteRecord

_ROUNDING = 1e-9


class StudyConsent:
    """The decisions that apply to a study's request, or to a job as a part of its study."""

    def __init__(self, state: SiteRecord, observed: SiteObservation, record: OfferRecord) -> None:
        self._state = state
        self._observed = observed
        self._record = record
        self._trusted_after = state.find_void_until(record.hub.key)
        self.study = state.studies[record.study_id]
        self.on_study = observed.decisions.on(self.study.id)
        self.on_record = observed.decisions.on(record.id)
        self.approval = self._unless_void(self.on_study.approval)
        """The approval of the study."""

    def _unless_void(self, approval: Approval | None) -> Approval | None:
        return approval if approval and approval.number > self._trusted_after else None

    @property
    def jobs_left(self) -> int | None:
        """How many further jobs the approved terms allow. None if there are no such terms."""
        terms = self.approval.offer.study.terms if self.approval else None
        if terms is None or self.on_study.declined:
            return None
        return max(terms.jobs - self.study.charges, 0)

    @property
    def has_new_partners(self) -> bool:
        """Whether a partner's key is not the one that a steward has accepted last."""
        histories = []
        for study in self._state.studies.values():
            if (study.hub, study.namespace) == (self.study.hub, self.study.namespace):
                history = self._observed.decisions.on(study.id).history
                histories.append([entry for entry in history if entry.number > self._trusted_after])
        accepted = find_accepted_keys(histories)
        offered = self._record.offer.partner_keys
        return any(accepted.get(partner) != key for partner, key in offered.items())

    @property
    def amendments(self) -> tuple[TermDifference, ...]:
        """How the offered terms differ from those that were approved."""
        if self.approval is None:
            return ()
        return _compare_terms(self._record.offer, self.approval.offer)

    @property
    def _outlasts_amendment(self) -> bool:
        return False

    def start_verdict(self) -> Verdict:
        """Return a verdict that says only what an approval would undo."""
        hold = self.study.hold
        return Verdict(
            is_study_declined=self.on_study.declined,
            last_decline=max(self.on_record.last_decline, self.on_study.last_decline),
            held_after=None if hold is None else hold.after,
        )

    def find_decline(self) -> list[VerdictCause]:
        """Return a cause if a steward has declined it or its study."""
        for decisions in self.on_record, self.on_study:
            if decisions.declined:
                return [VerdictCause(CauseKind.DECLINED, decisions.note)]
        return []

    def find_pause(self) -> list[VerdictCause]:
        """Return a cause if a steward has paused its study."""
        return [VerdictCause(CauseKind.PAUSED_BY_STEWARD)] if self.on_study.paused else []

    def find_questions(self) -> list[VerdictCause]:
        """Return why a person has to decide. Its verdict must already describe it."""
        return [*self._questions_about_study()]

    def _questions_about_study(self) -> Iterator[VerdictCause]:
        """Yield why the study needs an approval: it has none, or something has changed since."""
        verdict = self._record.verdict
        approval = self.approval
        if approval is None:
            is_lost = self.study.id in self._state.lost_studies
            yield VerdictCause(CauseKind.RECORDS_LOST if is_lost else CauseKind.NOT_APPROVED)
            return
        if self.amendments and not self._outlasts_amendment:
            names = ", ".join(difference.term for difference in self.amendments)
            yield VerdictCause(CauseKind.AMENDED, names.replace("cohort", "partners"))
        elif approval.number == self.study.expired_approval:
            yield VerdictCause(CauseKind.SEEN_EXPIRED)
        if verdict.use is not None and verdict.use.name != approval.use.name:
            yield VerdictCause(CauseKind.OTHER_DATASET, approval.use.name)
        if verdict.new_partners:
            yield VerdictCause(CauseKind.NEW_PARTNERS)
        for warning in verdict.warnings:
            if warning not in approval.warnings:
                yield VerdictCause(CauseKind.NEW_WARNING, warning.problem)
        hold = self.study.find_hold(self.on_study)
        if hold is not None:
            yield hold


class JobConsent(StudyConsent):
    """The decisions that apply to one job."""

    def __init__(self, state: SiteRecord, observed: SiteObservation, job: JobRecord) -> None:
        super().__init__(state, observed, job)
        self._job = job
        self.job_approval = self._unless_void(self.on_record.approval)
        """The approval of exactly this job, which is needed only if there is a question."""
        if self.job_approval and self.job_approval.offer.spec_sha256 != job.offer.spec_sha256:
            self.job_approval = None

    @property
    def _outlasts_amendment(self) -> bool:
        return self._job.is_charged and self._job.offer.study.terms is not None

    def find_excess(self, disclosure: Disclosure, now: float) -> Iterator[TermDifference]:
        """Yield how the job goes beyond its study's terms. Only an amendment can allow that."""
        offer = self._job.offer
        study = offer.study
        # A job that is under way outlasts an amendment, as long as it fits the new terms.
        if self._job.is_charged and self.approval is not None:
            study = self.approval.offer.study
        terms = study.terms
        if terms is None:
            return
        yield from find_excess(study, offer, disclosure, self._state.site)
        if now >= terms.ends_at:
            yield TermDifference("until", "today", terms.until)
        if self._job.is_charged:
            return

        # A job that has not been charged yet must fit into what is left of the allowance.
        jobs = self.study.charges + 1
        if jobs > terms.jobs:
            yield TermDifference("jobs", jobs, terms.jobs)
        if terms.privacy is not None and offer.privacy is not None:
            epsilon = self.study.epsilon + offer.privacy.epsilon
            if epsilon > terms.privacy.epsilon + _ROUNDING:
                yield TermDifference("privacy.epsilon", epsilon, terms.privacy.epsilon)

    def find_questions(self) -> list[VerdictCause]:
        """Return why a reviewer or a steward has to decide."""
        return [
            *self._questions_about_code(),
            *self._questions_about_study(),
            *self._questions_about_job(),
        ]

    def _questions_about_job(self) -> Iterator[VerdictCause]:
        """Yield why the job needs an approval of its own, besides that of its study."""
        job = self._job
        last_approval = self.on_record.last("approved")
        for hold in job.holds:
            is_lifted = last_approval > hold.after
            if not is_lifted:
                yield hold.cause

        # The rest applies only to a job that would run on its study's approval alone.
        is_own_study = job.study_id == job.id
        if self.approval is None or self.job_approval is not None or is_own_study:
            return
        if self.approval.ask_each:
            yield VerdictCause(CauseKind.ASK_EACH)
        # An example has no archive to review, so the steward has to see what it is.
        if job.source == "example":
            approved = self.approval.offer
            was_shown = isinstance(approved, Offer) and runs_same_code(approved, job.offer)
            if not was_shown:
                yield VerdictCause(CauseKind.OTHER_EXAMPLE)

    def _questions_about_code(self) -> Iterator[VerdictCause]:
        """Yield why code from a hub still needs a review."""
        job = self._job
        if job.source != "hub":
            return
        if not job.verdict.files:
            yield VerdictCause(CauseKind.NO_ARCHIVE)
            return
        reviews = [
            review
            for review in self.on_study.reviews
            if review.number > self._trusted_after and runs_same_code(review.offer, job.offer)
        ]
        # A reviewer who has relied on the sandbox has not agreed to running without it.
        if reviews and not job.verdict.is_confined:
            reviews = [review for review in reviews if not review.is_confined]
            if not reviews:
                yield VerdictCause(CauseKind.REVIEWED_FOR_SANDBOX)
                return
        reviewers = {review.by.casefold() for review in reviews}
        policy = self._observed.policy
        needs_two_people = policy is not None and policy.separate_reviewer
        if not reviewers:
            yield VerdictCause(CauseKind.NOT_REVIEWED)
        elif needs_two_people and self.approval and reviewers == {self.approval.by.casefold()}:
            yield VerdictCause(CauseKind.SAME_REVIEWER)


@lru_cache(4 * MAX_OPEN_OFFERS)
def _compare_terms(
    offered: Offer | StudyRequest, approved: Offer | StudyRequest
) -> tuple[TermDifference, ...]:
    """Return the differences. Without the cache, large codebooks would slow down every pass."""
    if offered.study.terms is None:
        return tuple(find_amendments(offered.terms, approved.terms))
    if offered.study == approved.study:
        return ()
    return tuple(find_amendments(list_terms(offered.study), list_terms(approved.study)))


def runs_same_code(reviewed: Offer, offer: Offer) -> bool:
    """Return whether two jobs differ in their code only by the arguments that may vary."""

    def describe(job: Offer) -> tuple[object, ...]:
        ranges = job.study.terms and job.study.terms.arguments
        arguments = split_arguments(job).fixed
        # A script is told the job's length for its schedule. With another length, only the last
        # steps of the largest site may change, and the difference would show their rows.
        has_schedule = job.study.terms is not None and is_script(job.entrypoint)
        rounds = job.rounds if has_schedule else None
        return job.project, job.entrypoint, job.methods, ranges, arguments, rounds

    return describe(reviewed) == describe(offer)


def find_accepted_keys(histories: Iterable[Sequence[SiteDecision]]) -> dict[str, str]:
    """Return the key that is accepted for each partner, given the histories of a hub's studies.

    An approval replaces a partner's earlier key. A withdrawal rejects every key that was accepted
    for its study, even if the approval of another study has it too: the reason may be a fingerprint
    that did not match.
    """
    entries = [(entry, study) for study, history in enumerate(histories) for entry in history]
    accepted: dict[str, str] = {}
    accepted_for_study: defaultdict[int, set[tuple[str, str]]] = defaultdict(set)
    for entry, study in sorted(entries, key=lambda pair: pair[0].number):
        if isinstance(entry, Approval):
            accepted.update(entry.offer.partner_keys)
            accepted_for_study[study].update(entry.offer.partner_keys.items())
        elif entry.action == "withdrew":
            accepted = dict(accepted.items() - accepted_for_study[study])
    return accepted
