"""The sections of a report on the model: headlines, the table of metrics, and results by site."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, metric_value
from fedcore.protocol.run_files import BEST_MODEL, MODEL
from fedcore.reporting.advice import describe_best_coverage
from fedcore.reporting.class_tables import class_tables
from fedcore.reporting.html_page import Headline, Section, Table, picture
from fedcore.reporting.interval_formatting import describe_intervals, with_interval
from fedcore.reporting.model_plots import ModelPlot, SiteGains
from fedcore.reporting.results_by_site import site_results
from fedcore.reporting.shared_phrases import MetricSource, classify_metric
from fedcore.reporting.validation_table import validation_table
from fedcore.spec.main_metric import TEST_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.protocol.events import VersionEvaluated
    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import RunSummary

_MAX_HEADLINES = 4
_SMALLEST_SHOWN_ERROR = 1e-4
_LOADING = """\
from safetensors.torch import load_file     # or safetensors.numpy, for arrays
weights = load_file("{file}")    # {comment}
model.load_state_dict(weights)
model.eval()"""


def model_sections(
    summary: RunSummary,
    history: RunHistory,
    plots: Mapping[str, ModelPlot],
    pictures: Mapping[str, Mapping[str, bytes]],
) -> list[Section]:
    """Return the sections on the model and on the sites.

    A plot is shown if ``pictures`` has its files.
    """
    model_pictures = []
    site_pictures = []
    for name, plot in plots.items():
        if name not in pictures:
            continue
        embedded = picture(name, pictures[name], plot.caption)
        if isinstance(plot, SiteGains):
            site_pictures.append(embedded)
        else:
            model_pictures.append(embedded)

    # A job without rounds only evaluates a model, and has a validation table instead of the usual
    # results by site.
    validation = None if history.rounds else validation_table(history.sites)
    site_tables = [validation] if validation else site_results(history).tables()
    return [
        Section(
            "Model",
            headlines=_headlines(summary, history),
            lead=[*_metric_tables(summary, history), *class_tables(summary)],
            pictures=model_pictures,
            code=_loading_code(summary, history),
        ),
        Section(
            "Sites",
            notes=describe_missing_baselines(history),
            lead=site_tables[:1],  # above the pictures; the other tables follow below
            pictures=site_pictures,
            tables=site_tables[1:],
        ),
    ]


def _loading_code(summary: RunSummary, history: RunHistory) -> str:
    if not summary.rounds_completed:
        return ""
    comment = "it is beside this report"
    if history.best_round is not None:
        comment = f"or {BEST_MODEL}, from round {history.best_round}"
    return _LOADING.format(file=MODEL, comment=comment)


def _headlines(summary: RunSummary, history: RunHistory) -> list[Headline]:
    """Return the first metrics of the last evaluation, and the best value if that came earlier."""
    if not history.measured:
        return []
    last = max(history.measured)
    metrics = history.measured[last]
    main = history.main_metric or ""
    if not history.rounds and f"{TEST_PREFIX}roc_auc" in metrics:
        # A job without rounds only validates a model. It selects no best model by a main metric, so
        # the AUC, the usual result of a validation, comes first.
        main = f"{TEST_PREFIX}roc_auc"
    when = f", round {last}" if history.rounds else ""
    headlines = [
        Headline(name, metric_value(metrics[name]), history.describe_source(name) + when)
        for name in main_first(metrics, main)
    ]

    # If an earlier round was the best, its value follows directly after the last value.
    best = history.best_round
    if best is not None and best != last and main in history.measured.get(best, {}):
        remark = f"{history.describe_source(main)}, round {best}"
        # `coverage` is empty unless another evaluation covered more data than the best one.
        if summary.best is not None and summary.best.coverage:
            remark += ", on part of the data"
        value = metric_value(history.measured[best][main])
        headlines.insert(1, Headline(f"best {main}", value, remark))
    return headlines[:_MAX_HEADLINES]


def _metric_tables(summary: RunSummary, history: RunHistory) -> list[Table]:
    """Return the table of all metrics of the initial, best and last model, if there are any."""
    if not history.metric_names:
        return []
    versions = _versions_by_heading(history)
    rows = []
    for name in history.metric_names:
        cells = [_metric_cell(history, version, name) for version in versions.values()]
        rows.append((name, *cells, history.describe_source(name)))

    last = max(history.measured)
    intervals = [(name, history.interval(last, name)) for name in history.measured[last]]
    notes = [
        *_notes_on_coverage(summary, history.latest),
        *_notes_on_best(summary, history),
        describe_intervals(intervals),
        *_notes_on_sources(history),
    ]
    return [Table("Metrics", ("metric", *versions, "source"), rows, " ".join(notes))]


def _versions_by_heading(history: RunHistory) -> dict[str, int]:
    """Return the version that each column of the table of metrics shows."""
    last = max(history.measured)
    best = history.best_round
    versions = {}
    if last > 0 and 0 in history.measured:
        versions["initial"] = 0
    if best is not None and best != last and best in history.measured:
        versions[f"best, round {best}"] = best
    last_heading = f"last, round {last}" if history.rounds else "value"
    versions[last_heading] = last
    return versions


def _metric_cell(history: RunHistory, version: int, metric: str) -> str:
    value = history.measured[version].get(metric)
    if value is None:
        return "n/a"
    return with_interval(value, history.interval(version, metric))


def _notes_on_coverage(summary: RunSummary, latest: VersionEvaluated | None) -> Iterator[str]:
    """Say how much data the last evaluation covers, and how exact its metrics are."""
    if latest is not None and latest.samples:
        holders = count(latest.workers, "worker")
        if latest.clients is not None:
            holders = count(latest.clients, "simulated client")
        validation_samples = count(latest.samples, "validation sample")
        yield f"The last evaluation covers {validation_samples} from {holders}."
        if summary.updates.get("empty"):  # updates of clients without training samples
            yield "Clients without training samples do not evaluate."
    for name, (samples, _total) in summary.metrics_partial.items():
        yield f"{name} covers only {count(samples, 'sample')}."
    for name, error in summary.metrics_resolution.items():
        yield (
            f"Resolution of the last {name}: scores in one bin count as ties, which changes it by "
            f"at most {max(error, _SMALLEST_SHOWN_ERROR):.4f}."
        )
    if latest is not None and latest.test_samples:
        yield f"The test set has {count(latest.test_samples, 'sample')}."


def _notes_on_best(summary: RunSummary, history: RunHistory) -> Iterator[str]:
    mode = None if history.latest is None else history.latest.mode
    if history.rounds and history.best_round is not None and mode is not None:
        extreme = "lowest" if mode == "min" else "highest"
        yield f"Round {history.best_round} is the best, with the {extreme} {history.main_metric}."
    coverage = describe_best_coverage(summary)
    if coverage:
        yield f"The best value {coverage}."


def _notes_on_sources(history: RunHistory) -> Iterator[str]:
    """Explain the terms that occur in the column ``source``."""
    sources = {
        classify_metric(name, history.pooled, history.evaluators, history.server)
        for name in history.metric_names
    }
    if MetricSource.POOLED in sources:
        yield "Pooled: computed once from the samples of all sites that report the metric."
    if history.noisy:
        yield (
            "With noise: an estimate that includes noise from differential privacy, which is "
            "large for few samples."
        )
    if MetricSource.MEAN_OF_SITES in sources or MetricSource.MEAN_OF_TEST_SITES in sources:
        yield (
            "Mean of sites: the sites' own values, weighted by samples; for a metric such as AUC, "
            "that is not the pooled value."
        )


def describe_missing_baselines(history: RunHistory) -> list[str]:
    """Say which baselines are missing, grouped by reason."""
    # A baseline that was reported as missing may have arrived later, and is then skipped. If a
    # baseline was reported several times, the latest reason counts.
    arrived = {(result.model, result.trained_on) for result in history.sites}
    reasons = {
        (missing.model, missing.site): missing.reason
        for missing in history.missing_baselines
        if (missing.model, missing.site) not in arrived
    }
    sites_by_cause: dict[tuple[str, str], list[str]] = {}
    for (model, site), reason in reasons.items():
        sites = sites_by_cause.setdefault((model, reason), [])
        # The pooled baseline belongs to no site, so its list of sites stays empty.
        if site:
            sites.append(site)
    notes = []
    for (baseline, reason), sites in sites_by_cause.items():
        training = "training alone" if baseline == "alone" else "pooled training"
        if sites:
            training += f" for {first_names(sites, 8)}"
        notes.append(f"No result of {training}: {reason}")
    return notes
