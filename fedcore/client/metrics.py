"""Validate the metrics that a task returns, and convert them for the report."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore.metrics.pooling import ClientMetrics
from fedcore.metrics.statistic import MIN_SITE_SUPPORT, Statistic

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.task import Evaluated

_MAX_NAME_CHARS = 64


def read_evaluation(evaluated: Evaluated) -> ClientMetrics:
    """Convert the result of a task's ``evaluate``.

    A statistic is kept even if this site has too little data to compute its value, because it still contributes to the pooled value.
    """
    given = getattr(evaluated, "statistics", {})
    statistics = {str(name): statistic for name, statistic in given.items() if _is_name(str(name)) and statistic.is_valid}
    values = read_values({name: value for name, value in evaluated.metrics.items() if name not in given})
    for name in given:
        if str(name) not in statistics:
            _warn(name, "its predictions are not finite, or its name is invalid")
        elif (value := given[name].value(MIN_SITE_SUPPORT)) is not None:
            values[str(name)] = value
    return ClientMetrics(int(evaluated.samples), values, statistics={name: one.to_text() for name, one in statistics.items()})


def read_values(given: Mapping[Any, Any]) -> dict[str, float]:
    """Return the values that are finite numbers, and log a warning for each other one."""
    values = {}
    for name, value in given.items():
        if not _is_name(str(name)):
            _warn(name, f"a name must have 1 to {_MAX_NAME_CHARS} printable characters")
        elif (number := to_number(value)) is None:
            _warn(name, f"it is {value if value is None or isinstance(value, float) else 'not a finite number'}")
        else:
            values[str(name)] = number
    return values


def to_number(value: Any) -> float | None:
    """Convert a number, a one-element tensor or a statistic to a float. Return None for other types and non-finite values."""
    if isinstance(value, Statistic):
        return value.value()
    if not isinstance(value, str | bytes):
        with suppress(TypeError, ValueError, RuntimeError, OverflowError):
            number = float(value.item() if hasattr(value, "item") else value)
            return number if math.isfinite(number) else None
    return None


def _is_name(name: str) -> bool:
    return 0 < len(name) <= _MAX_NAME_CHARS and name.isprintable()


def _warn(name: object, why: str) -> None:
    log_event("metric_dropped", at="warning", name=str(name)[:_MAX_NAME_CHARS], why=why)
