"""Validate the metrics that a task returns, and convert them for the report."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore._util.process.notes import leave_note
from fedcore.metrics.classes import count_cases
from fedcore.metrics.gain_interval import keep_evaluation
from fedcore.metrics.placeholders import is_surely_undefined
from fedcore.metrics.pooling import LOSS, ClientMetrics, own_value
from fedcore.metrics.registry import KINDS
from fedcore.metrics.statistic import MAX_NAME_CHARS, Statistic, is_name

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.task import Evaluated, Trained


def read_evaluation(
    evaluated: Evaluated, client: int = 0, *, independent: bool = True
) -> ClientMetrics:
    """Convert the result of a task's ``evaluate``.

    A statistic is kept even if this site has too little data to compute its value, because it still
    contributes to the pooled value. It is marked as dependent if the samples are, or if it counts
    several observations per sample, such as pixels.
    """
    all_statistics = getattr(evaluated, "statistics", {})
    withheld = _find_wrong_metrics(evaluated)
    for name, why in withheld.items():
        _warn(name, why)
    statistics = {
        str(name): statistic
        for name, statistic in all_statistics.items()
        if is_name(str(name)) and statistic.is_valid and str(name) not in withheld
    }
    independent = independent and getattr(evaluated, "independent", True)
    # A statistic is dependent if it has more observations than there are independent samples.
    independent_samples = evaluated.samples if independent else 0
    for name, statistic in statistics.items():
        # One that was told the patient of each row allows for them itself.
        if _has_more_observations(statistic, statistic.row_counts.rows or independent_samples):
            statistics[name] = replace(statistic, dependent=True)
    # This does nothing unless a caller collects the evaluations (`fedcore.metrics.gain_interval`).
    keep_evaluation(client, statistics)

    # Every entry that is not a valid statistic is read as a plain number, and may count as failed.
    candidates = {**evaluated.metrics, **all_statistics}
    handled = {*statistics, *withheld}
    plain = {name: value for name, value in candidates.items() if str(name) not in handled}
    result = _read_values(int(evaluated.samples), plain)

    metrics = dict(result.metrics)
    for name, statistic in statistics.items():
        value = own_value(statistic)
        if value is not None:
            metrics[name] = value
    texts = {name: statistic.to_text() for name, statistic in statistics.items()}
    return result._replace(metrics=metrics, statistics=texts)


def _has_more_observations(statistic: Statistic, samples: int) -> bool:
    count_observations = KINDS[statistic.kind].observations
    if count_observations is None:
        return False
    return count_observations(statistic.entries, statistic.classes) > samples


def _find_wrong_metrics(evaluated: Evaluated) -> dict[str, str]:
    """Return the metrics that must not be published, each with the reason."""
    statistics = getattr(evaluated, "statistics", {})
    reasons = {}
    for name, statistic in statistics.items():
        if not statistic.names:
            continue
        # A batch may be missing, or the rows of an image may have been taken for cases. With their
        # patients, the cases may be slices of the samples.
        cases = round(count_cases(statistic.entries, KINDS[statistic.kind].unit))
        has_extra_cases = cases > evaluated.samples and not statistic.row_counts.rows
        if cases < evaluated.samples or has_extra_cases:
            reasons[str(name)] = (
                f"it has {cases} cases for {evaluated.samples} samples; add up all batches, give "
                "the masks an axis of cases, and pass patients for slices"
            )
    for name, value in evaluated.metrics.items():
        number = None if name in statistics else _to_number(value)
        if number is not None and is_surely_undefined(str(name), number):
            reasons[str(name)] = f"{number:g} stands for undefined, as on data without positives"
    return reasons


def read_training(trained: Trained) -> ClientMetrics:
    """Convert the loss and the metrics that a task's ``train`` has returned.

    A loss that is not finite counts as unknown.
    """
    result = _read_values(int(trained.samples), getattr(trained, "metrics", {}))
    loss = _to_number(trained.loss)
    if loss is None or not math.isfinite(loss):
        return result
    return result._replace(metrics=result.metrics | {LOSS: loss})


def _read_values(samples: int, metrics: Mapping[Any, Any]) -> ClientMetrics:
    """Sort a task's metrics into finite and failed ones.

    Anything that is no number is left out with a warning.
    """
    finite = {}
    failed = []
    for key, value in metrics.items():
        name = str(key)
        if not is_name(name):
            _warn(name, f"a name must have 1 to {MAX_NAME_CHARS} printable characters")
            continue
        number = _to_number(value)
        if value is None:
            _warn(name, "it is None")
        elif number is None:
            _warn(name, "it is not a number")
        elif math.isfinite(number):
            finite[name] = number
        else:
            log_event("metric_failed", at="warning", name=name, value=str(number))
            failed.append(name)
    return ClientMetrics(samples, finite, failed=tuple(sorted(failed)))


def _to_number(value: Any) -> float | None:
    """Convert a number, a one-element tensor or a statistic to a float; anything else to None.

    A statistic that has failed becomes NaN.
    """
    if isinstance(value, Statistic):
        return value.value() if value.is_valid else math.nan
    # `float` would accept "0.5".
    if isinstance(value, str | bytes):
        return None
    try:
        scalar = value.item() if hasattr(value, "item") else value
        return float(scalar)
    except (TypeError, ValueError, RuntimeError, OverflowError):
        return None


def _warn(name: str, why: str) -> None:
    log_event("metric_dropped", at="warning", name=name[:MAX_NAME_CHARS], why=why)
    leave_note("metric_dropped", name[:MAX_NAME_CHARS])
