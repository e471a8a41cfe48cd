"""Where a job stands, and what a person can do about it now."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.federation.console.job_description import PlainTerms, Tag, describe_end
from fedcore.federation.offers import DELIVERING, QUEUED
from fedcore.federation.site.records import Sharing
from fedcore.protocol.reasons import Phase

if TYPE_CHECKING:
    from fedcore.federation.site.records import Decisions, JobRecord

_PATIENCE_SECONDS = 10.0
"""How long a page waits for the runner to take up a decision, which it normally does within a
second."""


@dataclass(frozen=True, slots=True)
class JobRequest:
    """A job with the decisions about it, at the time ``now`` in seconds since 1970."""

    job: JobRecord
    decisions: Decisions
    now: float
    is_offline: bool = False
    """Whether the hub cannot be reached, so that the offer may be out of date."""

    @property
    def title(self) -> str:
        """The title of the study, or else the job's name."""
        return self.job.offer.study.title.strip() or self.job.offer.name

    @property
    def plain(self) -> PlainTerms | None:
        """The terms in plain words. None if the policy gives the job no dataset."""
        use = self.job.use
        return (
            None if use is None else PlainTerms(self.job.offer, use.level, use.columns is not None)
        )

    @property
    def needs_consent(self) -> bool:
        """Whether a steward has yet to approve the job, or may reconsider it."""
        job = self.job
        return job.use is not None and (
            job.state == "declined" or (job.state == "waiting" and bool({"study", "approval"} & set(job.needs)))
        )

    @property
    def can_approve(self) -> bool:
        """Whether approval is offered.

        Built-in code must have passed its trial, and code from a hub must have arrived.
        """
        job = self.job
        has_passed = job.trial is not None and job.trial.state == "passed"
        return (
            self.needs_consent
            and "archive" not in job.needs
            and (job.source != "built-in" or has_passed)
        )

    @property
    def can_review(self) -> bool:
        """Whether code from a hub waits for a reviewer."""
        return self.job.state == "waiting" and "review" in self.job.needs and bool(self.job.files)

    @property
    def has_agreed(self) -> bool:
        """Whether declining would be a withdrawal."""
        return (
            not self.decisions.declined
            and (self.decisions.approval or self.job.approval) is not None
        )

    @property
    def should_request_trial(self) -> bool:
        """Whether opening the page starts a trial."""
        job, decisions = self.job, self.decisions
        is_untried = job.source == "built-in" and job.trial is None
        return (
            is_untried
            and self.needs_consent
            and not (decisions.trial_requested_at or decisions.declined)
        )

    @property
    def is_trying(self) -> bool:
        """Whether a trial is running or about to start."""
        job = self.job
        is_requested = self.decisions.trial_requested_at > max(
            job.trial_refused_at, 0.0 if job.trial is None else job.trial.at
        )
        is_due = job.needs == ("trial",) if job.trial is None else job.trial.state == "running"
        return is_due or is_requested or self.should_request_trial

    @property
    def is_busy(self) -> bool:
        """Whether the page is about to change.

        It then reloads itself, and has no fields whose input would be lost.
        """
        return self.is_trying or "archive" in self.job.needs or self._is_behind

    @property
    def _is_behind(self) -> bool:
        """Whether the runner has yet to take up the latest decision."""
        job, history = self.job, self.decisions.history
        recent = (
            history[-1].action
            if history and abs(self.now - history[-1].at) < _PATIENCE_SECONDS
            else ""
        )
        is_running = job.state not in {"declined", "refused"}
        is_unread = False
        is_behind = {
            "approved": self.needs_consent,
            "reviewed": is_unread,
            "declined": is_running,
            "withdrew": is_running,
        }
        return is_behind.get(recent, False)

    @property
    def sharing(self) -> Sharing:
        """What else leaves the site. None marks a choice that is still open."""
        approval = self.decisions.approval
        chosen = (
            Sharing()
            if self.needs_consent
            else Sharing(metrics=(), comparison=False)
            if approval is None
            else approval.sharing
        )
        return self.job.sharing.over(chosen)

    @property
    def tag(self) -> Tag:
        """The state for lists and headings."""
        job = self.job
        if job.state == "ended":
            return describe_end(job.end)
        if self._is_behind:
            return Tag("Decision recorded", "plain")
        match job.state:
            case "waiting":
                return self._waiting_tag()
            case "approved":
                return self._approved_tag()
            case "declined":
                has_withdrawn = any(one.action == "withdrew" for one in self.decisions.history)
                return Tag("Withdrawn" if has_withdrawn else "Declined", "plain")
            case "refused":
                return Tag("Refused by your site", "bad")
            case "paused":
                return Tag("Paused", "bad")

    def _waiting_tag(self) -> Tag:
        if self.is_trying and not self.should_request_trial:
            return Tag("Being checked", "plain")
        if self.job.trial is not None and self.job.trial.state == "failed":
            return Tag("Trial failed", "bad")
        if self.needs_consent:
            return Tag("Needs your decision", "action")
        return (
            Tag("Needs a code review", "action")
            if self.can_review
            else Tag("Being checked", "plain")
        )

    def _approved_tag(self) -> Tag:
        job, phase = self.job, self.job.offer.phase
        if self.is_offline:
            return Tag(
                "No connection",
                "bad",
                (
                    "Your site cannot reach the organizer. It keeps trying, and the approval "
                    "still holds."
                ),
            )
        if job.why:
            return Tag("Approved", "good", f"{job.why}.")
        if phase in {DELIVERING, Phase.SUCCEEDED, Phase.FAILED}:
            return Tag("Ending", "plain", "The job is ending.")
        if phase not in {QUEUED, Phase.STARTING}:
            if job.started_at is None:
                return Tag("Approved", "good", "Your site is about to join the job.")
            return Tag("Running", "good", "The job is running. Its results will be under History.")
        if phase == QUEUED and job.started_at is not None:
            return Tag(
                "Waiting to continue",
                "plain",
                "The job has started, and is now waiting for a partner or for its turn.",
            )
        return Tag(
            "Approved", "good", "The job runs when the organizer and enough partners are ready."
        )
