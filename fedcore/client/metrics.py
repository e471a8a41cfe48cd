"""Validate the metrics that a task returns, and convert them for the report."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore.metrics.bootstrap import keep_evaluation
from fedcore.metrics.pooling import LOSS, ClientMetrics
from fedcore.metrics.registry import KINDS
from fedcore.metrics.statistic import MIN_SITE_SUPPORT, Statistic

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.task import Evaluated, Trained

_MAX_NAME_CHARS = 64


def read_evaluation(
    evaluated: Evaluated, client: int = 0, *, independent: bool = True
) -> ClientMetrics:
    """Convert the result of a task's ``evaluate``.

    A statistic is kept even if this site has too little data to compute its value, because it still
    contributes to the pooled value. It is marked as dependent if the samples are, or if it counts
    several observations per sample, such as pixels.
    """
    given = getattr(evaluated, "statistics", {})
    statistics = {
        str(name): statistic
        for name, statistic in given.items()
        if _is_name(str(name)) and statistic.is_valid
    }
    most = evaluated.samples if independent and getattr(evaluated, "independent", True) else 0
    for name, one in statistics.items():
        if (count := KINDS[one.kind].observations) and count(one.entries, one.classes) > most:
            statistics[name] = replace(one, dependent=True)
    keep_evaluation(client, statistics)
    others = _read_values(
        int(evaluated.samples),
        {
            name: one
            for name, one in {**evaluated.metrics, **given}.items()
            if str(name) not in statistics
        },
    )
    values = {
        name: value
        for name, statistic in statistics.items()
        if (value := statistic.value(MIN_SITE_SUPPORT)) is not None
    }
    return others._replace(
        metrics=others.metrics | values,
        statistics={name: one.to_text() for name, one in statistics.items()},
    )


def read_training(trained: Trained) -> ClientMetrics:
    """Convert the loss and the metrics that a task's ``train`` has returned.

    A loss that is not finite counts as unknown.
    """
    own, loss = (
        _read_values(int(trained.samples), getattr(trained, "metrics", {})),
        _to_number(trained.loss),
    )
    return (
        own
        if loss is None or not math.isfinite(loss)
        else own._replace(metrics=own.metrics | {LOSS: loss})
    )


def _read_values(samples: int, given: Mapping[Any, Any]) -> ClientMetrics:
    """Sort values into finite and failed ones.

    Anything that is no number is left out with a warning.
    """
    values, failed = {}, []
    for name, value in given.items():
        if not _is_name(str(name)):
            _warn(name, f"a name must have 1 to {_MAX_NAME_CHARS} printable characters")
        elif (number := _to_number(value)) is None:
            _warn(name, "it is None" if value is None else "it is not a number")
        elif math.isfinite(number):
            values[str(name)] = number
        else:
            log_event("metric_failed", at="warning", name=str(name), value=str(number))
            failed.append(str(name))
    return ClientMetrics(samples, values, failed=tuple(sorted(failed)))


def _to_number(value: Any) -> float | None:
    """Convert a number, a one-element tensor or a statistic to a float, which is NaN if the
    statistic has failed.

    Otherwise return None.
    """
    if isinstance(value, Statistic):
        return value.value() if value.is_valid else math.nan
    if not isinstance(value, str | bytes):
        with suppress(TypeError, ValueError, RuntimeError, OverflowError):
            return float(value.item() if hasattr(value, "item") else value)
    return None


def _is_name(name: str) -> bool:
    return 0 < len(name) <= _MAX_NAME_CHARS and name.isprintable()


def _warn(name: object, why: str) -> None:
    log_event("metric_dropped", at="warning", name=str(name)[:_MAX_NAME_CHARS], why=why)
