"""Where a job stands, and what a person can do about it now."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore.console.wording import PlainTerms
from fedcore.sites.records import Sharing

if TYPE_CHECKING:
    from fedcore.sites.records import Decisions, JobRecord

_PATIENCE_SECONDS = 10.0
"""How long a page waits for the runner to take up a decision, which it normally does within a second."""


class Tag(NamedTuple):
    """A job's state in a few words, and its color."""

    text: str
    tone: Literal["action", "good", "bad", "plain"]


@dataclass(frozen=True, slots=True)
class JobRequest:
    """A job with the decisions about it, at the time ``now`` in seconds since 1970."""

    job: JobRecord
    decisions: Decisions
    now: float

    @property
    def title(self) -> str:
        """The title of the study, or else the job's name."""
        return self.job.offer.title.strip() or self.job.offer.name

    @property
    def plain(self) -> PlainTerms | None:
        """The terms in plain words. None if the policy gives the job no dataset."""
        use = self.job.use
        return None if use is None else PlainTerms(self.job.offer, use.level, use.columns is not None)

    @property
    def needs_consent(self) -> bool:
        """Whether a steward has yet to approve the job, or may reconsider it."""
        job = self.job
        return job.use is not None and (job.state == "declined" or (job.state == "waiting" and "approval" in job.needs))

    @property
    def can_approve(self) -> bool:
        """Whether approval is offered. Built-in code must have passed its trial, and code from a hub must have arrived."""
        job = self.job
        cannot_be_tried = "trial" not in job.needs and 0 < self.decisions.trial_requested_at <= job.trial_refused_at  # as with a relay
        has_passed = cannot_be_tried if job.trial is None else job.trial.state == "passed"
        return self.needs_consent and "archive" not in job.needs and (job.source != "built-in" or has_passed)

    @property
    def can_review(self) -> bool:
        """Whether code from a hub waits for a reviewer."""
        return self.job.state == "waiting" and "review" in self.job.needs and bool(self.job.files)

    @property
    def has_agreed(self) -> bool:
        """Whether declining would be a withdrawal."""
        return not self.decisions.declined and (self.decisions.approval or self.job.approved_at) is not None

    @property
    def should_request_trial(self) -> bool:
        """Whether opening the page starts a trial."""
        job, decisions = self.job, self.decisions
        is_untried = job.source == "built-in" and job.trial is None
        return is_untried and self.needs_consent and not (decisions.trial_requested_at or decisions.declined)

    @property
    def is_trying(self) -> bool:
        """Whether a trial is running or about to start."""
        job = self.job
        is_requested = self.decisions.trial_requested_at > max(job.trial_refused_at, 0.0 if job.trial is None else job.trial.at)
        is_due = job.needs == ("trial",) if job.trial is None else job.trial.state == "running"
        return is_due or is_requested or self.should_request_trial

    @property
    def is_busy(self) -> bool:
        """Whether the page is about to change. It then reloads itself, and has no fields whose input would be lost."""
        job, history = self.job, self.decisions.history
        recent = history[-1].action if history and abs(self.now - history[-1].at) < _PATIENCE_SECONDS else ""
        is_running = job.state not in {"declined", "refused"}
        is_unread = self.can_review and (review := self.decisions.review) is not None and review.code_sha256 == job.code_sha256
        is_behind = {"approved": self.needs_consent, "reviewed": is_unread, "declined": is_running, "withdrew": is_running}
        return self.is_trying or "archive" in job.needs or is_behind.get(recent, False)

    @property
    def sharing(self) -> Sharing:
        """What else leaves the site. None marks a choice that is still open."""
        fixed, approval = self.job.sharing, self.decisions.approval
        chosen = Sharing() if self.needs_consent else Sharing(metrics=(), comparison=False) if approval is None else approval.sharing
        return chosen.model_copy(update=fixed.model_dump(exclude_none=True))

    @property
    def tag(self) -> Tag:
        """The state for lists and headings."""
        job = self.job
        match job.state:
            case "waiting" if job.trial is not None and job.trial.state == "failed":
                return Tag("Trial failed", "bad")
            case "waiting" if self.needs_consent:
                return Tag("Needs your decision", "action")
            case "waiting":
                return Tag("Needs a code review", "action") if self.can_review else Tag("Being checked", "plain")
            case "approved":
                return Tag("Approved", "good")
            case "declined":
                return Tag("Declined" if job.approved_at is None else "Withdrawn", "plain")
            case "refused":
                return Tag("Refused by your site", "bad")
            case "paused":
                return Tag("Paused", "bad")
            case "ended":
                return Tag("Ended", "plain")
