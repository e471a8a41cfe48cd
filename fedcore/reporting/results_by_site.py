"""Results by site, and the comparison of the global model with training alone
(``evaluation.baselines``).
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING

from fedcore._util.text import natural_order
from fedcore.metrics.intervals import transform
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.intervals import ConfidenceInterval, NoInterval
from fedcore.reporting.html_page import Table
from fedcore.reporting.intervals import describe_intervals, with_interval
from fedcore.spec.main_metric import MODES, TEST_PREFIX, leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.intervals import Uncertainty

MIN_SAMPLES = 10
"""Results from fewer validation samples are suppressed: they say little about the model, and much
about the records."""
ALL_SITES = "all sites"
_SUPPRESSED, _MISSING = "suppressed", "n/a"
_MAX_SITES = 100


@dataclass(frozen=True, slots=True)
class _Suppressed:
    """A result that exists, but is not shown."""


_Value = float | _Suppressed | None
_Key = tuple[str, str | None, str | None]
"""The model, the site that trained it alone, and the site that evaluated it."""


class _Shown:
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
    min_samples : int
        Results from fewer validation samples are suppressed.
    """

    def __init__(
        self,
        events: Sequence[SiteEvaluated],
        main_metric: str | None,
        mode: str | None,
        min_samples: int = MIN_SAMPLES,
    ) -> None:
        self._events: dict[_Key, SiteEvaluated] = {
            (one.model, one.trained_on, one.site): one for one in events
        }
        self._min_samples = min_samples
        names = {name for one in self._events.values() for name in one.metrics}
        main = (
            main_metric
            if main_metric is None or main_metric in names
            else main_metric.removeprefix(TEST_PREFIX)
        )
        self.metric = leading_metric(names, main)
        self.metrics = main_first(names, self.metric)
        self._modes: dict[str, str] = {**MODES, **({main: mode} if main and mode else {})}
        self.sites = sorted(
            {site for _, _, site in self._events if site is not None}, key=natural_order
        )
        self.trainers = sorted(
            {site for _, site, _ in self._events if site is not None}, key=natural_order
        )
        """Sites that have trained alone."""
        self.models = [
            model
            for model in ("alone", "federated", "pooled")
            if any(key[0] == model for key in self._events)
        ]

    def value(self, model: str, site: str | None) -> float | None:
        """Return the main metric of a model on a site's data, or None if it is unknown or
        suppressed; see `_compared`.
        """
        found = self._compared(model, site, self.metric or "")
        return None if isinstance(found, _Suppressed) else found

    def interval(self, model: str, site: str | None, metric: str) -> Uncertainty | None:
        """Return the confidence interval of a model's result on a site's data, where ``alone`` is
        the site's own model.
        """
        event = self._events.get((model, site if model == "alone" else None, site))
        return None if event is None else (event.intervals or {}).get(metric)

    def tables(self) -> list[Table]:
        """Return the tables for which there are results."""
        tables = [self.comparison(), self._by_site(), self._matrix()]
        return [self._with_legend(table) for table in tables if table is not None]

    def _get(self, model: str, trained_on: str | None, site: str | None, metric: str) -> _Value:
        event = self._events.get((model, trained_on, site))
        if event is None:
            return None
        return (
            event.metrics[metric]
            if event.samples >= self._min_samples and metric in event.metrics
            else _Suppressed()
        )

    def _compared(self, model: str, site: str | None, metric: str) -> _Value:
        """Return a model's result on a site's data, where ``alone`` is the site's own model.

        Without a site, return their mean.
        """
        if site is not None:
            return self._get(model, site if model == "alone" else None, site, metric)
        values, weights = [], []
        for one in filter(None, self._eval_sites):
            found = {name: self._compared(name, one, metric) for name in self.models}
            shown = {name: value for name, value in found.items() if isinstance(value, int | float)}
            if shown == found:  # all models are averaged over the same sites
                values.append(shown[model])
                weights.append(self._events[model, one if model == "alone" else None, one].samples)
        return fmean(values, weights) if sum(weights) else None

    @property
    def _eval_sites(self) -> list[str | None]:
        """The sites on whose data a baseline was evaluated, and then None if one was evaluated on
        all of them together.
        """
        eval_sites = {site for model, _, site in self._events if model != "federated"}
        return [
            *[site for site in self.sites if site in eval_sites][:_MAX_SITES],
            *([None] if None in eval_sites else []),
        ]

    def _samples(self, site: str | None) -> str:
        samples = max(event.samples for event in self._events.values() if event.site == site)
        return f"{samples:,}" if samples >= self._min_samples else _SUPPRESSED

    def _gain(self, site: str | None, metric: str, shown: _Shown) -> str:
        alone, federated = (self._compared(model, site, metric) for model in ("alone", "federated"))
        if not isinstance(alone, int | float) or not isinstance(federated, int | float):
            return _MISSING if None in {alone, federated} else _SUPPRESSED
        if metric not in self._modes:
            return _MISSING
        gain = federated - alone if self._modes[metric] == "max" else alone - federated
        interval = (
            NoInterval.MEAN_OF_SITES
            if site is None
            else (self._events["alone", site, site].differences or {}).get(metric)
        )
        if isinstance(interval, ConfidenceInterval) and self._modes[metric] == "min":
            interval = transform(interval, lambda difference: 0 - difference)
        return ("+" if gain > 0 else "") + shown.text(f"gain in {metric}", gain, interval)

    def comparison(self) -> Table | None:
        """Return the table of the global model against the baselines, or None if there are none."""
        if self.metric is None or not {"alone", "pooled"} & set(self.models):
            return None
        models, eval_sites = self.models, self._eval_sites
        by_metric = len(eval_sites) == 1
        has_gain = {"alone", "federated"} <= set(models) and any(
            name in self._modes for name in self.metrics[: None if by_metric else 1]
        )

        shown = _Shown()

        def cells(site: str | None, metric: str) -> list[str]:
            intervals = {
                model: NoInterval.MEAN_OF_SITES
                if site is None
                else self.interval(model, site, metric)
                for model in models
            }
            values = [
                shown.text(metric, self._compared(model, site, metric), intervals[model])
                for model in models
            ]
            return [*values, self._gain(site, metric, shown)] if has_gain else values

        head = [*models, *(["gain"] if has_gain else [])]
        meanings = {
            "alone": (
                "Alone: the model that the site trained on its own data, for the same number of "
                "epochs."
            ),
            "federated": "Federated: the final global model.",
            "pooled": "Pooled: a model trained on the data of all sites in one place.",
            "gain": (
                "Gain: how much better federated is than alone; if its interval includes 0, it "
                "may be due to chance."
            ),
        }
        note = " ".join(meanings[name] for name in head)
        if by_metric:
            note = (
                f"On the validation data of {eval_sites[0] or ALL_SITES} (samples: "
                f"{self._samples(eval_sites[0])}). {note}"
            )
            rows = [(name, *cells(eval_sites[0], name)) for name in self.metrics]
            return Table(
                "Training alone vs. federated training",
                ("metric", *head),
                rows,
                shown.explain(note),
            )
        direction = {"max": " (higher is better)", "min": " (lower is better)"}.get(
            self._modes.get(self.metric, ""), ""
        )
        note = f"{self.metric}{direction} on each site's validation data. {note}"
        if None in eval_sites:
            note += " Mean of sites: weighted by samples, over the sites that have all values."
        rows = [(site or "mean of sites", *cells(site, self.metric)) for site in eval_sites]
        return Table(
            "Training alone vs. federated training", ("site", *head), rows, shown.explain(note)
        )

    def _by_site(self) -> Table | None:
        ordered = dict.fromkeys([*self._eval_sites, *self.sites[:_MAX_SITES], None])
        eval_sites = [site for site in ordered if ("federated", None, site) in self._events]
        if not eval_sites or (
            len(eval_sites) == 1 and eval_sites == self._eval_sites and self.metrics
        ):  # the comparison has the same numbers
            return None
        shown = _Shown()

        def cell(site: str | None, metric: str) -> str:
            return shown.text(
                metric,
                self._get("federated", None, site, metric),
                self.interval("federated", site, metric),
            )

        rows = [
            (self._label(site), self._samples(site), *(cell(site, name) for name in self.metrics))
            for site in eval_sites
        ]
        note = "The final global model on each site's validation data."
        if any(event.noisy for event in self._events.values()):
            note += (
                " With noise: because of differential privacy, the value of a single site can be "
                "far from the true one."
            )
        return Table(
            "Results by site", ("site", "samples", *self.metrics), rows, shown.explain(note)
        )

    def _label(self, site: str | None) -> str:
        event = self._events["federated", None, site]
        return (site or ALL_SITES) + (
            " (test set)" if event.evaluator else " (with noise)" if event.noisy else ""
        )

    def _matrix(self) -> Table | None:
        if self.metric is None or not any(
            trainer not in {None, site} for _, trainer, site in self._events
        ):
            return None
        models = [(f"{site} alone", "alone", site) for site in self.trainers[:_MAX_SITES]]
        others = [(model, model, None) for model in self.models if model != "alone"]
        rows = [
            (
                label,
                *(_text(self._get(model, trainer, site, self.metric)) for site in self._eval_sites),
            )
            for label, model, trainer in (*models, *others)
        ]
        note = f"{self.metric} of each model (rows) on each site's validation data (columns)."
        return Table(
            "Every model on every site",
            ("model", *(site or ALL_SITES for site in self._eval_sites)),
            rows,
            note,
        )

    def _with_legend(self, table: Table) -> Table:
        notes = [table.note]
        if len(self.sites) > _MAX_SITES:
            notes.append(f"The first {_MAX_SITES} of {len(self.sites)} sites are shown.")
        if any(_SUPPRESSED in row[1:] for row in table.rows):
            notes.append(
                f"Suppressed: fewer than {self._min_samples} validation samples, or the metric is "
                "undefined or withheld."
            )
        return Table(table.title, table.head, table.rows, " ".join(notes))


def with_global_result(
    events: Sequence[SiteEvaluated], final: VersionEvaluated | None
) -> list[SiteEvaluated]:
    """Add the final evaluation as the global model's result on all sites, if the baselines have
    such a result for as many samples.
    """
    if final is None or not any(
        one.site is None and (one.version, one.samples) == (final.version, final.samples)
        for one in events
    ):
        return list(events)
    metrics = {
        name: value
        for name, value in final.metrics.items()
        if not (final.test_samples and name.startswith(TEST_PREFIX))
    }
    fields = final.model_dump(include={"version", "samples", "intervals"})
    return [SiteEvaluated(model="federated", site=None, metrics=metrics, **fields), *events]


def comparison_tables(
    events: Sequence[SiteEvaluated],
    main_metric: str | None,
    mode: str | None,
    *,
    min_samples: int = MIN_SAMPLES,
) -> list[Table]:
    """Return the tables of alone against federated, of the results by site, and of every model on
    every site, where there are results.

    The parameters are those of `SiteResults`. For a single site, the comparison has a row for each
    metric.
    """
    return SiteResults(events, main_metric, mode, min_samples).tables()


def _text(value: _Value, interval: Uncertainty | None = None) -> str:
    return (
        _MISSING
        if value is None
        else _SUPPRESSED
        if isinstance(value, _Suppressed)
        else with_interval(value, interval)
    )
