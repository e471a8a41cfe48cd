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
from fedcore.federation.offers import is_result_name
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
from fedcore.reporting.caveats import describe_caveats
from fedcore.reporting.html_page import Page, render
from fedcore.reporting.model_plots import model_plots
from fedcore.reporting.model_sections import model_sections
from fedcore.reporting.report_page import describe_ending, list_sites
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.reporting.strategy_files import result_files, results_section
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.summary import RunSummary, summarize
from fedcore.shipping.archive import pack_files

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
    "evaluators",
    "updates",
    "workers_left_out",
    "metrics_intervals",
    "metrics_pooled",
    "metrics_noisy",
    "metrics_server",
    "metrics_partial",
    "metrics_workers",
    "metrics_resolution",
    "sites",
    "validation_sites",
)
_MAX_FILES = 100
_MAX_FILE_BYTES = 5 * 2**20
_MAX_PAGE_BYTES = 2 * 2**20
"""With the files and the summary, this stays below
`fedcore.federation.offers.MAX_RESULTS_BYTES`."""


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
        files, omitted = _select(result_files(run_dir))
        if omitted:
            summary["files_omitted"] = omitted[:_MAX_FILES]
        if events.omitted:
            summary["metrics_omitted"] = sorted(events.omitted)
        tested = {
            event.site
            for event in events
            if isinstance(event, SiteEvaluated) and event.evaluator and event.metrics
        }
        if silent := [site for site in summary.get("validation_sites", ()) if site not in tested]:
            summary["validation_sites_left_out"] = silent
        page = _with_results(page, events, summary, files)
    else:
        summary = {key: summary[key] for key in _ENDING}
    html = render(page).encode()
    if len(html) > _MAX_PAGE_BYTES:
        sections = [replace(section, pictures=()) for section in page.sections]
        html = render(replace(page, sections=sections)).encode()
    text = json.dumps(summary, indent=1, ensure_ascii=False) + "\n"
    return pack_files(
        {**{path.name: path.read_bytes() for path in files}, REPORT: html, SUMMARY: text.encode()}
    )


class _SharedEvents:
    """The events of a run, without the values of the job's metrics that are in fact those of a
    single site.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / EVENTS
        self.omitted: set[str] = set()

    def __iter__(self) -> Iterator[Event]:
        sites: dict[str, str] = {}
        holders: dict[str, set[str]] = {}  # of the open round's unmasked training metrics
        unranked: set[int] = set()  # versions whose main metric is left out
        for event in read_events(self._path):
            changes: dict[str, Any] = {}
            match event:
                case RunStarted() | SpecChanged():
                    sites = {
                        worker: site_of_label(label)
                        for worker, label in (event.sites or {}).items()
                    }
                    sites = sites if len(set(sites.values())) > 1 else {}
                case RoundOpened():
                    holders = {}
                case UpdateReceived(result=Result.ACCEPTED):
                    for name in _training_metrics(event):
                        holders.setdefault(name, set()).add(sites.get(event.worker, ""))
                case RoundClosed():
                    names = [
                        name for name, (site, *others) in holders.items() if site and not others
                    ]
                    self.omitted.update(f"training {name}" for name in names)
                    changes = _without(event, names, "train_metrics")
                    changes["train_loss"] = None if "loss" in names else event.train_loss
                case VersionEvaluated():
                    names = event.single_site or []
                    self.omitted.update(names)
                    changes = _without(
                        event,
                        names,
                        "metrics",
                        "intervals",
                        "details",
                        "resolution",
                        "metric_samples",
                    )
                    if event.main_metric in names:
                        unranked.add(event.version)
                    if unranked & {event.version, event.best_version}:
                        changes |= dict.fromkeys(
                            ("main_metric", "mode", "best_version", "reached_target")
                        )
            yield event.model_copy(update=changes) if changes else event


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


def _select(files: Sequence[Path]) -> tuple[list[Path], list[str]]:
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
    builder = RunHistoryBuilder()
    for event in events:
        builder.feed(event)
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
        notes=notes,
        facts=list_sites(shared),
        sections=[results_section(files, folder=""), *model],
    )
