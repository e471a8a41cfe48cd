"""Combine the metrics of several clients.

The coordinator and simulation processes both do it here.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.metrics.classes import class_results, leave_threshold_to_sum, withhold_rare_classes
from fedcore.metrics.detection import DETECTION_BINS, MAX_DETECTION_ENTRIES
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.registry import KINDS
from fedcore.metrics.statistic import (
    MAX_ENTRIES,
    MIN_SITE_SUPPORT,
    Statistic,
    add_statistics,
    has_named_classes,
    read_size,
    reveals_scores,
)
from fedcore.protocol.interval_types import NoInterval, Uncertainty
from fedcore.protocol.messages import MAX_METRICS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from fedcore.protocol.interval_types import ClassResult
    from fedcore.protocol.messages import ReportContent, UpdateReport

LOSS = "loss"
POOR_RESOLUTION = 0.05
"""A value whose error from binning may exceed this has a caveat. The actual error is usually a
small part of the resolution."""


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
        return cls(
            samples=report.eval_samples,
            metrics=dict(report.metrics),
            metric_samples=dict(report.metric_samples),
            statistics=dict(report.statistics),
            clients=report.eval_clients,
            failed=report.failed_metrics,
            intervals=dict(report.intervals) or None,
        )

    @classmethod
    def of_training(cls, report: ReportContent) -> ClientMetrics:
        """Return the training loss and the other training metrics of a report."""
        metrics = dict(report.train_metrics)
        if report.train_loss is not None:
            metrics[LOSS] = report.train_loss
        metric_samples = dict(report.train_metric_samples)
        if report.loss_samples:
            metric_samples[LOSS] = report.loss_samples
        return cls(report.samples, metrics, metric_samples, failed=report.train_failed_metrics)

    @property
    def is_empty(self) -> bool:
        """Whether it has no samples, or nothing was measured."""
        return not (self.samples and (self.metrics or self.statistics or self.failed))

    def samples_behind(self, name: str) -> int:
        """Return the number of samples that one of ``metrics`` covers."""
        samples = (self.metric_samples or {}).get(name, self.samples)
        return min(samples, self.samples)

    def without(self, names: Collection[str]) -> ClientMetrics:
        """Return the metrics as if these had not been measured."""
        return self._replace(
            metrics={name: value for name, value in self.metrics.items() if name not in names},
            statistics={
                name: text for name, text in (self.statistics or {}).items() if name not in names
            },
        )

    def evaluation_fields(self) -> dict[str, Any]:
        """Return the fields of a report that has this evaluation."""
        return {
            "eval_samples": self.samples,
            "metrics": self.metrics,
            "metric_samples": self.metric_samples or {},
            "failed_metrics": self.failed,
            "statistics": self.statistics or {},
            "eval_clients": self.clients,
        }

    def training_fields(self) -> dict[str, Any]:
        """Return the fields of a report that has these training metrics."""
        # In a report, the loss has fields of its own.
        metrics = dict(self.metrics)
        metric_samples = dict(self.metric_samples or {})
        loss = metrics.pop(LOSS, None)
        loss_samples = metric_samples.pop(LOSS, None)
        return {
            "samples": self.samples,
            "train_loss": loss,
            "loss_samples": loss_samples,
            "train_metrics": metrics,
            "train_metric_samples": metric_samples,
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
        return {name: self._find_interval(name) for name in names}

    def _find_interval(self, name: str) -> Uncertainty:
        if self.statistics and name in self.statistics:
            return Statistic.from_text(self.statistics[name]).interval()
        return (self.intervals or {}).get(name, NoInterval.ONLY_VALUE)

    def without_rare_classes(self, min_people: int) -> ClientMetrics:
        """Return the metrics as if nobody had the classes that fewer people have."""
        metrics = dict(self.metrics)
        texts = dict(self.statistics or {})
        for name, statistic in self._statistics_by_class().items():
            released = withhold_rare_classes(statistic, min_people)
            texts[name] = released.to_text()
            # The client's own value has all classes, too.
            metrics.pop(name, None)
            value = own_value(released)
            if value is not None:
                metrics[name] = value
        return self._replace(metrics=metrics, statistics=texts)

    def with_pooled_threshold(self, min_people: int) -> ClientMetrics:
        """Return the metrics for a masked sum, which then hides the classes of fewer people."""
        texts = dict(self.statistics or {})
        for name, statistic in self._statistics_by_class().items():
            texts[name] = leave_threshold_to_sum(statistic, min_people).to_text()
        return self._replace(statistics=texts)

    def _statistics_by_class(self) -> dict[str, Statistic]:
        return {
            name: Statistic.from_text(text)
            for name, text in (self.statistics or {}).items()
            if has_named_classes(text)
        }

    def pool(self) -> PooledMetrics:
        """Turn each statistic into a value. Other metrics keep their means."""
        texts = self.statistics or {}
        from_statistics = {}
        details = {}
        error_bounds = {}
        classes = {}
        for name, text in texts.items():
            statistic = Statistic.from_text(text)
            value = statistic.value()
            if value is not None:
                from_statistics[name] = value
                compute_error_bound = KINDS[statistic.kind].resolution
                if compute_error_bound is not None:
                    error_bounds[name] = compute_error_bound(statistic.entries, statistic.classes)
            detail = statistic.detail()
            if detail is not None:
                details[name] = detail
            results = class_results(statistic)
            if results:
                classes[name] = results

        means = {name: value for name, value in self.metrics.items() if name not in texts}
        values = dict(sorted((means | from_statistics).items()))
        return PooledMetrics(values, sorted(from_statistics), details, error_bounds, classes)


class PooledMetrics(NamedTuple):
    """Metrics as they are reported."""

    values: dict[str, float]
    pooled: list[str]
    """Names of the values that come from statistics. The others are means over the clients."""
    details: dict[str, dict[str, Any]]
    resolution: dict[str, float]
    """For each AUC and average precision: an upper bound on the error from ties within bins."""
    classes: dict[str, list[ClassResult]]
    """The results by class of the metrics whose classes have names."""

    @property
    def inexact(self) -> list[str]:
        """The metrics by class whose value is too uncertain to compare two models.

        A mean that leaves out infinite values would favor the model that misses more.
        """
        names = []
        for name, results in self.classes.items():
            has_wide_bounds = self.resolution.get(name, 0) > POOR_RESOLUTION
            if has_wide_bounds or any(result.infinite for result in results):
                names.append(name)
        return names


def own_value(statistic: Statistic) -> float | None:
    """Return the value that one client reports beside its statistic, if it may have one."""
    # The value can be shown without the statistic, and then nothing would say what it leaves out.
    if any(result.infinite for result in class_results(statistic)):
        return None
    return statistic.value(MIN_SITE_SUPPORT)


def combine(parts: Iterable[ClientMetrics]) -> ClientMetrics:
    """Add the statistics of several clients, and average their values, weighted by samples.

    Pass the clients in a fixed order, so that rounding does not depend on the order of arrival.
    """
    parts = list(parts)
    total_samples = sum(part.samples for part in parts)
    with_samples = [part for part in parts if part.samples]

    weights: dict[str, int] = defaultdict(int)
    sums: dict[str, float] = defaultdict(float)
    for part in with_samples:
        for name, value in part.metrics.items():
            weight = part.samples_behind(name)
            weights[name] += weight
            sums[name] += weight * value

    # A metric that has failed at one client fails for all: the others' value would flatter the
    # model. It also fails if its sum has overflowed.
    failed = {name for name in sums if not math.isfinite(sums[name])}
    for part in with_samples:
        failed.update(part.failed)

    means = {name: sums[name] / weights[name] for name in sorted(sums.keys() - failed)}
    return ClientMetrics(
        samples=total_samples,
        metrics=means,
        metric_samples={name: weights[name] for name in means if weights[name] < total_samples},
        statistics=_combine_statistics(parts, failed),
        clients=sum(part.clients for part in parts),
        failed=tuple(sorted(failed)),
        intervals=_combine_intervals(with_samples) or None,
    )


def _combine_statistics(parts: list[ClientMetrics], failed: set[str]) -> dict[str, str]:
    """Add up the clients' statistics, and return the sum of each metric as text.

    A metric is left out if it has failed, if a client has sent only its value, or if the shapes of
    its statistics differ.
    """
    texts_by_name = defaultdict(list)
    excluded = set(failed)
    for part in parts:
        statistics = part.statistics or {}
        for name, text in statistics.items():
            texts_by_name[name].append(text)
        # A sum would leave out a client that has sent only a value.
        excluded |= part.metrics.keys() - statistics.keys()

    combined = {}
    for name in sorted(texts_by_name.keys() - excluded):
        try:
            # One statistic is parsed at a time, because there may be thousands of histograms.
            total = add_statistics(map(Statistic.from_text, texts_by_name[name]))
        except MetricInputError:  # their shapes differ
            continue
        combined[name] = total.to_text()
    return combined


def _combine_intervals(parts: list[ClientMetrics]) -> dict[str, Uncertainty]:
    """Keep the interval of a value that only one client has. A mean of several values has none."""
    intervals: dict[str, Uncertainty] = {}
    seen: set[str] = set()
    for part in parts:
        for name in part.metrics:
            if name in seen:
                intervals[name] = NoInterval.MEAN_OF_SITES
            elif part.intervals and name in part.intervals:
                intervals[name] = part.intervals[name]
        seen.update(part.metrics)
    return intervals


def without_histograms(report: UpdateReport) -> UpdateReport:
    """Return a report that has confidence intervals in place of its histograms of scores.

    A suppressed value gets none.
    """
    harmless = {name: text for name, text in report.statistics.items() if not reveals_scores(text)}
    replaced = [
        name for name in report.statistics if name in report.metrics and name not in harmless
    ]
    intervals = ClientMetrics.of_evaluation(report).find_intervals(replaced)
    return report.model_copy(update={"statistics": harmless, "intervals": intervals})


def find_partial(
    parts: Collection[ClientMetrics], names: Iterable[str], pooled: Collection[str]
) -> dict[str, int]:
    """Return the samples behind each of these metrics that does not cover all samples.

    ``pooled`` names the metrics that come from statistics.
    """
    total_samples = sum(part.samples for part in parts)
    partial = {}
    for name in names:
        if name in pooled:
            # A client's statistic counts even if it has no value by itself.
            samples = sum(part.samples for part in parts if name in (part.statistics or ()))
        else:
            samples = sum(part.samples_behind(name) for part in parts if name in part.metrics)
        if samples < total_samples:
            partial[name] = samples
    return partial


def find_mismatched(parts: Iterable[ClientMetrics]) -> list[str]:
    """Return the metrics whose statistics cannot be added, as their classes or kinds differ."""
    shapes = defaultdict(set)
    for part in parts:
        for name, text in (part.statistics or {}).items():
            shape, _, _ = text.rpartition("/")
            shapes[name].add(shape)
    return sorted(name for name, own in shapes.items() if len(own) > 1)


def find_problem(report: ReportContent) -> str:
    """Return why the metrics of a report cannot be accepted, or an empty string."""
    evaluation_names = {*report.metrics, *report.statistics, *report.failed_metrics}
    training_names = {*report.train_metrics, *report.train_failed_metrics}
    if len(evaluation_names) > MAX_METRICS or len(training_names) > MAX_METRICS:
        return f"more than {MAX_METRICS} metrics"

    values = [*report.metrics.values(), *report.train_metrics.values()]
    if not all(math.isfinite(value) for value in values):
        return "a metric is not finite"

    try:
        return _find_statistics_problem(report.statistics.values())
    except ValueError:
        return "a statistic is malformed"


def _find_statistics_problem(texts: Collection[str]) -> str:
    """Return why statistics cannot be accepted, or "". Raise ValueError if one is malformed."""
    # Parsed entries take twenty times the memory of their text, so count them first.
    sizes = [read_size(text) for text in texts]
    all_entries = sum(size for _, size in sizes)
    detection_entries = sum(size for kind, size in sizes if kind in DETECTION_BINS)
    if detection_entries > MAX_DETECTION_ENTRIES:
        return (
            f"the mean average precisions have more than {MAX_DETECTION_ENTRIES} entries; report "
            "fewer of them"
        )
    if all_entries - detection_entries > MAX_ENTRIES:
        return (
            f"the statistics have more than {MAX_ENTRIES} entries; report fewer histograms of "
            "scores"
        )
    if not all(Statistic.from_text(text).is_valid for text in texts):
        return "a statistic is out of range"
    return ""
