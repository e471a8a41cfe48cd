"""Where a study or a job stands, and what a person can do about it now."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore_studies.federation.console.job_description import PlainTerms
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.agent.consent import runs_same_code
from fedcore_studies.federation.site.decisions import DecisionLog
from fedcore_studies.federation.site.records import JobRecord, SiteRecord

if TYPE_CHECKING:
    from fedcore_studies.federation.site.causes import VerdictCause
    from fedcore_studies.federation.site.decisions import Decisions, Review, SiteDecision
    from fedcore_studies.federation.site.records import OfferRecord, StudyRecord
    from fedcore_studies.federation.site.steward import Steward
    from fedcore_studies.federation.site.verdicts import Sharing


class SiteOverview:
    """A site's ``studies`` and ``requests``, by ID. Reading the archived jobs takes longer."""

    def __init__(self, steward: Steward, *, with_archive: bool = True) -> None:
        self.site = steward.store.read_site(with_archive=with_archive) or SiteRecord(site="")
        log = DecisionLog().extended(steward.store.read_decisions() if self.site.studies else ())
        self.studies = {
            study.id: StudyStatus(study, log.on(study.id), time.time(), self.site)
            for study in self.site.studies.values()
        }
        self.requests: dict[str, RequestStatus] = {}
        for record in self.site.offered:
            study = self.studies[record.study_id]
            request = _describe(record, log.on(record.id), study)
            self.requests[record.id] = request
            study.requests.append(request)


def read_request(steward: Steward, name: str) -> RequestStatus:
    """Return where a `Steward.record` stands, without the rest of its study. Raise ValueError."""
    # In this order, the record is at least as recent as the decision that the site says it knows.
    site = steward.site(with_archive=False)
    record = steward.record(name)
    study_record = site.studies.get(record.study_id) or steward.study(record.study_id)
    study = StudyStatus(study_record, steward.decisions(record.study_id), time.time(), site)
    return _describe(record, steward.decisions(record.id), study)


def _describe(record: OfferRecord, decisions: Decisions, study: StudyStatus) -> RequestStatus:
    if isinstance(record, JobRecord):
        return JobRequest(record, decisions, study)
    return RequestStatus(record, decisions, study)


@dataclass(slots=True, eq=False)
class StudyStatus:
    """A study with its decisions and requests, at the time ``now`` in seconds since 1970."""

    record: StudyRecord
    decisions: Decisions
    now: float
    site: SiteRecord
    requests: list[RequestStatus] = field(default_factory=list)

    @property
    def state(self) -> str:
        """The state, as it is shown. A study is paused by a steward, or by the site itself."""
        decisions = self.decisions
        if decisions.approval is None:
            return "declined" if decisions.declined else "not approved"
        if decisions.declined:
            return "withdrawn"
        terms = decisions.approval.offer.study.terms
        has_ended = terms is not None and self.now >= terms.ends_at
        if has_ended or decisions.approval.number == self.record.expired_approval:
            return "expired"
        if decisions.approval.number <= self.site.find_void_until(self.record.hub):
            return "not approved"
        return "paused" if decisions.paused or self.hold else "approved"

    @property
    def hold(self) -> VerdictCause | None:
        """Why the site has paused it by itself, if that still applies."""
        return self.record.find_hold(self.decisions)

    @property
    def jobs(self) -> list[JobRequest]:
        """The requests that are jobs, oldest first."""
        return [request for request in self.requests if isinstance(request, JobRequest)]

    @property
    def proposals(self) -> list[RequestStatus]:
        """For each set of terms to approve, the study's own request, or else its oldest job."""
        by_terms: dict[str, RequestStatus] = {}
        for request in self.requests:
            if request.is_proposal:
                by_terms.setdefault(request.record.offer.study.model_dump_json(), request)
        return list(by_terms.values())


@dataclass(eq=False)
class RequestStatus:
    """A study's own request with the decisions about it. `JobRequest` extends this for a job."""

    record: OfferRecord
    decisions: Decisions
    study: StudyStatus

    @property
    def job(self) -> JobRecord | None:
        """The record, if it is a job."""
        return None

    # -- what has happened -------------------------------------------------------------------------

    @property
    def history(self) -> list[SiteDecision]:
        """The decisions about it and about its study, oldest first."""
        entries = self.decisions.history + self.study.decisions.history
        by_number = {entry.number: entry for entry in entries}
        return [by_number[number] for number in sorted(by_number)]

    @property
    def is_declined(self) -> bool:
        """Whether it or its study is."""
        return self.decisions.declined or self.study.decisions.declined

    @property
    def was_approved(self) -> bool:
        """Whether the site has agreed to it, even if it has withdrawn since."""
        approval = self.study.decisions.approval
        return approval is not None and approval.offer.study == self.record.offer.study

    @property
    def has_agreed(self) -> bool:
        """Whether declining would be a withdrawal."""
        return self.was_approved and not self.is_declined

    # -- what is asked -----------------------------------------------------------------------------

    @property
    def needs_consent(self) -> bool:
        """Whether a steward has yet to approve it or its study, or may reconsider it."""
        record = self.record
        is_asked = "study" in record.needs or "approval" in record.needs
        return record.verdict.is_approvable and (is_asked or record.state == "declined")

    @property
    def is_proposal(self) -> bool:
        """Whether it asks for the approval of a study's terms."""
        has_terms = self.record.offer.study.terms is not None
        return has_terms and self.needs_consent and self.record.decides_study

    @property
    def needs_fingerprint(self) -> bool:
        """Whether partners or terms are new, so that the sites have to compare them."""
        verdict = self.record.verdict
        is_approved = self.study.state in {"approved", "paused"} and not verdict.differences
        has_new_terms = self.is_proposal and self._has_partners and not is_approved
        return has_new_terms or (self.needs_consent and verdict.new_partners)

    @property
    def _has_partners(self) -> bool:
        # A site that only evaluates is not given the keys, so its fingerprint would not match.
        terms = self.record.offer.study.terms
        return terms is not None and len(terms.sites) > 1 and self.study.site.site in terms.sites

    @property
    def sharing(self) -> Sharing:
        """What else leaves the site. None marks a choice that is still open."""
        fixed = self.record.verdict.sharing
        approval = self.study.decisions.approval
        if approval is None or (self.needs_consent and self.record.decides_study):
            return fixed
        return fixed.over(approval.sharing)

    @property
    def choices(self) -> set[str]:
        """The options of `Steward.approve` that would have an effect."""
        offer = self.record.offer
        if offer.study.terms is not None:
            compares = offer.study.terms.comparison
        else:
            compares = isinstance(offer, Offer) and offer.has_baselines
        is_open = {
            "metrics": self.record.asked_metrics and self.sharing.metrics is None,
            "comparison": compares and self.sharing.comparison is None,
            "ask_each": self.is_proposal,
            "force": self.record.verdict.risk,
        }
        return {choice for choice, applies in is_open.items() if applies}

    @property
    def declined_subject(self) -> str:
        """The ID of what declining refers to: an amendment alone, or else the whole study."""
        is_amendment = self.study.decisions.approval is not None and not self.was_approved
        return self.record.id if is_amendment else self.record.study_id

    @property
    def decline_deletes_work(self) -> bool:
        """Whether declining would withdraw a job that has run at this site."""
        if self.declined_subject == self.study.record.id:
            return self.study.record.has_started
        return self.job is not None and self.job.started_at is not None

    # -- what the page offers ----------------------------------------------------------------------

    @property
    def can_approve(self) -> bool:
        """Whether approval is offered. The table can be mapped afterwards."""
        return self.needs_consent

    @property
    def should_request_trial(self) -> bool:
        """Whether opening the page starts a trial."""
        if self.record.trial or self.decisions.trial_decision or self.is_declined:
            return False
        runs_no_other_code = self.job is None or self.job.source == "built-in"
        return runs_no_other_code and self.needs_consent

    @property
    def is_trying(self) -> bool:
        """Whether a trial is running or about to start."""
        record = self.record
        if "trial" in record.needs or (record.trial and record.trial.state == "running"):
            return True
        is_requested = self.decisions.trial_decision > self.study.site.last_decision
        return is_requested or self.should_request_trial

    @property
    def is_busy(self) -> bool:
        """Whether the page is about to change.

        It then reloads itself, and has no fields whose input would be lost.
        """
        is_incomplete = "archive" in self.record.needs or "inspection" in self.record.needs
        return self.is_trying or is_incomplete or self.is_behind

    @property
    def is_behind(self) -> bool:
        """Whether the runner has yet to take up the latest decision."""
        return any(entry.number > self.study.site.last_decision for entry in self.history)


@dataclass(eq=False)
class JobRequest(RequestStatus):
    """A job with the decisions about it."""

    record: JobRecord

    @property
    def job(self) -> JobRecord:
        """The record."""
        return self.record

    @property
    def offers(self) -> tuple[Offer, ...]:
        """The offers under which it has run; or else the approved one, or else the latest."""
        if self.job.runs:
            return self.job.runs
        approval = self.decisions.approval
        if approval is not None and isinstance(approval.offer, Offer):
            return (approval.offer,)
        return (self.job.offer,)

    @property
    def history(self) -> list[SiteDecision]:
        """The decisions about the job, and those about its study that affect it, oldest first."""
        job = self.job
        entries = []
        for entry in super().history:
            # What is decided about the study after the job's end is left out, except a withdrawal.
            is_after_end = job.has_ended and entry.number > job.ended_after
            if job.id in entry.subjects or entry.action == "withdrew" or not is_after_end:
                entries.append(entry)
        return entries

    def reviews(self, offer: Offer) -> list[Review]:
        """Return the study's reviews that cover the code of an offer."""
        reviews = self.study.decisions.reviews
        try:
            return [review for review in reviews if runs_same_code(review.offer, offer)]
        except ValueError:  # its arguments are malformed
            return []

    @property
    def was_approved(self) -> bool:
        """Whether the site has agreed to it, even if it has withdrawn since."""
        return bool(self.decisions.approval or self.job.approval)

    @property
    def lacks_review(self) -> bool:
        """Whether it has code from the hub that no review covers."""
        return self.job.source == "hub" and not self.reviews(self.job.offer)

    @property
    def plain(self) -> PlainTerms | None:
        """The terms in plain words. None if the policy gives the job no dataset."""
        use = self.job.verdict.use
        if use is None:
            return None
        return PlainTerms(self.job.offer, use.level, use.columns is not None, use.leaves)

    @property
    def _has_partners(self) -> bool:
        return len(self.job.offer.partners) > 1 and not self.job.offer.evaluate_only

    @property
    def declined_subject(self) -> str:
        """The ID of what declining refers to: the study until it is approved, and then the job."""
        is_new_study = self.is_proposal and self.study.decisions.approval is None
        return self.job.study_id if is_new_study else self.job.id

    @property
    def can_approve(self) -> bool:
        """Whether approval is offered.

        Code from a hub must have arrived. A built-in analysis must have passed its trial, unless
        the question is about a whole study, whose other jobs may work.
        """
        job = self.job
        needs_trial = job.source == "built-in" and not self.is_proposal
        if needs_trial and (job.trial is None or job.trial.state != "passed"):
            return False
        return self.needs_consent and "archive" not in job.needs
