"""Which plots of the model a report has, with their data and captions.

`fedcore.reporting.plots.model` draws them. This module does not need matplotlib.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore._util.text import first_names, metric_value
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.reporting.interval_formatting import limits, state_assumption
from fedcore.reporting.results_by_site import COMPARISON_TITLE, site_results
from fedcore.reporting.shared_phrases import is_test_metric
from fedcore.spec.main_metric import TEST_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from fedcore.protocol.events import VersionEvaluated
    from fedcore.reporting.run_history import RunHistory

_MAX_CURVES = 16
_MAX_DETAILS = 8
_MAX_PLOTTED_SITES = 25
_MAX_FILE_NAME = 64
_DETAILS = {
    "roc": (
        "ROC curve",
        "True positive rate vs. false positive rate, for all thresholds. The diagonal is chance.",
    ),
    "precision_recall": ("Precision-recall", "Precision vs. recall, for all thresholds."),
    "calibration": (
        "Calibration curve",
        "Observed vs. predicted probability. A well-calibrated model follows the diagonal.",
    ),
    "confusion_matrix": ("Confusion matrix", "Number of samples by true and predicted class."),
}
"""Title and meaning of each kind of detail."""


@dataclass(frozen=True, slots=True)
class LearningCurve:
    """A metric by round.

    ``lines`` has the keys ``validation``, ``test set`` and ``training``, where there are values.
    """

    title: str
    caption: str
    lines: Mapping[str, Mapping[int, float]]
    best_round: int | None
    bands: Mapping[str, Mapping[int, tuple[float, float]]]
    """The confidence intervals of the lines."""


@dataclass(frozen=True, slots=True)
class ScoreDetail:
    """An entry of ``VersionEvaluated.details``."""

    title: str
    caption: str
    values: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class SiteGains:
    """The main metric of each model on each site's data, by site and model."""

    title: str
    caption: str
    metric: str
    values: Mapping[str, Mapping[str, float]]
    intervals: Mapping[tuple[str, str], ConfidenceInterval]


ModelPlot: TypeAlias = LearningCurve | ScoreDetail | SiteGains


def model_plots(history: RunHistory, taken: Collection[str] = ()) -> dict[str, ModelPlot]:
    """Return the plots of the model by file name.

    Whatever the metrics are called, the names are safe, distinct, and not in ``taken``.
    """
    candidates: list[tuple[str, ModelPlot]] = [
        *_learning_curves(history),
        *_score_details(history),
        *_site_gains(history),
    ]
    plots: dict[str, ModelPlot] = {}
    for label, plot in candidates:
        # Derive a file name from the label, and append underscores until it is unique.
        name = re.sub(r"[^a-z0-9]+", "_", label.lower())
        name = name[:_MAX_FILE_NAME].strip("_") or "metric"
        while name in plots or name in taken:
            name += "_"
        plots[name] = plot
    return plots


def _learning_curves(history: RunHistory) -> Iterator[tuple[str, LearningCurve]]:
    """Yield a plot for each metric, with its lines from validation, the test set and training."""
    if not history.rounds:
        return
    # These three dictionaries are keyed by the plot's title: the metric's name without a prefix.
    # `lines` and `bands` are then keyed by label and version. `sources` has the caption's phrases.
    lines: dict[str, dict[str, Mapping[int, float]]] = {}
    bands: dict[str, dict[str, dict[int, tuple[float, float]]]] = {}
    sources: dict[str, list[str]] = {}
    band_by_metric = history.confidence_bands()
    for name in history.metric_names:
        if is_test_metric(name, history.evaluators):
            title = name.removeprefix(TEST_PREFIX)
            label = "test set"
            source = "on the test set"
        else:
            title = name
            label = "validation"
            source = f"on the validation data ({history.describe_source(name)})"
        if title not in sources:  # the caption names the model only once
            source = f"of the global model {source}"
        sources.setdefault(title, []).append(source)
        lines.setdefault(title, {})[label] = history.curve(name)
        band = band_by_metric.get(name)
        if band:
            bands.setdefault(title, {})[label] = band
    # A training metric is a further line in the plot with the same title, or gets its own plot.
    for name in main_first(history.trained, main=None):
        lines.setdefault(name, {})["training"] = history.trained[name]
        sources.setdefault(name, []).append("as reported by the workers during training")

    for title in list(lines)[:_MAX_CURVES]:
        caption = f"{title} {', and '.join(sources[title])}."
        if title in bands:
            caption += " Shaded: 95% confidence interval, assuming independent rows or patients."
        curve = LearningCurve(
            title, caption, lines[title], history.best_round, bands.get(title, {})
        )
        yield title, curve


def _score_details(history: RunHistory) -> Iterator[tuple[str, ScoreDetail]]:
    """Yield the curves and confusion matrices of the last evaluation that has any."""
    event = history.detailed  # the last evaluation with details
    if event is None or event.details is None:
        return
    drawable = [name for name, values in event.details.items() if values.get("kind") in _DETAILS]
    for name in main_first(drawable, history.main_metric)[:_MAX_DETAILS]:
        kind = event.details[name]["kind"]
        title, meaning = _DETAILS[kind]
        file_name = kind if kind == "confusion_matrix" else f"{kind}_curve"
        dataset = "the pooled validation data"
        if is_test_metric(name, history.evaluators):
            file_name = TEST_PREFIX + file_name
            title += ", test set"
            dataset = "the test set"
        model = "model"
        if history.rounds:
            title += f", round {event.version}"
            model = f"global model after round {event.version}"
        caption = f"{meaning} The {model}, on {dataset}{_value_in_parentheses(event, name)}."
        yield file_name, ScoreDetail(title, caption, event.details[name])


def _value_in_parentheses(event: VersionEvaluated, metric: str) -> str:
    if metric not in event.metrics:
        return ""
    text = f"{metric} {metric_value(event.metrics[metric])}"
    interval = (event.intervals or {}).get(metric)
    if limits(interval):
        text += f", 95% CI {limits(interval)}{state_assumption([interval])}"
    return f" ({text})"


def _site_gains(history: RunHistory) -> Iterator[tuple[str, SiteGains]]:
    """Yield the plot that compares the models at each site.

    There is no plot if no site has values of at least two models, or if too many sites do.
    """
    results = site_results(history)
    if results.metric is None:
        return
    values: dict[str, dict[str, float]] = {}
    for site in results.sites:
        by_model = {model: results.value(model, site) for model in results.models}
        numbers = {model: value for model, value in by_model.items() if value is not None}
        if len(numbers) > 1:  # a single value is no comparison
            values[site] = numbers
    if not 0 < len(values) <= _MAX_PLOTTED_SITES:
        return

    intervals = {}
    for site, numbers in values.items():
        for model in numbers:
            interval = results.interval(model, site, results.metric)
            if isinstance(interval, ConfidenceInterval):
                intervals[site, model] = interval

    caption = f"{results.metric} of each model on each site's validation data."
    if intervals:
        caption += (
            f" Lines: 95% confidence intervals{state_assumption(intervals.values())}. They can "
            "overlap even if a gain is real."
        )
    hidden = [site for site in results.sites if site not in values]
    if hidden:
        caption += f" Not shown: {first_names(hidden, 5)}."
    yield "sites", SiteGains(COMPARISON_TITLE, caption, results.metric, values, intervals)
