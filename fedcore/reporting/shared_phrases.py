"""Phrases that reports and views share: a run's phase and progress, and a metric's source."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.runs.summary import RunSummary


def describe_phase(phase: str, reason: str) -> str:
    """Return a phase, and its reason unless that is the same word."""
    return phase if phase == reason else f"{phase}: {reason}"


def describe_progress(summary: RunSummary) -> str:
    """Return the completed and the planned rounds, as in ``3 of 10 rounds``."""
    if summary.rounds_target == 0:
        return "no training"
    if summary.rounds_target is None:
        return f"{summary.rounds_completed} of ? rounds"
    return f"{summary.rounds_completed} of {count(summary.rounds_target, 'round')}"


def is_test_metric(name: str, evaluators: int) -> bool:
    """Return whether a metric comes from the workers that only evaluate."""
    return evaluators > 0 and name.startswith(TEST_PREFIX)


class MetricSource(StrEnum):
    """How a metric of the global model was computed."""

    STRATEGY = "strategy"
    TEST_SET = "test set"
    MEAN_OF_TEST_SITES = "test set, mean of sites"
    POOLED = "pooled"
    MEAN_OF_SITES = "mean of sites"
    ALL_SITES = "all sites"
    """Pooled or a mean; which of the two is unknown."""


def classify_metric(
    name: str, pooled: Collection[str] | None, evaluators: int, server: Collection[str] | None
) -> MetricSource:
    """Return how a metric was computed.

    ``pooled`` has the names of the pooled metrics, or is None if they are unknown. ``server`` has
    those that the strategy has computed.
    """
    if server and name in server:
        return MetricSource.STRATEGY
    # A metric that is known not to be pooled is the mean of the sites' own values.
    is_mean = pooled is not None and name not in pooled
    if is_test_metric(name, evaluators):
        if is_mean and evaluators > 1:
            return MetricSource.MEAN_OF_TEST_SITES
        return MetricSource.TEST_SET
    if pooled is None:
        return MetricSource.ALL_SITES
    return MetricSource.MEAN_OF_SITES if is_mean else MetricSource.POOLED


SOURCE_PHRASES: dict[str, str] = {
    MetricSource.STRATEGY: "computed by the strategy",
    MetricSource.TEST_SET: "computed on the test set",
    MetricSource.MEAN_OF_TEST_SITES: "averaged over the evaluators' test sets",
    MetricSource.POOLED: "computed on the workers' validation data together",
    MetricSource.MEAN_OF_SITES: "averaged over the workers' own values",
    MetricSource.ALL_SITES: "from all workers",
}
"""Each source in words, for a place without a legend."""


def metric_source(
    name: str,
    pooled: Collection[str] | None,
    evaluators: int,
    noisy: Collection[str] | None = None,
    server: Collection[str] | None = None,
    *,
    in_words: bool = False,
) -> str:
    """Say how a metric was computed, and add ``with noise`` if it is in ``noisy``.

    The result is a short label, unless ``in_words``. See `classify_metric` for the rest.
    """
    source = classify_metric(name, pooled, evaluators, server)
    text = SOURCE_PHRASES[source] if in_words else str(source)
    # Only the workers that train add noise, so metrics of the strategy or the test set have none.
    is_of_trainers = source is not MetricSource.STRATEGY and not is_test_metric(name, evaluators)
    if is_of_trainers and noisy and name in noisy:
        return f"{text} with noise"
    return text
