"""Where a site stands on a job or a study, and how that is put to the organizer."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Literal, Self

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count, one_line
from fedcore.runs.caveats import describe_note
from fedcore_studies.federation.offers import SiteState  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.spec.sections.study import StudyTerms
    from fedcore_studies.federation.offers import SiteReport


class SiteAnswer(Model):
    """What a site has last said about a job or a study.

    The text is untrusted, but has no control characters.
    """

    state: SiteState
    reason: str = ""
    note: str = ""
    is_final: bool = False
    """Whether ``reason`` is a refusal that waiting will not change."""
    jobs_left: int | None = None
    """None unless the site has approved the study's terms."""

    @classmethod
    def of(cls, report: SiteReport, uid: str) -> Self:
        """Return the answer to an offer that is in a report."""
        state = report.states[uid]
        return cls(
            state=state,
            reason=one_line(report.refused.get(uid, "")),
            note=one_line(report.notes.get(uid, "")),
            is_final=state == "refused" and report.final.get(uid, False),
            jobs_left=report.jobs_left.get(uid),
        )


class Standing(StrEnum):
    """Where a site stands. The values follow the site's name in a sentence."""

    READY = "is ready"
    UNANSWERED = "has not answered yet"
    WAITING = "is pending"
    PAUSED = "is paused"
    UNREACHED = "is not connected"
    AWAY = "has approved, but is not connected"
    DECLINED = "has declined"
    REFUSED = "refuses the {subject}"
    FINISHED = "has already finished the {subject}"
    NOT_A_MEMBER = "is not a member of the federation"


OUT = (Standing.DECLINED, Standing.REFUSED, Standing.FINISHED, Standing.NOT_A_MEMBER)
"""The standings of sites that do not take part, unless something changes."""
_IF_CONNECTED = {
    "ready": Standing.READY,
    "waiting": Standing.WAITING,
    "paused": Standing.PAUSED,
    "declined": Standing.DECLINED,
    "refused": Standing.REFUSED,
    "done": Standing.FINISHED,
}


def find_standing(answer: SiteAnswer | None, *, is_member: bool, is_connected: bool) -> Standing:
    """Return a site's standing, given its last answer if it has given any."""
    if not is_member:
        return Standing.NOT_A_MEMBER
    standing = Standing.UNANSWERED if answer is None else _IF_CONNECTED[answer.state]
    if is_connected or standing in OUT:
        return standing
    return Standing.AWAY if standing is Standing.READY else Standing.UNREACHED


def describe_standing(
    standing: Standing, answer: SiteAnswer | None, subject: Literal["job", "study"]
) -> str:
    """Return what follows a site's name: its standing, the cause, and the jobs that remain."""
    text = standing.format(subject=subject)
    if answer is None or standing in {Standing.DECLINED, Standing.NOT_A_MEMBER}:
        return text
    if answer.reason and standing in {Standing.UNREACHED, Standing.AWAY}:
        text += f"; its last answer was: {answer.reason}"
    elif answer.reason:
        text += f": {answer.reason}"
    if answer.jobs_left is not None:
        text += f" ({count(answer.jobs_left, 'job')} left)"
    return text


@dataclass(frozen=True, slots=True)
class StudyParticipant:
    """One site of a study."""

    name: str
    only_validates: bool
    standing: Standing
    answer: SiteAnswer | None

    @property
    def label(self) -> str:
        """Its name, and its role unless it trains."""
        return f"{self.name} (validation)" if self.only_validates else self.name

    @property
    def description(self) -> str:
        """What follows its name in a sentence."""
        return describe_standing(self.standing, self.answer, "study")

    @property
    def note(self) -> str:
        """What its steward has written to the organizer."""
        return "" if self.answer is None else self.answer.note

    @property
    def sentence(self) -> str:
        """Its standing, and its note in quotes so that it cannot pass for our own words."""
        sentence = f"{self.label} {self.description}"
        if self.note:
            sentence += f". {describe_note(self.name, self.note)}"
        return sentence


@dataclass(frozen=True, slots=True)
class StudyOverview:
    """A study's request, and where its sites stand on it."""

    uid: str
    terms: StudyTerms
    sites: list[StudyParticipant]
    problem: str = ""
    """Why no site can answer at the moment."""


def list_participants(
    terms: StudyTerms,
    answers: Mapping[str, SiteAnswer],
    members: Collection[str],
    connected: Collection[str],
) -> list[StudyParticipant]:
    """Return a study's sites, given their answers to its current request."""
    participants = []
    for name in terms.all_sites:
        answer = answers.get(name)
        standing = find_standing(answer, is_member=name in members, is_connected=name in connected)
        participants.append(StudyParticipant(name, name not in terms.sites, standing, answer))
    return participants
