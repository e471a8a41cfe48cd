"""The results that each site gets: a report, a summary, and the strategy's files.

They are built from a list of what may be shared, because the organizer's report has more: each
site's own metrics, comparison, timings and notes, error messages, the job file, and local paths.
"""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.protocol.events import (
    RoundClosed,
    RoundOpened,
    RunStarted,
    SiteEvaluated,
    SpecChanged,
    UpdateReceived,
    VersionEvaluated,
)
from fedcore.protocol.reasons import Phase, Result
from fedcore.protocol.run_files import EVENTS, REPORT, SUMMARY
from fedcore.protocol.site_labels import site_of_label
from fedcore.reporting.html_page import Page, render
from fedcore.reporting.model_plots import model_plots
from fedcore.reporting.model_sections import model_sections
from fedcore.reporting.report_page import describe_ending, list_sites
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.reporting.strategy_files import result_files, results_section
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.summary import RunSummary, summarize
from fedcore.shipping.archive import pack_files
from fedcore_studies.federation.offers import is_result_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.protocol.events import Event

_ENDING = (
    "schema",
    "job",
    "aggregation",
    "run_id",
    "phase",
    "reason",
    "rounds_completed",
    "rounds_target",
    "duration_s",
)
_SHARED = (
    *_ENDING,
    "metrics",
    "initial_metrics",
    "main_metric",
    "mode",
    "best",
    "target_round",
    "degradation",
    "evaluators",
    "updates",
    "workers_left_out",
    "metrics_missing",
    "metrics_intervals",
    "metrics_pooled",
    "metrics_noisy",
    "metrics_server",
    "metrics_partial",
    "metrics_workers",
    "metrics_resolution",
    "metrics_mismatched",
    "metrics_by_class",
    "rounds_inexact",
    "sites",
    "validation_sites",
)
_MAX_FILES = 100
_MAX_FILE_BYTES = 5 * 2**20
_MAX_PAGE_BYTES = 2 * 2**20
"""With the files and the summary, this stays below
`fedcore_studies.federation.offers.MAX_RESULTS_BYTES`."""


def pack_results(run_dir: Path) -> bytes:
    """Return the archive of a run's results for its sites.

    The report has plots if matplotlib is installed.

    A run that has not succeeded says only how it has ended. Files beyond a total of 5 MiB, and
    those that sites do not accept, are left out, and named in the report.

    Raises
    ------
    OSError
        The run directory cannot be read.
    """
    events = _SharedEvents(run_dir)
    summary = summarize(events, run_dir=run_dir, job=run_dir.name).to_json()
    summary = {key: value for key, value in summary.items() if key in _SHARED}
    if (end := read_end(run_dir)) is not None:  # only the supervisor may have recorded it
        summary |= {"phase": str(end.phase), "reason": end.reason}
    page = Page(
        f"{summary['job']}: {summary['phase']}",
        summary["job"],
        summary["phase"],
        describe_ending(RunSummary.from_json(summary)),
    )
    files: list[Path] = []
    if summary["phase"] == Phase.SUCCEEDED:
        files, omitted = _select_files(result_files(run_dir))
        summary |= _list_omissions(events, omitted, summary.get("validation_sites", ()))
        page = _with_results(page, events, summary, files)
    else:
        summary = {key: summary[key] for key in _ENDING}
    html = _render_within_limit(page)
    text = json.dumps(summary, indent=1, ensure_ascii=False) + "\n"
    return pack_files(
        {**{path.name: path.read_bytes() for path in files}, REPORT: html, SUMMARY: text.encode()}
    )


def _list_omissions(
    events: _SharedEvents, omitted_files: list[str], validation_sites: Sequence[str]
) -> dict[str, list[str]]:
    """Return the entries of the summary that say what the results lack."""
    with_metrics = {
        event.site
        for event in events
        if isinstance(event, SiteEvaluated) and event.evaluator and event.metrics
    }
    omissions = {
        "files_omitted": omitted_files[:_MAX_FILES],
        "metrics_omitted": sorted(events.omitted),
        "validation_sites_left_out": [
            site for site in validation_sites if site not in with_metrics
        ],
    }
    return {key: names for key, names in omissions.items() if names}


def _render_within_limit(page: Page) -> bytes:
    """Return a page as HTML, without its pictures if they make it too large."""
    html = render(page).encode()
    if len(html) <= _MAX_PAGE_BYTES:
        return html
    sections = [replace(section, pictures=()) for section in page.sections]
    return render(replace(page, sections=sections)).encode()


class _SharedEvents:
    """The events of a run, without the values of the job's metrics that are in fact those of a
    single site.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / EVENTS
        self.omitted: set[str] = set()

    def __iter__(self) -> Iterator[Event]:
        site_of_worker: dict[str, str] = {}
        senders: dict[str, set[str]] = {}  # the sites behind each training metric of this round
        unranked: set[int] = set()  # versions whose main metric is left out
        for event in read_events(self._path):
            changes: dict[str, Any] = {}
            match event:
                case RunStarted() | SpecChanged():
                    site_of_worker = _map_workers_to_sites(event)
                case RoundOpened():
                    senders = {}
                case UpdateReceived(result=Result.ACCEPTED):
                    for name in _training_metrics(event):
                        senders.setdefault(name, set()).add(site_of_worker.get(event.worker, ""))
                case RoundClosed():
                    changes = self._redact_round(event, senders)
                case VersionEvaluated():
                    if event.main_metric in (event.single_site or ()):
                        unranked.add(event.version)
                    changes = self._redact_evaluation(event, unranked)
            yield event.model_copy(update=changes) if changes else event

    def _redact_round(self, event: RoundClosed, senders: Mapping[str, set[str]]) -> dict[str, Any]:
        """Return the changes that remove the training metrics that only one site has sent."""
        # An empty name stands for workers that belong to no site.
        names = [name for name, sites in senders.items() if len(sites) == 1 and "" not in sites]
        self.omitted.update(f"training {name}" for name in names)
        changes = _without(event, names, "train_metrics")
        changes["train_loss"] = None if "loss" in names else event.train_loss
        return changes

    def _redact_evaluation(self, event: VersionEvaluated, unranked: set[int]) -> dict[str, Any]:
        """Return the changes that remove a single site's metrics, and any ranking by them."""
        names = event.single_site or []
        self.omitted.update(names)
        fields = ("metrics", "intervals", "details", "resolution", "classes", "metric_samples")
        changes = _without(event, names, *fields)
        if event.version in unranked or event.best_version in unranked:
            changes |= dict.fromkeys(("main_metric", "mode", "best_version", "reached_target"))
        return changes


def _map_workers_to_sites(event: RunStarted | SpecChanged) -> dict[str, str]:
    """Return each worker's site, or nothing if there is no second site to hide values from."""
    sites = {worker: site_of_label(label) for worker, label in (event.sites or {}).items()}
    return sites if len(set(sites.values())) > 1 else {}


def _training_metrics(update: UpdateReceived) -> list[str]:
    names = list(update.train_metrics or ())
    if update.train_loss is not None:
        names.append("loss")
    return names


def _without(event: Event, names: Sequence[str], *fields: str) -> dict[str, Any]:
    return {
        field: {
            name: value
            for name, value in (getattr(event, field) or {}).items()
            if name not in names
        }
        for field in fields
    }


def _select_files(files: Sequence[Path]) -> tuple[list[Path], list[str]]:
    """Return the files that fit, preferring small ones, and the names of the others."""
    taken = {REPORT, SUMMARY}
    room = _MAX_FILE_BYTES
    chosen: list[Path] = []
    for size, path in sorted((path.stat().st_size, path) for path in files):
        if (
            size <= room
            and len(chosen) < _MAX_FILES
            and path.name.casefold() not in taken
            and is_result_name(path.name)
            and not path.is_symlink()
        ):
            room -= size
            taken.add(path.name.casefold())
            chosen.append(path)
    return sorted(chosen), [path.name for path in files if path not in chosen]


def _with_results(
    page: Page, events: _SharedEvents, summary: Mapping[str, Any], files: Sequence[Path]
) -> Page:
    """Return a page with the result files, the model's plots, and notes on what is left out."""
    builder = RunHistoryBuilder()
    for event in events:
        builder.feed(event)
    # The figures of single sites are only for the organizer.
    history = replace(builder.history(), sites=(), missing_baselines=())
    plots = model_plots(history)
    pictures = {}
    if plots and find_spec("matplotlib"):
        from fedcore.reporting.plots import draw_models

        pictures = draw_models(plots)
    shared = RunSummary.from_json(summary)
    notes = describe_caveats(shared, summary.get("metrics_omitted", ()))
    if names := summary.get("validation_sites_left_out"):
        notes.append(
            f"The results do not include {first_names(names, 8)}, which sent no metrics for the "
            "final model."
        )
    if names := summary.get("metrics_omitted"):
        notes.append(
            f"Values of {first_names(names, 8)} that come from a single site are left out. Only "
            "the organizer has them."
        )
    if omitted := summary.get("files_omitted"):
        notes.append(f"Not included: {first_names(omitted, 5)}. Ask the organizer for these files.")
    model = [
        replace(section, code="") for section in model_sections(shared, history, plots, pictures)
    ]
    return replace(
        page,
        is_degraded=shared.degradation is not None,
        notes=notes,
        facts=list_sites(shared),
        sections=[results_section(files, folder=""), *model],
    )
