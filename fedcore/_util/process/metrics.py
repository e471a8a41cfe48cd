"""Define Prometheus metrics as data, which processes, documentation, dashboards and tests share."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from itertools import product
from typing import TYPE_CHECKING

from prometheus_client import Counter, Gauge, Histogram, disable_created_metrics
from prometheus_client.core import Metric as Family
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from prometheus_client import CollectorRegistry

_DECADE = (1, 1.3, 1.8, 2.4, 3.2, 4.2, 5.6, 7.5)
"""Each bound is at most 1.4 times the last, so a bucket's middle is off by less than a fifth."""
ROUNDS = (
    *(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75),
    *(round(bound * 10**power, 1) for power in range(6) for bound in _DECADE),
)
"""Buckets for rounds and round trips, in seconds: from 5 ms to over a week. They are the same for
all jobs, so that histograms can be added."""
OPERATIONS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
"""Buckets for short operations, in seconds."""
EPOCHS = (0.05, 0.1, 0.25, 0.5, 1, 2, 4, 8, 16, 32, 64)
"""Buckets for epochs."""


class Kind(StrEnum):
    """Type of a metric."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Label:
    """A label and its possible values.

    The values are empty if they are not known in advance, as with worker names.
    """

    name: str
    values: tuple[str, ...] = ()
    initial: tuple[str, ...] | None = None
    """Values whose series are initialized at startup (default: all), because ``rate()`` misses the
    first event of a series that does not start at 0.
    """

    @property
    def from_start(self) -> tuple[str, ...]:
        """Values whose series exist from the start."""
        return self.values if self.initial is None else self.initial


@dataclass(frozen=True, slots=True, eq=False)
class MetricDefinition:
    """Name, type, help text, labels and buckets of a metric."""

    name: str
    """Full name. Counter names end in ``_total``."""
    kind: Kind
    help: str
    labels: tuple[Label, ...] = ()
    buckets: tuple[float, ...] = ()
    """Upper bounds of a histogram's buckets, excluding +Inf."""

    @property
    def label_names(self) -> tuple[str, ...]:
        """Names of the labels, in order."""
        return tuple(label.name for label in self.labels)


def counter(name: str, help_text: str, *labels: Label) -> MetricDefinition:
    """Define a counter."""
    return MetricDefinition(name, Kind.COUNTER, help_text, labels)


def gauge(name: str, help_text: str, *labels: Label) -> MetricDefinition:
    """Define a gauge."""
    return MetricDefinition(name, Kind.GAUGE, help_text, labels)


def histogram(
    name: str, help_text: str, buckets: Sequence[float], *labels: Label
) -> MetricDefinition:
    """Define a histogram."""
    return MetricDefinition(
        name, Kind.HISTOGRAM, help_text, labels, tuple(float(bound) for bound in buckets)
    )


BUILD_INFO = gauge(
    "fedcore_build_info",
    "Always 1; labels have the versions of FedCore and Python",
    Label("version"),
    Label("python"),
    Label("component", ("coordinator", "worker", "operator")),
)
"""Exported by each process, with its ``component``."""


class Collectors:
    """The collectors of metrics."""

    def __init__(self, collectors: dict[MetricDefinition, Counter | Gauge | Histogram]) -> None:
        self._collectors = collectors

    def counter(self, metric: MetricDefinition) -> Counter:
        """Return the counter of a metric."""
        collector = self._collectors[metric]
        assert isinstance(collector, Counter)
        return collector

    def gauge(self, metric: MetricDefinition) -> Gauge:
        """Return the gauge of a metric."""
        collector = self._collectors[metric]
        assert isinstance(collector, Gauge)
        return collector

    def histogram(self, metric: MetricDefinition) -> Histogram:
        """Return the histogram of a metric."""
        collector = self._collectors[metric]
        assert isinstance(collector, Histogram)
        return collector


def build(catalogue: Iterable[MetricDefinition], registry: CollectorRegistry) -> Collectors:
    """Create collectors, with all series that are known in advance.

    Parameters
    ----------
    catalogue : iterable of MetricDefinition
        Names must be unique.
    registry : CollectorRegistry
        Where to register them.
    """
    disable_created_metrics()  # type: ignore[no-untyped-call]
    return Collectors({metric: _collector(metric, registry) for metric in catalogue})


def _collector(
    metric: MetricDefinition, registry: CollectorRegistry
) -> Counter | Gauge | Histogram:
    """Create and register the Prometheus collector for a metric's definition."""
    collector: Counter | Gauge | Histogram
    match metric.kind:
        case Kind.COUNTER:
            collector = Counter(metric.name, metric.help, metric.label_names, registry=registry)
        case Kind.GAUGE:
            collector = Gauge(metric.name, metric.help, metric.label_names, registry=registry)
        case Kind.HISTOGRAM:
            collector = Histogram(
                metric.name,
                metric.help,
                metric.label_names,
                registry=registry,
                buckets=metric.buckets,
            )
    # Create a series with the value 0 for each combination of the label values that are known from
    # the start. Calling `labels` creates the series.
    if metric.labels:
        for values in product(*(label.from_start for label in metric.labels)):
            collector.labels(*values)
    return collector


def families(
    catalogue: Iterable[MetricDefinition],
    series: Iterable[tuple[MetricDefinition, tuple[str, ...], float]],
    labels: Mapping[str, str] | None = None,
) -> Iterator[Family]:
    """Yield gauges and counters whose values are read when they are collected.

    Parameters
    ----------
    catalogue : iterable of MetricDefinition
        All metrics, in the order of the output. A metric without series has only its help text
        there.
    series : iterable of (MetricDefinition, values of its labels, value)
        Current values.
    labels : mapping, optional
        Labels to add to all series.
    """
    family_of = {
        metric: Family(metric.name.removesuffix("_total"), metric.help, metric.kind)
        for metric in catalogue
    }
    label_names = {metric: metric.label_names for metric in family_of}
    for metric, label_values, value in series:
        sample_labels = dict(labels or {})
        sample_labels.update(zip(label_names[metric], label_values, strict=True))
        family_of[metric].samples.append(Sample(metric.name, sample_labels, value))
    yield from family_of.values()


class Labelled(Collector):
    """Adds labels to all series of another collector, such as the name of the job."""

    def __init__(self, inner: Collector, labels: dict[str, str]) -> None:
        self._inner = inner
        self._labels = labels

    def collect(self) -> Iterator[Family]:
        """Yield the metrics with the labels added."""
        for family in self._inner.collect():
            family.samples = [
                sample._replace(labels={**self._labels, **sample.labels})
                for sample in family.samples
            ]
            yield family
