"""What a run's report says about the model: headline metrics, learning curves, curves of the
scores, and results by site.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore._util.text import count, first_names, metric_value
from fedcore.protocol.intervals import ConfidenceInterval
from fedcore.protocol.run_files import BEST_MODEL, MODEL
from fedcore.reporting.html_page import Headline, Section, Table, picture
from fedcore.reporting.intervals import describe_intervals, limits, with_interval
from fedcore.reporting.results_by_site import SiteResults, with_global_result
from fedcore.reporting.validation import validation_table
from fedcore.runs.summary import describe_best_coverage, metric_source
from fedcore.spec.main_metric import TEST_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from fedcore.reporting.history import RunHistory

_MAX_CURVES = 16
_MAX_DETAILS = 8
_MAX_HEADLINES = 4
_MAX_PLOTTED_SITES = 25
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
_LOADING = f"""\
from safetensors.torch import load_file     # or safetensors.numpy, for arrays
weights = load_file("{MODEL}")    # it is beside this report
model.load_state_dict(weights)
model.eval()"""


@dataclass(frozen=True, slots=True)
class LearningCurve:
    """A metric by round.

    ``lines`` has the keys ``validation``, ``test set`` and ``training``, where there are values.
    """

    title: str
    caption: str
    lines: Mapping[str, Mapping[int, float]]
    best_round: int | None
    bands: Mapping[str, Mapping[int, ConfidenceInterval]]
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
    """Return the plots of the model by file name, which is safe and not in ``taken``, whatever the
    metrics are called.
    """
    plots: dict[str, ModelPlot] = {}
    found: list[tuple[str, ModelPlot]] = [
        *_learning_curves(history),
        *_details(history),
        *_gains(history),
    ]
    for wanted, plot in found:
        name = re.sub(r"[^a-z0-9]+", "_", wanted.lower())[:64].strip("_") or "metric"
        while name in plots or name in taken:
            name += "_"
        plots[name] = plot
    return plots


def _learning_curves(history: RunHistory) -> Iterator[tuple[str, LearningCurve]]:
    lines: dict[str, dict[str, Mapping[int, float]]] = {}
    bands: dict[str, dict[str, dict[int, ConfidenceInterval]]] = {}
    sources: dict[str, list[str]] = {}
    for name in history.metric_names:
        is_test = history.evaluators and name.startswith(TEST_PREFIX)
        base = name.removeprefix(TEST_PREFIX) if is_test else name
        label = "test set" if is_test else "validation"
        lines.setdefault(base, {})[label] = history.curve(name)
        if band := {
            version: one
            for version, own in history.intervals.items()
            if isinstance(one := own.get(name), ConfidenceInterval)
        }:
            bands.setdefault(base, {})[label] = band
        where = (
            "on the test set" if is_test else f"on the validation data ({_source(history, name)})"
        )
        sources[base] = (
            [*sources[base], where] if base in sources else [f"of the global model {where}"]
        )
    for name in main_first(history.trained, None):
        lines.setdefault(name, {})["training"] = history.trained[name]
        sources.setdefault(name, []).append("as reported by the workers during training")
    for name in list(lines)[:_MAX_CURVES] if history.rounds else ():
        caption = (
            f"{name} "
            f"{', and '.join(sources[name])}.{' Shaded: 95% confidence interval.' if name in bands else ''}"  # noqa: E501
        )
        yield (
            name,
            LearningCurve(name, caption, lines[name], history.best_round, bands.get(name, {})),
        )


def _details(history: RunHistory) -> Iterator[tuple[str, ScoreDetail]]:
    event = history.detailed
    if event is None or event.details is None:
        return
    known = {
        name: values for name, values in event.details.items() if values.get("kind") in _DETAILS
    }
    for name in main_first(known, history.main_metric)[:_MAX_DETAILS]:
        kind, is_test = (
            known[name]["kind"],
            bool(history.evaluators) and name.startswith(TEST_PREFIX),
        )
        title, meaning = _DETAILS[kind]
        interval = f", 95% CI {text}" if (text := limits((event.intervals or {}).get(name))) else ""
        value = (
            f" ({name} {metric_value(event.metrics[name])}{interval})"
            if name in event.metrics
            else ""
        )
        where = "the test set" if is_test else "the pooled validation data"
        model, when = (
            (f"global model after round {event.version}", f", round {event.version}")
            if history.rounds
            else ("model", "")
        )
        caption = f"{meaning} The {model}, on {where}{value}."
        file = (TEST_PREFIX if is_test else "") + (
            kind if kind == "confusion_matrix" else f"{kind}_curve"
        )
        yield (
            file,
            ScoreDetail(f"{title}{', test set' if is_test else ''}{when}", caption, known[name]),
        )


def _gains(history: RunHistory) -> Iterator[tuple[str, SiteGains]]:
    results = site_results(history)
    values = {}
    for site in results.sites:
        known = {
            model: value
            for model in results.models
            if (value := results.value(model, site)) is not None
        }
        if len(known) > 1:
            values[site] = known
    if results.metric is not None and 0 < len(values) <= _MAX_PLOTTED_SITES:
        hidden = [site for site in results.sites if site not in values]
        caption = f"{results.metric} of each model on each site's validation data."
        known_intervals = {
            (site, model): results.interval(model, site, results.metric)
            for site in values
            for model in values[site]
        }
        intervals = {
            key: one for key, one in known_intervals.items() if isinstance(one, ConfidenceInterval)
        }
        caption += (
            " Lines: 95% confidence intervals. They can overlap even if a gain is real."
            if intervals
            else ""
        )
        caption += f" Not shown: {first_names(hidden, 5)}." if hidden else ""
        yield (
            "sites",
            SiteGains(
                "Training alone vs. federated training", caption, results.metric, values, intervals
            ),
        )


def site_results(history: RunHistory) -> SiteResults:
    """Return the results of each model on each site's data."""
    latest = history.latest
    mode = latest.mode if latest is not None and latest.main_metric == history.main_metric else None
    return SiteResults(with_global_result(history.sites, latest), history.main_metric, mode)


def _source(history: RunHistory, name: str) -> str:
    return metric_source(name, history.pooled, history.evaluators, history.noisy, history.server)


def model_sections(
    summary: Mapping[str, Any],
    history: RunHistory,
    plots: Mapping[str, ModelPlot],
    pictures: Mapping[str, Mapping[str, bytes]],
) -> list[Section]:
    """Return the sections on the model and on the sites.

    A plot is shown if ``pictures`` has its files.
    """
    plots = {name: plot for name, plot in plots.items() if name in pictures}
    drawn = {name: picture(name, pictures[name], plot.caption) for name, plot in plots.items()}
    code = _LOADING if summary["rounds_completed"] else ""
    if code and history.best_round is not None:
        code = code.replace(
            "it is beside this report", f"or {BEST_MODEL}, from round {history.best_round}"
        )
    validation = None if history.rounds else validation_table(history.sites)
    tables = [validation] if validation else site_results(history).tables()
    return [
        Section(
            "Model",
            headlines=_headlines(summary, history),
            lead=_metrics(summary, history),
            pictures=[
                drawn[name] for name, plot in plots.items() if not isinstance(plot, SiteGains)
            ],
            code=code,
        ),
        Section(
            "Sites",
            notes=describe_missing_baselines(history),
            lead=tables[:1],
            pictures=[drawn[name] for name, plot in plots.items() if isinstance(plot, SiteGains)],
            tables=tables[1:],
        ),
    ]


def _headlines(summary: Mapping[str, Any], history: RunHistory) -> list[Headline]:
    if not history.measured:
        return []
    version, main = max(history.measured), history.main_metric or ""
    latest, best = history.measured[version], history.best_round
    if not history.rounds and f"{TEST_PREFIX}roc_auc" in latest:
        # A validation selects no model, and this is its usual result.
        main = f"{TEST_PREFIX}roc_auc"
    when = f", round {version}" if history.rounds else ""
    found = [
        Headline(name, metric_value(latest[name]), _source(history, name) + when)
        for name in main_first(latest, main)
    ]
    if best is not None and best != version and main in history.measured.get(best, {}):
        where = (
            f"{_source(history, main)}, round "
            f"{best}{', on part of the data' if describe_best_coverage(summary) else ''}"
        )
        found.insert(1, Headline(f"best {main}", metric_value(history.measured[best][main]), where))
    return found[:_MAX_HEADLINES]


def _metrics(summary: Mapping[str, Any], history: RunHistory) -> list[Table]:
    if not history.metric_names:
        return []
    last, best, latest = max(history.measured), history.best_round, history.latest
    columns = {"initial": 0} if last and 0 in history.measured else {}
    columns |= (
        {f"best, round {best}": best}
        if best is not None and best != last and best in history.measured
        else {}
    )
    columns[f"last, round {last}" if history.rounds else "value"] = last
    rows = []
    for name in history.metric_names:
        values = [
            (history.measured[version].get(name), history.intervals.get(version, {}).get(name))
            for version in columns.values()
        ]
        cells = [
            "n/a" if value is None else with_interval(value, interval) for value, interval in values
        ]
        rows.append((name, *cells, _source(history, name)))
    notes = []
    if latest is not None and latest.samples:
        holders = (
            count(latest.workers, "worker")
            if latest.clients is None
            else count(latest.clients, "simulated client")
        )
        notes.append(
            f"The last evaluation covers {count(latest.samples, 'validation sample')} from "
            f"{holders}."
        )
        if summary["updates"].get("empty"):
            notes.append("Clients without training samples do not evaluate.")
    for name, (samples, _) in summary.get("metrics_partial", {}).items():
        notes.append(f"{name} covers only {count(samples, 'sample')}.")
    for name, error in summary.get("metrics_resolution", {}).items():
        notes.append(
            f"Resolution of the last {name}: scores in one bin count as ties, which changes it by "
            f"at most {max(error, 1e-4):.4f}."
        )
    if latest is not None and latest.test_samples:
        notes.append(f"The test set has {count(latest.test_samples, 'sample')}.")
    if history.rounds and best is not None and latest is not None and latest.mode is not None:
        notes.append(
            f"Round {best} is the best, with the "
            f"{'lowest' if latest.mode == 'min' else 'highest'} {history.main_metric}."
        )
    if coverage := describe_best_coverage(summary):
        notes.append(f"The best value {coverage}.")
    notes.append(
        describe_intervals(
            (name, history.intervals.get(last, {}).get(name)) for name in history.measured[last]
        )
    )
    sources = {row[-1] for row in rows}
    if any(source.startswith("pooled") for source in sources):
        notes.append("Pooled: computed once from the samples of all sites that report the metric.")
    if history.noisy:
        notes.append(
            "With noise: an estimate that includes noise from differential privacy, which is "
            "large for few samples."
        )
    if any("mean of sites" in source for source in sources):
        notes.append(
            "Mean of sites: the sites' own values, weighted by samples; for a metric such as AUC, "
            "that is not the pooled value."
        )
    return [Table("Metrics", ("metric", *columns, "source"), rows, " ".join(notes))]


def describe_missing_baselines(history: RunHistory) -> list[str]:
    """Say which baselines are missing, grouped by reason."""
    arrived = {(one.model, one.trained_on) for one in history.sites}
    latest = {
        (one.model, one.site): one.reason
        for one in history.missing_baselines
        if (one.model, one.site) not in arrived
    }
    sites: dict[tuple[str, str], list[str]] = {}
    for (model, site), reason in latest.items():
        sites.setdefault((model, reason), []).extend([site] if site else [])
    notes = []
    for (kind, reason), names in sites.items():
        what = "training alone" if kind == "alone" else "pooled training"
        notes.append(
            f"No result of {what}{f' for {first_names(names, 8)}' if names else ''}: {reason}"
        )
    return notes
