"""The fields that a site sends in the clear.

Any other field stays at the site until it is listed here.

Before you list one, make sure that it does not depend on the records; tests/studies/fuzzing checks
that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from pydantic import BaseModel

from fedcore.client.exit_status import PublicCause
from fedcore.protocol.causes import REDACTED_PERMANENT_DECLINE, is_permanently_declined
from fedcore.protocol.caveats import CaveatList, Release
from fedcore.protocol.messages import BUDGET_SPENT, STATE_NOT_SAVED

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.protocol.messages import UpdateReport

_Message = TypeVar("_Message", bound=BaseModel)

_IDENTITY = {
    "protocol",
    "name",
    "index",
    "attempt",
    "instance",
    "client",
    "token",
    "sum_format",
    "algorithm_terms",
    "stalled",
}
_COUNTS = {"samples", "eval_samples"}
HELLO = frozenset(
    {
        *_IDENTITY,
        *_COUNTS,
        "samples_unknown",
        "eval_samples_unknown",
        "partial_work",
        "tasks",
        "fingerprint",
        "private",
        "totals",  # they come from the coordinator
    }
)

_FAILURES = {"declined", "rejection", "baseline_problem", "caveats"}
_CLIENT_STATE = {"has_state", "lost_state"}
_EPSILONS = {"epsilon", "claimed_epsilon"}
_WORK = {"seconds", "fraction", "whole_epochs"}
MASKED_REPORT = frozenset(
    {"base", *_COUNTS, *_FAILURES, *_CLIENT_STATE, *_EPSILONS, *_WORK, "scores", "sum"}
)
"""With secure aggregation. ``scores`` is empty unless the policy reveals the site's comparison."""
_EVALUATION = {"metrics", "statistics", "intervals", "failed_metrics"}
PLAIN_REPORT = MASKED_REPORT | {*_EVALUATION, "train_loss", "train_metrics", "train_failed_metrics"}
"""Without it. Only the metrics that the policy names are in these fields."""

_KEYS = {"offer", "encrypted_shares", "shares_signature", "signature", "shares", "complaints"}
SUM_ANSWER = frozenset(
    {
        *_KEYS,
        "cohort",
        "members",
        "coarse",
        "unable",
        "metric_weights",
        "metrics",
        "statistics",
        "exponents",
    }
)
"""``metrics`` and ``statistics`` are masked, and ``exponents`` are the largest among all
members."""

SITE_REPORT = frozenset(
    {"version", "states", "notes", "refused", "final", "restarts", "jobs_left", "data", "studies"}
)


def only(message: _Message, fields: Collection[str]) -> _Message:
    """Return a copy of a message in which all other fields have their defaults."""
    return type(message)(
        **{name: getattr(message, name) for name in message.model_fields_set if name in fields}
    )


def with_released_caveats(report: UpdateReport, *, is_over: bool) -> UpdateReport:
    """Return a report with only the caveats that `fedcore.protocol.caveats.RULES` lets leave.

    Some may leave only once the job ``is_over``. Of their values, only names of tensors are kept.
    """
    if not report.caveats:
        return report
    due = {Release.AT_ONCE, Release.AT_END} if is_over else {Release.AT_ONCE}
    released = CaveatList()
    for caveat in report.caveats:
        if caveat.rule.release in due:
            values = caveat.values if caveat.rule.names_tensors else ()
            released.add(caveat.kind, *values)
    return report.model_copy(update={"caveats": tuple(released)})


def without_free_text(report: UpdateReport) -> UpdateReport:
    """Return a report whose free text is replaced by fixed sentences."""
    # `declined` is the reason for declining the task. Only an empty or fixed reason stays as it is.
    if is_permanently_declined(report):
        declined = REDACTED_PERMANENT_DECLINE
    elif report.declined in {"", BUDGET_SPENT, STATE_NOT_SAVED, PublicCause.POLICY}:
        declined = report.declined
    else:
        declined = str(PublicCause.FAILED)
    baseline_problem = str(PublicCause.FAILED) if report.baseline_problem else ""
    return report.model_copy(
        update={
            "declined": declined,
            "detail": "",
            "baseline_problem": baseline_problem,
        }
    )
