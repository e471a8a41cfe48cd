"""Combine the metrics of several clients.

The coordinator and simulation processes both do it here.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.metrics.kinds import KINDS
from fedcore.metrics.statistic import MAX_ENTRIES, Statistic, add_statistics, reveals_scores
from fedcore.protocol.intervals import NoInterval, Uncertainty
from fedcore.protocol.messages import MAX_METRICS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from fedcore.protocol.messages import ReportContent

LOSS = "loss"


class ClientMetrics(NamedTuple):
    """The metrics of one or more clients, from one evaluation or training."""

    samples: int
    metrics: dict[str, float]
    """The client's own values, or their means."""
    metric_samples: dict[str, int] | None = None
    """Samples behind each value that has fewer than ``samples``."""
    statistics: dict[str, str] | None = None
    """The statistics of the metrics that can be pooled, as text."""
    clients: int = 0
    """Number of simulated clients."""
    failed: tuple[str, ...] = ()
    """Names of the metrics that were NaN or infinite at some client. They have neither a value nor
    a statistic."""
    intervals: dict[str, Uncertainty] | None = None
    """The confidence intervals of values that have no statistic."""

    @classmethod
    def of_evaluation(cls, report: ReportContent) -> ClientMetrics:
        """Return the evaluation in a report."""
        parts = dict(report.metrics), dict(report.metric_samples), dict(report.statistics)
        return cls(
            report.eval_samples,
            *parts,
            report.eval_clients,
            report.failed_metrics,
            dict(report.intervals) or None,
        )

    @classmethod
    def of_training(cls, report: ReportContent) -> ClientMetrics:
        """Return the training loss and the other training metrics of a report."""
        loss = {} if report.train_loss is None else {LOSS: report.train_loss}
        loss_samples = {LOSS: report.loss_samples} if report.loss_samples else {}
        return cls(
            report.samples,
            report.train_metrics | loss,
            report.train_metric_samples | loss_samples,
            failed=report.train_failed_metrics,
        )

    @property
    def is_empty(self) -> bool:
        """Whether it has no samples, or nothing was measured."""
        return not (self.samples and (self.metrics or self.statistics or self.failed))

    def evaluation_fields(self) -> dict[str, Any]:
        """Return the members of a report that has this evaluation."""
        means = {
            "metrics": self.metrics,
            "metric_samples": self.metric_samples or {},
            "failed_metrics": self.failed,
        }
        return {
            "eval_samples": self.samples,
            **means,
            "statistics": self.statistics or {},
            "eval_clients": self.clients,
        }

    def training_fields(self) -> dict[str, Any]:
        """Return the members of a report that has these training metrics."""
        metrics, samples = dict(self.metrics), dict(self.metric_samples or {})
        loss = {"train_loss": metrics.pop(LOSS, None), "loss_samples": samples.pop(LOSS, None)}
        return {
            "samples": self.samples,
            **loss,
            "train_metrics": metrics,
            "train_metric_samples": samples,
            "train_failed_metrics": self.failed,
        }

    @property
    def values_or_nan(self) -> dict[str, float]:
        """The values, with NaN for each metric that has failed."""
        return self.metrics | dict.fromkeys(self.failed, math.nan)

    def find_intervals(
        self, names: Iterable[str], *, noisy: bool = False
    ) -> dict[str, Uncertainty]:
        """Return the 95% confidence interval of each of these metrics, or why it has none."""
        if noisy:
            return dict.fromkeys(names, NoInterval.NOISY)
        texts, given = self.statistics or {}, self.intervals or {}
        return {
            name: Statistic.from_text(texts[name]).interval()
            if name in texts
            else given.get(name, NoInterval.ONLY_VALUE)
            for name in names
        }

    def pool(self) -> PooledMetrics:
        """Turn each statistic into a value. Other metrics keep their means."""
        statistics = {
            name: Statistic.from_text(text) for name, text in (self.statistics or {}).items()
        }
        pooled = {
            name: value
            for name, statistic in statistics.items()
            if (value := statistic.value()) is not None
        }
        means = {name: value for name, value in self.metrics.items() if name not in statistics}
        details = {
            name: detail
            for name, statistic in statistics.items()
            if (detail := statistic.detail()) is not None
        }
        resolution = {
            name: bound(one.entries, one.classes)
            for name, one in statistics.items()
            if name in pooled and (bound := KINDS[one.kind].resolution)
        }
        return PooledMetrics(
            dict(sorted((means | pooled).items())), sorted(pooled), details, resolution
        )


class PooledMetrics(NamedTuple):
    """Metrics as they are reported."""

    values: dict[str, float]
    pooled: list[str]
    """Names of the values that come from statistics. The others are means of the clients'
    values."""
    details: dict[str, dict[str, Any]]
    resolution: dict[str, float]
    """For each AUC and average precision: an upper bound on the error that ties within bins
    cause."""


def combine(given: Iterable[ClientMetrics]) -> ClientMetrics:
    """Add the statistics of several clients, and average their values, weighted by the samples
    behind each.

    A metric keeps its statistic only if all clients that report it have sent one of the same shape.
    A metric that has failed at one client fails for all, because the others' value would flatter
    the model. Pass the clients in a fixed order, so that rounding does not depend on the order of
    arrival.
    """
    total = clients = 0
    weights: dict[str, int] = {}
    sums: dict[str, float] = {}
    texts: dict[str, list[str]] = {}
    only_value: set[str] = set()
    failed: set[str] = set()
    intervals: dict[str, Uncertainty] = {}
    for one in given:
        total, clients = total + one.samples, clients + one.clients
        for name, value in one.metrics.items() if one.samples else ():
            weight = min((one.metric_samples or {}).get(name, one.samples), one.samples)
            if (
                interval := NoInterval.MEAN_OF_SITES
                if name in weights
                else (one.intervals or {}).get(name)
            ):
                intervals[name] = interval
            weights[name] = weights.get(name, 0) + weight
            sums[name] = sums.get(name, 0.0) + weight * value
        failed.update(one.failed if one.samples else ())
        only_value |= one.metrics.keys() - (one.statistics or {}).keys()
        for name, text in (one.statistics or {}).items():
            texts.setdefault(name, []).append(text)
    failed.update(name for name in sums if not math.isfinite(sums[name]))
    means = {name: sums[name] / weights[name] for name in sorted(sums.keys() - failed)}
    statistics = {
        name: add_statistics(map(Statistic.from_text, own)).to_text()
        for name, own in sorted(texts.items())
        if name not in only_value | failed and len({text.rpartition("/")[0] for text in own}) == 1
    }
    partial = {name: weights[name] for name in means if weights[name] < total}
    return ClientMetrics(
        total, means, partial, statistics, clients, tuple(sorted(failed)), intervals or None
    )


def without_histograms(report: ReportContent) -> ReportContent:
    """Return a report that has confidence intervals in place of its histograms of scores.

    A suppressed value gets none.
    """
    kept = {name: text for name, text in report.statistics.items() if not reveals_scores(text)}
    names = [name for name in report.statistics if name in report.metrics and name not in kept]
    return report.model_copy(
        update={
            "statistics": kept,
            "intervals": ClientMetrics.of_evaluation(report).find_intervals(names),
        }
    )


def find_partial(
    given: Collection[ClientMetrics], names: Iterable[str], pooled: Collection[str]
) -> dict[str, int]:
    """Return the samples behind each of these metrics that does not cover all samples.

    ``pooled`` names those from statistics.
    """

    def covered(one: ClientMetrics, name: str) -> int:
        if name in pooled:  # a statistic counts even where it has no value
            return one.samples if name in (one.statistics or ()) else 0
        return (
            min((one.metric_samples or {}).get(name, one.samples), one.samples)
            if name in one.metrics
            else 0
        )

    total = sum(one.samples for one in given)
    return {
        name: samples
        for name in names
        if (samples := sum(covered(one, name) for one in given)) < total
    }


def find_problem(report: ReportContent) -> str:
    """Return why the metrics of a report cannot be accepted, or an empty string."""
    names = (
        {*report.metrics, *report.statistics, *report.failed_metrics},
        {*report.train_metrics, *report.train_failed_metrics},
    )
    if max(map(len, names)) > MAX_METRICS:
        return f"more than {MAX_METRICS} metrics"
    if not all(map(math.isfinite, (*report.metrics.values(), *report.train_metrics.values()))):
        return "a metric is not finite"
    try:
        statistics = [Statistic.from_text(text) for text in report.statistics.values()]
    except ValueError:
        return "a statistic is malformed"
    if sum(statistic.size for statistic in statistics) > MAX_ENTRIES:
        return (
            f"the statistics have more than {MAX_ENTRIES} entries; report fewer histograms of "
            "scores"
        )
    return (
        "" if all(statistic.is_valid for statistic in statistics) else "a statistic is out of range"
    )
