"""Format confidence intervals for tables, and name their methods."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names, metric_value
from fedcore.protocol.intervals import ConfidenceInterval, NoInterval

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.protocol.intervals import Uncertainty


def limits(interval: Uncertainty | None) -> str:
    """Return ``0.751 to 0.862``, or an empty string if there is no interval."""
    return (
        f"{metric_value(interval.low)} to {metric_value(interval.high)}"
        if isinstance(interval, ConfidenceInterval)
        else ""
    )


def with_interval(value: float, interval: Uncertainty | None) -> str:
    """Return ``0.810 (0.751 to 0.862)``, or only the value if it has no interval."""
    return metric_value(value) + (f" ({text})" if (text := limits(interval)) else "")


def name_method(interval: Uncertainty | None) -> str:
    """Return the method of an interval, or why there is none."""
    return (
        interval.method
        if isinstance(interval, ConfidenceInterval)
        else f"none: {interval or NoInterval.ONLY_VALUE}"
    )


def describe_intervals(intervals: Iterable[tuple[str, Uncertainty | None]]) -> str:
    """Return a table's note on the methods of its intervals, and on the reasons for missing ones.

    Each is given with its metric's name.
    """
    methods: dict[str, list[str]] = {}
    reasons: dict[str, list[str]] = {}
    for name, interval in intervals:
        if isinstance(interval, ConfidenceInterval):
            methods.setdefault(interval.method, []).append(name)
        else:
            reasons.setdefault(interval or NoInterval.ONLY_VALUE, []).append(name)
    return " ".join(
        f"{opening} "
        f"{'; '.join(f'{first_names([*dict.fromkeys(names)], 8)} ({word})' for word, names in groups.items())}."  # noqa: E501
        for opening, groups in (("95% confidence intervals:", methods), ("No interval:", reasons))
        if groups
    )


def read_intervals(summary: Mapping[str, Any]) -> dict[str, Uncertainty]:
    """Return the intervals of a summary's final metrics."""
    given = summary.get("metrics_intervals", {})
    return {
        name: NoInterval(one) if isinstance(one, str) else ConfidenceInterval(**one)
        for name, one in given.items()
    }
