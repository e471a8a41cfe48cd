"""Format confidence intervals for tables, and name their methods."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import first_names, metric_value
from fedcore.protocol.interval_types import ConfidenceInterval, NoInterval

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.protocol.interval_types import Uncertainty


def limits(interval: Uncertainty | None) -> str:
    """Return ``0.751 to 0.862``, or an empty string if there is no interval."""
    if not isinstance(interval, ConfidenceInterval):
        return ""
    return f"{metric_value(interval.low)} to {metric_value(interval.high)}"


def with_interval(value: float, interval: Uncertainty | None) -> str:
    """Return ``0.810 (0.751 to 0.862)``, or only the value if it has no interval."""
    if not isinstance(interval, ConfidenceInterval):
        return metric_value(value)
    return f"{metric_value(value)} ({limits(interval)})"


def state_assumption(intervals: Iterable[Uncertainty | None]) -> str:
    """Return what to add to the label of these intervals if any takes its rows as independent."""
    assumes_independence = any(
        isinstance(interval, ConfidenceInterval) and interval.assumes_independent_rows
        for interval in intervals
    )
    return ", assuming independent rows" if assumes_independence else ""


def name_method(interval: Uncertainty | None) -> str:
    """Return the method of an interval, or why there is none."""
    if isinstance(interval, ConfidenceInterval):
        return interval.method + state_assumption([interval])
    return f"none: {interval or NoInterval.ONLY_VALUE}"


def describe_intervals(intervals: Iterable[tuple[str, Uncertainty | None]]) -> str:
    """Return a table's note on the methods of its intervals, and on the reasons for missing ones.

    Each interval is given with its metric's name.
    """
    names_by_method: dict[str, list[str]] = {}
    names_by_reason: dict[str, list[str]] = {}
    for name, interval in intervals:
        if isinstance(interval, ConfidenceInterval):
            names_by_method.setdefault(name_method(interval), []).append(name)
        else:
            # In place of an interval, there is either the reason why it is missing, or None.
            names_by_reason.setdefault(interval or NoInterval.ONLY_VALUE, []).append(name)
    sentences = []
    if names_by_method:
        sentences.append(f"95% confidence intervals: {_list_groups(names_by_method)}.")
    if names_by_reason:
        sentences.append(f"No interval: {_list_groups(names_by_reason)}.")
    return " ".join(sentences)


def _list_groups(names_by_label: Mapping[str, list[str]]) -> str:
    """Return ``accuracy, recall (Wilson); roc_auc (DeLong)``."""
    groups = []
    for label, names in names_by_label.items():
        distinct_names = list(dict.fromkeys(names))
        groups.append(f"{first_names(distinct_names, 8)} ({label})")
    return "; ".join(groups)
