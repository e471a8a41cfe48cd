"""The kinds of a worker's report.

On the wire, every report is the same struct, so that a stock client can write it. `parse_kind`
reads its kind from the members that are set. The rest of the engine matches on the result.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from fedcore.protocol.causes import Decline

if TYPE_CHECKING:
    from fedcore.protocol.messages import SumAnswer, UpdateReport


@dataclass(frozen=True, slots=True)
class UploadedUpdate:
    """An update, or the initial weights."""

    upload: str
    masking: SumAnswer | None
    """For whom the update is masked, if it is."""


@dataclass(frozen=True, slots=True)
class WithheldUpdate:
    """The update has failed a check at the worker, which therefore sends no weights."""


@dataclass(frozen=True, slots=True)
class DeferredResult:
    """The worker has trained or evaluated, but keeps the result for a `WorkerExchange`."""

    offer: SumAnswer


@dataclass(frozen=True, slots=True)
class ExchangeStep:
    """The answer to one step of a `WorkerExchange`, such as encrypted shares."""

    answer: SumAnswer


@dataclass(frozen=True, slots=True)
class DeclinedOrder:
    """The worker skips its order, or could not finish it."""

    decline: Decline
    upload: str
    """An upload that the worker has named all the same, or "". It is deleted."""


@dataclass(frozen=True, slots=True)
class CompletedOrder:
    """The worker has carried out an evaluate or finish order."""


ReportKind: TypeAlias = (
    UploadedUpdate | WithheldUpdate | DeferredResult | ExchangeStep | DeclinedOrder | CompletedOrder
)


def parse_kind(report: UpdateReport) -> ReportKind:
    """Return the kind of a report. If it has the members of several kinds, the first one wins."""
    # `sum` has the worker's part in secure aggregation. Without an offer or an upload, it answers a
    # step of an exchange that is already under way.
    if report.sum is not None and report.sum.offer is None and not report.upload:
        return ExchangeStep(report.sum)
    decline = Decline.of(report)
    if decline is not None:
        return DeclinedOrder(decline, report.upload)
    if report.upload:
        return UploadedUpdate(report.upload, report.sum)
    if report.sum is not None:
        return DeferredResult(report.sum)
    if report.rejection is not None:
        return WithheldUpdate()
    return CompletedOrder()


def sum_answer_of(kind: ReportKind) -> SumAnswer | None:
    """Return the part of a report that is meant for secure aggregation, if it has one."""
    match kind:
        case UploadedUpdate():
            return kind.masking
        case DeferredResult():
            return kind.offer
        case ExchangeStep():
            return kind.answer
        case _:
            return None
