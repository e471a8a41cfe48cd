"""Where a study or a job stands, and what a person can do about it now."""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore.federation.console.job_description import PlainTerms
from fedcore.federation.site.agent.consent import runs_same_code
from fedcore.federation.site.records import Decisions, Sharing, SiteRecord

if TYPE_CHECKING:
    from fedcore.federation.offers import Offer
    from fedcore.federation.site.records import Entry, JobRecord, Review, StudyRecord
    from fedcore.federation.site.steward import Steward

_PATIENCE_SECONDS = 10.0
"""How long a page waits for the runner to take up a decision, which it normally does within a
second."""


class SiteOverview:
    """A site's ``studies`` and ``requests``, by ID and oldest first."""

    def __init__(self, steward: Steward) -> None:
        self.site = steward.store.read_site() or SiteRecord(site="")
        decisions = defaultdict(Decisions, steward.store.read_decisions())
        self.studies = {
            study.id: StudyStatus(study, decisions[study.id], time.time(), self.site)
            for study in self.site.studies.values()
        }
        self.requests: dict[str, JobRequest] = {}
        for job in self.site.jobs:
            study = self.studies[job.study_id]
            decides_study = job.state != "ended" and steward.approves_study(job)
            request = JobRequest(job, decisions[job.id], study, decides_study)
            self.requests[job.id] = request
            study.requests.append(request)


@dataclass(slots=True, eq=False)
class StudyStatus:
    """A study with its decisions and jobs, at the time ``now`` in seconds since 1970."""

    record: StudyRecord
    decisions: Decisions
    now: float
    site: SiteRecord
    requests: list[JobRequest] = field(default_factory=list)

    @property
    def state(self) -> str:
        """The state, as it is shown. A study is paused by a steward, or by the site itself."""
        decisions = self.decisions
        if decisions.approval is None:
            return "declined" if decisions.declined else "not approved"
        if decisions.declined:
            return "withdrawn"
        terms = decisions.approval.offer.study.terms
        if terms is not None and self.now >= terms.ends_at:
            return "expired"
        if decisions.approval.at <= self.site.records_lost_at:
            return "not approved"
        return "paused" if decisions.paused or self.is_held else "approved"

    @property
    def is_held(self) -> bool:
        """Whether `StudyRecord.held` still applies."""
        return self.record.held_at > self.decisions.last_time("approved", "resumed")

    @property
    def proposals(self) -> list[JobRequest]:
        """For each set of terms that could be approved, the oldest job that carries it."""
        by_terms = {
            request.job.offer.study.model_dump_json(): request
            for request in reversed(self.requests)
            if request.is_proposal
        }
        return list(by_terms.values())


@dataclass(slots=True, eq=False)
class JobRequest:
    """A job with the decisions about it."""

    job: JobRecord
    decisions: Decisions
    study: StudyStatus
    decides_study: bool
    """Whether approving it approves its study, which may consist of this job alone."""

    # -- what has happened -------------------------------------------------------------------------

    @property
    def offers(self) -> tuple[Offer, ...]:
        """The offers under which it has run; or else the approved one, or else the latest."""
        return self.job.runs or ((self.decisions.approval or self.job).offer,)

    @property
    def history(self) -> list[Entry]:
        """The decisions about the job, and those about its study that affect it, oldest first."""
        entries = list(self.decisions.history)
        for entry in self.study.decisions.history:
            is_later = entry.at > (self.job.ended_at or entry.at)
            if entry not in entries and (entry.action == "withdrew" or not is_later):
                entries.append(entry)
        return sorted(entries, key=lambda entry: entry.at)

    def reviews(self, offer: Offer) -> list[Review]:
        """Return the study's reviews that cover the code of an offer."""
        reviews = self.study.decisions.reviews
        try:
            return [review for review in reviews if runs_same_code(review.offer, offer)]
        except ValueError:  # its arguments are malformed
            return []

    @property
    def is_declined(self) -> bool:
        """Whether the job or its study is."""
        return self.decisions.declined or self.study.decisions.declined

    @property
    def has_agreed(self) -> bool:
        """Whether declining would be a withdrawal."""
        return not self.is_declined and bool(self.decisions.approval or self.job.approval)

    # -- what is asked -----------------------------------------------------------------------------

    @property
    def plain(self) -> PlainTerms | None:
        """The terms in plain words. None if the policy gives the job no dataset."""
        use = self.job.use
        if use is None:
            return None
        return PlainTerms(self.job.offer, use.level, use.columns is not None, use.leaves)

    @property
    def needs_consent(self) -> bool:
        """Whether a steward has yet to approve the job or its study, or may reconsider it."""
        job = self.job
        is_asked = "study" in job.needs or "approval" in job.needs
        return job.is_approvable and (is_asked or job.state == "declined")

    @property
    def is_proposal(self) -> bool:
        """Whether it asks for the approval of a study's terms."""
        return self.needs_consent and self.decides_study and bool(self.job.offer.study.terms)

    @property
    def needs_fingerprint(self) -> bool:
        """Whether partners or terms are new, so that the sites have to compare them."""
        job = self.job
        is_approved = self.study.state in {"approved", "paused"} and not job.differences
        # A site that only evaluates is not given the keys, so its fingerprint would not match.
        has_partners = len(job.offer.partners) > 1 and not job.offer.evaluate_only
        has_new_terms = self.is_proposal and has_partners and not is_approved
        return has_new_terms or (self.needs_consent and job.new_partners)

    @property
    def sharing(self) -> Sharing:
        """What else leaves the site. None marks a choice that is still open."""
        approval = self.study.decisions.approval
        if approval is None or (self.needs_consent and self.decides_study):
            return self.job.sharing
        return self.job.sharing.over(approval.sharing)

    @property
    def choices(self) -> set[str]:
        """The options of `Steward.approve` that would have an effect."""
        offer = self.job.offer
        terms = offer.study.terms
        metrics = offer.study.metrics if terms else offer.metrics
        compares = terms.comparison if terms else offer.has_baselines
        is_open = {
            "metrics": metrics and self.sharing.metrics is None,
            "comparison": compares and self.sharing.comparison is None,
            "ask_each": self.is_proposal,
            "force": self.job.risk,
        }
        return set(filter(is_open.get, is_open))

    @property
    def declined_subject(self) -> str:
        """The ID of what declining refers to: the study until it is approved, and then the job."""
        is_new_study = self.is_proposal and self.study.decisions.approval is None
        return self.job.study_id if is_new_study else self.job.id

    # -- what the page offers ----------------------------------------------------------------------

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

    @property
    def should_request_trial(self) -> bool:
        """Whether opening the page starts a trial."""
        if self.job.trial or self.decisions.trial_requested_at or self.is_declined:
            return False
        return self.job.source == "built-in" and self.needs_consent

    @property
    def is_trying(self) -> bool:
        """Whether a trial is running or about to start."""
        job = self.job
        if "trial" in job.needs or (job.trial and job.trial.state == "running"):
            return True
        answered_at = max(job.trial_refused_at, job.trial.at if job.trial else 0.0)
        return self.decisions.trial_requested_at > answered_at or self.should_request_trial

    @property
    def is_busy(self) -> bool:
        """Whether the page is about to change.

        It then reloads itself, and has no fields whose input would be lost.
        """
        return self.is_trying or "archive" in self.job.needs or self.is_behind

    @property
    def is_behind(self) -> bool:
        """Whether the runner has yet to take up the latest decision."""
        job = self.job
        history = self.history
        if not history or abs(self.study.now - history[-1].at) > _PATIENCE_SECONDS:
            return False
        if self.is_declined:
            return job.state != "declined"
        if history[-1].action == "reviewed":
            return "review" in job.needs and bool(self.reviews(job.offer))
        approval = self.decisions.approval
        # A risk is found only after an approval, and is then a new question.
        if approval is None or (job.risk and not approval.accepted_people):
            return False
        return self.needs_consent and approval.offer.terms == job.offer.terms
