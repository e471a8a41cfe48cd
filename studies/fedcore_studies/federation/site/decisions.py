"""What the people at a site have decided.

Decisions are only ever added. Each has a number in the sequence of the store's writes
(`fedcore_studies.federation.site.store`), which alone says what came first.
"""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Literal, TypeAlias

from pydantic import Field

from fedcore_studies.federation.offers import Offer, StudyRequest
from fedcore_studies.federation.site.verdicts import DataUse, Finding, Sharing, StoredModel

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

Action: TypeAlias = Literal[
    "approved",
    "reviewed",
    "declined",
    "withdrew",
    "paused",
    "resumed",
    "refreshed",
    "mapped",
    "told",
    "tried",
    "lost",
]
"""``tried`` asks for a trial. The store itself adds ``lost`` when it finds that it lacks records,
which voids all earlier approvals."""


class SiteDecision(StoredModel):
    """Something that a person has done about a study or a job."""

    action: Action
    subjects: tuple[str, ...] = ()
    """The IDs of the study, the request or the job. Approving a study through a job names both."""
    by: str = ""
    note: str = ""
    at: float
    """Seconds since 1970, only for display."""
    number: int = 0
    """The store sets it."""


class Approval(SiteDecision):
    """A steward's consent to the terms of the study in ``offer``, or to exactly that job."""

    action: Action = "approved"
    offer: Offer | StudyRequest = Field(union_mode="left_to_right")
    use: DataUse
    sharing: Sharing = Sharing()
    ask_each: bool = False
    """Whether each job of the study needs its own approval."""
    accepted_people: str = ""
    """The ID of a `PeopleSet` that may be used, although it nearly equals an earlier one."""
    warnings: tuple[Finding, ...] = ()
    """Those that the steward has seen."""


class Review(SiteDecision):
    """A technical reviewer's approval of the archive, entrypoint and arguments in ``offer``."""

    action: Action = "reviewed"
    offer: Offer
    is_confined: bool
    """Whether the reviewer was told that the code would run in a sandbox."""


@dataclass(frozen=True, slots=True)
class Decisions:
    """The outcome of all decisions about one study, request or job."""

    history: tuple[SiteDecision, ...] = ()
    """Oldest first, without the requests for a trial."""
    approval: Approval | None = None
    """The latest one. It does not count while ``declined`` is set."""
    reviews: tuple[Review, ...] = ()
    declined: bool = False
    paused: bool = False
    note: str = ""
    """What the organizer is told."""
    trial_decision: int = 0
    """Number of the latest decision that asks for a trial, or 0."""

    def after(self, decision: SiteDecision) -> Decisions:
        """Return the outcome after one more decision."""
        if decision.action == "tried":
            return replace(self, trial_decision=decision.number)
        outcome = replace(self, history=(*self.history, decision))
        match decision:
            case Approval():
                outcome = replace(outcome, approval=decision, declined=False, note="")
            case Review():
                outcome = replace(outcome, reviews=(*self.reviews, decision))
            case SiteDecision(action="declined" | "withdrew", note=note):
                outcome = replace(outcome, declined=True, paused=False, reviews=(), note=note)
            case SiteDecision(action="paused" | "resumed"):
                outcome = replace(outcome, paused=decision.action == "paused")
            case SiteDecision(action="told", note=note):
                outcome = replace(outcome, note=note)
        return outcome

    @property
    def last_decline(self) -> int:
        """Number of the latest decision to decline or to withdraw, or 0."""
        return self.last("declined", "withdrew")

    def last(self, *actions: Action) -> int:
        """Return the number of the latest decision with one of these actions, or 0."""
        numbers = [decision.number for decision in self.history if decision.action in actions]
        return max(numbers, default=0)


_UNDECIDED = Decisions()


@dataclass(frozen=True, slots=True)
class DecisionLog:
    """The decisions of a site, oldest first, and their outcome for each subject."""

    entries: tuple[SiteDecision, ...] = ()
    by_subject: Mapping[str, Decisions] = field(default_factory=dict)
    last_loss: int = 0
    """Number of the latest ``lost``, or 0."""

    def on(self, subject: str) -> Decisions:
        """Return what has been decided about the study, the request or the job with this ID."""
        return self.by_subject.get(subject, _UNDECIDED)

    def extended(self, decisions: Iterable[SiteDecision]) -> DecisionLog:
        """Return the log with further decisions."""
        entries = list(self.entries)
        by_subject = dict(self.by_subject)
        last_loss = self.last_loss
        for decision in decisions:
            entries.append(decision)
            if decision.action == "lost":
                last_loss = decision.number
            for subject in decision.subjects:
                by_subject[subject] = by_subject.get(subject, _UNDECIDED).after(decision)
        return DecisionLog(tuple(entries), by_subject, last_loss)
