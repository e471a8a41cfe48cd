"""Why a worker declines a task or leaves a job, as values.

On the wire each is one text, which any client can write (docs/reference/protocol.md). Only this
module knows how those texts are made and read.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from fedcore.protocol.messages import BUDGET_SPENT, MAX_REASON_CHARS

if TYPE_CHECKING:
    from fedcore.protocol.messages import UpdateReport

_SEPARATOR = ": "
_PERMANENT_PREFIX = "declined"

REDACTED_PERMANENT_DECLINE = f"{_PERMANENT_PREFIX}; the reason is in its own log"
"""What a site sends in place of the text of a permanent decline, which may contain data."""


class DeclineCause(StrEnum):
    """Why a worker declines a task, as far as the job has to react."""

    PERMANENT = "permanent"
    """The task itself has refused the request, so asking again would not help."""
    BUDGET_SPENT = "budget_spent"
    """Training would exceed the worker's privacy budget."""
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class Decline:
    """The meaning of `UpdateReport.declined`."""

    cause: DeclineCause
    text: str
    """The whole text, as it is sent and recorded."""
    detail: str
    """The text without the prefix that marks a permanent decline."""

    @classmethod
    def permanent(cls, detail: str) -> Decline:
        """Return the decline of a task that refuses a request."""
        text = f"{_PERMANENT_PREFIX}{_SEPARATOR}{detail}"
        return cls(DeclineCause.PERMANENT, text[:MAX_REASON_CHARS], detail)

    @classmethod
    def of(cls, report: UpdateReport) -> Decline | None:
        """Return why a report declines its task, or None if it does not."""
        text = report.declined
        if not text:
            return None
        if text == BUDGET_SPENT:
            return cls(DeclineCause.BUDGET_SPENT, text, text)
        if text.startswith(_PERMANENT_PREFIX):
            detail = text.removeprefix(_PERMANENT_PREFIX + _SEPARATOR)
            return cls(DeclineCause.PERMANENT, text, detail)
        return cls(DeclineCause.OTHER, text, text)


def is_permanently_declined(report: UpdateReport) -> bool:
    """Return whether the task itself has refused the request that a report answers."""
    decline = Decline.of(report)
    return decline is not None and decline.cause is DeclineCause.PERMANENT


class DepartureCause(StrEnum):
    """The causes of a `Departure` that mean something to the coordinator."""

    LEFT = "left"
    """The worker was asked to stop."""
    INVALID = "invalid"
    """The worker does not fit the job, so a restart would not help."""
    CRASHED = "crashed"
    STALLED = "stalled"
    """Its task made no progress, and the worker is being restarted."""


@dataclass(frozen=True, slots=True)
class Departure:
    """Why a worker has left a job: the reason in ``fedcore.leave`` and in `WorkerLeft`."""

    cause: str
    """A `DepartureCause`, or any other words."""
    lines: tuple[str, ...] = ()
    """The details. After a crash, the first line says what has failed, and where."""

    @classmethod
    def with_detail(cls, cause: str, detail: str) -> Departure:
        """Return a departure whose details are given as one text."""
        return cls(cause, tuple(detail.split("\n")))

    @classmethod
    def from_wire(cls, text: str) -> Departure:
        """Parse ``CAUSE`` or ``CAUSE: DETAIL``."""
        cause, separator, detail = text.partition(_SEPARATOR)
        if not separator:
            return cls(cause)
        return cls.with_detail(cause, detail)

    @property
    def detail(self) -> str:
        """The details as one text."""
        return "\n".join(self.lines)

    def to_wire(self) -> str:
        """Return the text that is sent and recorded."""
        if not self.lines:
            return str(self.cause)
        return f"{self.cause}{_SEPARATOR}{self.detail}"
