"""Classify an `UpdateReport` by the fields that are set, so that the rest of the engine can match
on a type.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from fedcore.engine.messages import SubmitUpdate
    from fedcore.protocol.messages import SumAnswer
    from fedcore.protocol.reasons import Rejection


@dataclass(frozen=True, slots=True)
class UploadedAnswer:
    """An uploaded update, or the initial weights. The upload has passed validation."""

    upload: str


@dataclass(frozen=True, slots=True)
class InvalidAnswer:
    """An answer that failed a check, at the worker or at the coordinator."""

    reason: Rejection
    detail: str


@dataclass(frozen=True, slots=True)
class DeclinedAnswer:
    """The worker skips its task, or could not finish it."""

    reason: str


@dataclass(frozen=True, slots=True)
class CompletedAnswer:
    """The result of an evaluate or finish task."""


@dataclass(frozen=True, slots=True)
class DeferredAnswer:
    """The worker has trained or evaluated, but keeps the result until the `RoundProtocol` asks for
    it, as in secure aggregation.
    """

    content: SumAnswer


@dataclass(frozen=True, slots=True)
class StepAnswer:
    """The answer to one step of the `RoundProtocol`'s exchange, such as key shares in secure
    aggregation.
    """

    content: SumAnswer


WorkerAnswer: TypeAlias = (
    UploadedAnswer | InvalidAnswer | DeclinedAnswer | CompletedAnswer | DeferredAnswer | StepAnswer
)


def classify(event: SubmitUpdate) -> WorkerAnswer:
    """Return the kind of answer that a worker has submitted."""
    report = event.report
    if report.sum is not None and report.sum.offer is None and not report.upload:
        return StepAnswer(report.sum)
    if report.declined:
        return DeclinedAnswer(report.declined)
    if event.rejection is not None:
        return InvalidAnswer(event.rejection, event.detail)
    if report.upload:
        return UploadedAnswer(report.upload)
    return CompletedAnswer() if report.sum is None else DeferredAnswer(report.sum)
