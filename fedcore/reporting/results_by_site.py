"""Results by site, and the global model compared with training alone (``evaluation.baselines``)."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING

from fedcore._util.text import natural_order
from fedcore.metrics.interval_formulas import transform
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.interval_types import ConfidenceInterval, NoInterval
from fedcore.reporting.html_page import Table
from fedcore.reporting.interval_formatting import describe_intervals, with_interval
from fedcore.spec.main_metric import MODES, TEST_PREFIX, leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.interval_types import Uncertainty
    from fedcore.reporting.run_history import RunHistory

MIN_SAMPLES = 10
"""Results from fewer validation samples are suppressed: they say little about the model, and much
about the records."""
ALL_SITES = "all sites"
COMPARISON_TITLE = "Training alone vs. federated training"
_SUPPRESSED = "suppressed"
_MISSING = "n/a"
_MAX_SITES = 100
_COLUMN_MEANINGS = {
    "alone": (
        "Alone: the model that the site trained on its own data, for as many epochs or steps."
    ),
    "federated": "Federated: the final global model.",
    "pooled": "Pooled: a model trained on the data of all sites in one place.",
    "gain": (
        "Gain: how much better federated is than alone; if its interval includes 0, it may be due "
        "to chance."
    ),
}
_DIRECTIONS = {"max": " (higher is better)", "min": " (lower is better)"}


@dataclass(frozen=True, slots=True)
class _Suppressed:
    """A result that exists, but is not shown."""


_Value = float | _Suppressed | None
_Key = tuple[str, str | None, str | None]
"""The model, the site that trained it alone, and the site that evaluated it."""


def _key_at_site(model: str, site: str | None) -> _Key:
    """Return the key of a result on a site's data, where ``alone`` is that site's own model."""
    trained_on = site if model == "alone" else None
    return model, trained_on, site


class _CellFormatter:
    """Formats the values of a table, and collects their intervals for its note."""

    def __init__(self) -> None:
        self._intervals: list[tuple[str, Uncertainty | None]] = []

    def text(self, name: str, value: _Value, interval: Uncertainty | None) -> str:
        if isinstance(value, int | float):
            self._intervals.append((name, interval))
        return _text(value, interval)

    def explain(self, note: str) -> str:
        return f"{note} {describe_intervals(self._intervals)}".strip()


class SiteResults:
    """The results of each model on each site's data.

    Parameters
    ----------
    events : sequence of SiteEvaluated
        Oldest first. If one is repeated, the last counts.
    main_metric, mode : str or None
        The job's main metric and its direction. Sites have no ``test_`` metrics, so ``test_NAME``
        compares them by ``NAME``.
    """

    def __init__(
        self,
        events: Sequence[SiteEvaluated],
        main_metric: str | None,
        mode: str | None,
    ) -> None:
        """Index the results, and determine the metrics, sites and models that the tables show."""
        self._events: dict[_Key, SiteEvaluated] = {
            (event.model, event.trained_on, event.site): event for event in events
        }

        # Choose the metric by which models are compared, and note which direction is better.
        names: set[str] = set()
        for event in self._events.values():
            names.update(event.metrics)
        if main_metric is not None and main_metric not in names:
            main_metric = main_metric.removeprefix(TEST_PREFIX)  # sites have no test metrics
        self.metric = leading_metric(names, main_metric)
        self.metrics = main_first(names, self.metric)
        self._modes: dict[str, str] = dict(MODES)
        if main_metric and mode:
            self._modes[main_metric] = mode

        sites = {event.site for event in events if event.site is not None}
        self.sites = sorted(sites, key=natural_order)
        trainers = {event.trained_on for event in events if event.trained_on is not None}
        self.trainers = sorted(trainers, key=natural_order)
        """Sites that have trained alone."""
        models: set[str] = {event.model for event in events}
        self.models: list[str] = [
            model for model in ("alone", "federated", "pooled") if model in models
        ]

        # Every model other than the federated one is a baseline.
        baseline_sites = {event.site for event in events if event.model != "federated"}
        compared_sites = [site for site in self.sites if site in baseline_sites]
        self._compared_sites: list[str | None] = list(compared_sites[:_MAX_SITES])
        """The sites on whose data a baseline was evaluated. None stands for all sites together."""
        if None in baseline_sites:
            self._compared_sites.append(None)

    @property
    def compares_one_site(self) -> bool:
        """Whether the comparison has a row for each metric, instead of one for each site."""
        return len(self._compared_sites) == 1

    def value(self, model: str, site: str | None) -> float | None:
        """Return a model's main metric on a site's data; None if it is unknown or suppressed."""
        value = self._compared_value(model, site, self.metric or "")
        return None if isinstance(value, _Suppressed) else value

    def interval(self, model: str, site: str | None, metric: str) -> Uncertainty | None:
        """Return the confidence interval of a model's result on a site's data."""
        event = self._events.get(_key_at_site(model, site))
        if event is None or event.intervals is None:
            return None
        return event.intervals.get(metric)

    def tables(self) -> list[Table]:
        """Return the tables for which there are results."""
        tables = [self.comparison(), self._by_site(), self._matrix()]
        return [self._with_legend(table) for table in tables if table is not None]

    def _value_or_suppressed(self, key: _Key, metric: str) -> _Value:
        event = self._events.get(key)
        if event is None:
            return None
        if event.samples < MIN_SAMPLES or metric not in event.metrics:
            return _Suppressed()
        return event.metrics[metric]

    def _compared_value(self, model: str, site: str | None, metric: str) -> _Value:
        """Return a model's result on a site's data, or without a site, the mean over the sites."""
        if site is None:
            return self._mean_of_sites(model, metric)
        return self._value_or_suppressed(_key_at_site(model, site), metric)

    def _mean_of_sites(self, model: str, metric: str) -> float | None:
        """Return the mean of a model's results, weighted by samples."""
        values = []
        weights = []
        for site in self._compared_sites:
            if not site:
                continue
            # All models are averaged over the same sites: those at which each has a number.
            results = [
                self._value_or_suppressed(_key_at_site(other, site), metric)
                for other in self.models
            ]
            if all(isinstance(result, int | float) for result in results):
                event = self._events[_key_at_site(model, site)]
                values.append(event.metrics[metric])
                weights.append(event.samples)
        return fmean(values, weights) if sum(weights) else None

    def _samples(self, site: str | None) -> str:
        samples = max(event.samples for event in self._events.values() if event.site == site)
        return f"{samples:,}" if samples >= MIN_SAMPLES else _SUPPRESSED

    def _gain(self, site: str | None, metric: str, formatter: _CellFormatter) -> str:
        """Return the cell that says how much better the global model is than training alone."""
        alone = self._compared_value("alone", site, metric)
        federated = self._compared_value("federated", site, metric)
        if alone is None or federated is None:
            return _MISSING
        if isinstance(alone, _Suppressed) or isinstance(federated, _Suppressed):
            return _SUPPRESSED
        if metric not in self._modes:  # it is unknown which direction is better
            return _MISSING

        # A site sends the confidence interval of the difference, federated minus alone, with its
        # result of training alone. The row for all sites together (`site` is None) has no interval,
        # only the reason why: its values are means of the sites.
        interval: Uncertainty | None = NoInterval.MEAN_OF_SITES
        if site is not None:
            differences = self._events[_key_at_site("alone", site)].differences or {}
            interval = differences.get(metric)
        if self._modes[metric] == "max":
            gain = federated - alone
        else:
            gain = alone - federated
            if isinstance(interval, ConfidenceInterval):
                # Lower is better, so the interval changes its sign too. Subtracting from 0 avoids
                # the -0 that negating a limit of 0 would give.
                interval = transform(interval, lambda difference: 0 - difference)
        sign = "+" if gain > 0 else ""
        return sign + formatter.text(f"gain in {metric}", gain, interval)

    def comparison(self) -> Table | None:
        """Return the table of the global model against the baselines, or None if there are none."""
        has_baseline = "alone" in self.models or "pooled" in self.models
        if self.metric is None or not has_baseline:
            return None
        if self.compares_one_site:
            return self._comparison_by_metric(self._compared_sites[0])
        return self._comparison_by_site(self.metric)

    def _comparison_by_metric(self, site: str | None) -> Table:
        columns = self._comparison_columns(self.metrics)
        formatter = _CellFormatter()
        rows = []
        for metric in self.metrics:
            cells = [self._comparison_cell(column, site, metric, formatter) for column in columns]
            rows.append((metric, *cells))
        notes = [f"On the validation data of {site or ALL_SITES} (samples: {self._samples(site)})."]
        notes += [_COLUMN_MEANINGS[column] for column in columns]
        note = formatter.explain(" ".join(notes))
        return Table(COMPARISON_TITLE, ("metric", *columns), rows, note)

    def _comparison_by_site(self, metric: str) -> Table:
        columns = self._comparison_columns([metric])
        formatter = _CellFormatter()
        rows = []
        for site in self._compared_sites:
            cells = [self._comparison_cell(column, site, metric, formatter) for column in columns]
            rows.append((site or "mean of sites", *cells))
        direction = _DIRECTIONS.get(self._modes.get(metric, ""), "")
        notes = [f"{metric}{direction} on each site's validation data."]
        notes += [_COLUMN_MEANINGS[column] for column in columns]
        if None in self._compared_sites:
            notes.append("Mean of sites: weighted by samples, over the sites that have all values.")
        note = formatter.explain(" ".join(notes))
        return Table(COMPARISON_TITLE, ("site", *columns), rows, note)

    def _comparison_columns(self, metrics: Sequence[str]) -> list[str]:
        """Return the models, and ``gain`` if that can be computed for one of the metrics."""
        has_both_models = "alone" in self.models and "federated" in self.models
        if has_both_models and any(metric in self._modes for metric in metrics):
            return [*self.models, "gain"]
        return self.models

    def _comparison_cell(
        self, column: str, site: str | None, metric: str, formatter: _CellFormatter
    ) -> str:
        if column == "gain":
            return self._gain(site, metric, formatter)
        interval = NoInterval.MEAN_OF_SITES if site is None else self.interval(column, site, metric)
        return formatter.text(metric, self._compared_value(column, site, metric), interval)

    def _by_site(self) -> Table | None:
        """Return the table of all metrics of the global model at each site.

        Return None if there are no such results, or if the comparison already shows them all.
        """
        # List the compared sites, then the other sites, then None, which stands for all sites
        # together. `dict.fromkeys` removes duplicates and keeps the first occurrence.
        candidates = dict.fromkeys([*self._compared_sites, *self.sites[:_MAX_SITES], None])
        sites = [site for site in candidates if _key_at_site("federated", site) in self._events]
        if not sites:
            return None
        # The comparison of a single site already lists all its metrics. Without any metrics, there
        # is no comparison.
        if self.compares_one_site and sites == self._compared_sites and self.metrics:
            return None

        formatter = _CellFormatter()  # it collects the cells' intervals for the note
        rows = []
        for site in sites:
            cells = []
            for metric in self.metrics:
                value = self._value_or_suppressed(_key_at_site("federated", site), metric)
                interval = self.interval("federated", site, metric)
                cells.append(formatter.text(metric, value, interval))
            rows.append((self._label(site), self._samples(site), *cells))
        note = "The final global model on each site's validation data."
        if any(event.noisy for event in self._events.values()):
            note += (
                " With noise: because of differential privacy, the value of a single site can be "
                "far from the true one."
            )
        head = ("site", "samples", *self.metrics)
        return Table("Results by site", head, rows, formatter.explain(note))

    def _label(self, site: str | None) -> str:
        event = self._events[_key_at_site("federated", site)]
        name = site or ALL_SITES
        if event.evaluator:
            return f"{name} (test set)"
        if event.noisy:
            return f"{name} (with noise)"
        return name

    def _matrix(self) -> Table | None:
        """Return the table of every model's result on every site's data.

        Return None unless a model that one site trained alone was evaluated on other data than that
        site's own.
        """
        has_crossed_sites = any(
            event.trained_on not in {None, event.site} for event in self._events.values()
        )
        if self.metric is None or not has_crossed_sites:
            return None
        # Each row is a model, with the site that has trained it alone, or else None.
        models: list[tuple[str, str | None]] = []
        models += [("alone", trainer) for trainer in self.trainers[:_MAX_SITES]]
        models += [(model, None) for model in self.models if model != "alone"]
        rows = []
        for model, trainer in models:
            label = model if trainer is None else f"{trainer} alone"
            keys = [(model, trainer, site) for site in self._compared_sites]
            cells = [_text(self._value_or_suppressed(key, self.metric)) for key in keys]
            rows.append((label, *cells))
        site_names = [site or ALL_SITES for site in self._compared_sites]
        note = f"{self.metric} of each model (rows) on each site's validation data (columns)."
        return Table("Every model on every site", ("model", *site_names), rows, note)

    def _with_legend(self, table: Table) -> Table:
        notes = [table.note]
        if len(self.sites) > _MAX_SITES:
            notes.append(f"The first {_MAX_SITES} of {len(self.sites)} sites are shown.")
        if any(_SUPPRESSED in row[1:] for row in table.rows):
            notes.append(
                f"Suppressed: fewer than {MIN_SAMPLES} validation samples, or the metric is "
                "undefined or withheld."
            )
        return Table(table.title, table.head, table.rows, " ".join(notes))


def site_results(history: RunHistory) -> SiteResults:
    """Return the results of each model on each site's data."""
    latest = history.latest
    # The direction is only known for the job's own main metric, not for a substitute.
    mode = None
    if latest is not None and latest.main_metric == history.main_metric:
        mode = latest.mode
    return SiteResults(with_global_result(history.sites, latest), history.main_metric, mode)


def with_global_result(
    events: Sequence[SiteEvaluated], final: VersionEvaluated | None
) -> list[SiteEvaluated]:
    """Return the events, plus the final evaluation as the global model's result on all sites.

    The result on all sites together is an event whose ``site`` is None. It is added only if a
    baseline has such a result for the same version and number of samples, so that the two can be
    compared.
    """
    if final is None:
        return list(events)
    is_comparable = any(
        event.site is None and event.version == final.version and event.samples == final.samples
        for event in events
    )
    if not is_comparable:
        return list(events)
    # Leave out the metrics of the test set, which is not part of the sites' validation data.
    metrics = {
        name: value
        for name, value in final.metrics.items()
        if not (final.test_samples and name.startswith(TEST_PREFIX))
    }
    result = SiteEvaluated(
        version=final.version,
        model="federated",
        site=None,
        samples=final.samples,
        metrics=metrics,
        intervals=final.intervals,
    )
    return [result, *events]


def comparison_tables(
    events: Sequence[SiteEvaluated],
    main_metric: str | None,
    mode: str | None,
) -> list[Table]:
    """Return the tables of alone against federated, of the results by site, and of every model on
    every site, where there are results.

    The parameters are those of `SiteResults`. For a single site, the comparison has a row for each
    metric.
    """
    return SiteResults(events, main_metric, mode).tables()


def _text(value: _Value, interval: Uncertainty | None = None) -> str:
    if value is None:
        return _MISSING
    if isinstance(value, _Suppressed):
        return _SUPPRESSED
    return with_interval(value, interval)
