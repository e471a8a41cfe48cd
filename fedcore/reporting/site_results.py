"""The results that each site gets: a report, a summary, and the strategy's files.

They are built from a list of what may be shared, because the organizer's report has more: each site's own metrics, comparison, timings and
notes, error messages, the job file, and local paths.
"""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS, REPORT, SUMMARY
from fedcore.reporting.history import RunHistoryBuilder
from fedcore.reporting.html_page import Page, render
from fedcore.reporting.model import model_plots, model_sections
from fedcore.reporting.results import result_files, results_section
from fedcore.reporting.run_directory import read_end, read_events
from fedcore.reporting.run_page import describe_ending, list_sites
from fedcore.reporting.summary import describe_caveats, summarize
from fedcore.shipping.archive import pack_files

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_ENDING = ("schema", "job", "aggregation", "run_id", "phase", "reason", "rounds_completed", "rounds_target", "duration_s")
_SHARED = (
    *_ENDING,
    *("metrics", "initial_metrics", "main_metric", "mode", "best", "target_round", "evaluators", "updates", "workers_left_out"),
    *("metrics_pooled", "metrics_noisy", "metrics_server", "metrics_partial", "metrics_resolution", "sites", "validation_sites"),
)
_MAX_FILES, _MAX_FILE_BYTES = 100, 5 * 2**20
_MAX_PAGE_BYTES = 2 * 2**20
"""With the files and the summary, this stays below `fedcore.sites.offers.MAX_RESULTS_BYTES`."""


def pack_results(run_dir: Path) -> bytes:
    """Return the archive of a run's results for its sites. The report has plots if matplotlib is installed.

    A run that has not succeeded says only how it has ended. Files beyond a total of 5 MiB are left out, and named in the report.

    Raises
    ------
    OSError
        The run directory cannot be read.
    """
    summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir, job=run_dir.name)
    summary = {key: value for key, value in summary.items() if key in _SHARED}
    if (end := read_end(run_dir)) is not None:  # only the supervisor may have recorded it
        summary |= {"phase": str(end.phase), "reason": end.reason}
    page = Page(f"{summary['job']}: {summary['phase']}", summary["job"], summary["phase"], describe_ending(summary))
    files: list[Path] = []
    if summary["phase"] == Phase.SUCCEEDED:
        files, omitted = _select(result_files(run_dir))
        summary |= {"files_omitted": omitted[:_MAX_FILES]} if omitted else {}
        page = _with_results(page, run_dir, summary, files)
    else:
        summary = {key: summary[key] for key in _ENDING}
    html = render(page).encode()
    if len(html) > _MAX_PAGE_BYTES:
        html = render(replace(page, sections=[replace(one, pictures=()) for one in page.sections])).encode()
    text = json.dumps(summary, indent=1, ensure_ascii=False) + "\n"
    return pack_files({**{path.name: path.read_bytes() for path in files}, REPORT: html, SUMMARY: text.encode()})


def _select(files: Sequence[Path]) -> tuple[list[Path], list[str]]:
    """Return the files that fit, preferring small ones, and the names of the others."""
    taken, room = {REPORT, SUMMARY}, _MAX_FILE_BYTES
    chosen: list[Path] = []
    for size, path in sorted((path.stat().st_size, path) for path in files):
        if size <= room and len(chosen) < _MAX_FILES and path.name.casefold() not in taken and not path.is_symlink():
            room -= size
            taken.add(path.name.casefold())
            chosen.append(path)
    return sorted(chosen), [path.name for path in files if path not in chosen]


def _with_results(page: Page, run_dir: Path, summary: Mapping[str, Any], files: Sequence[Path]) -> Page:
    builder = RunHistoryBuilder()
    for event in read_events(run_dir / EVENTS):
        builder.feed(event)
    history = replace(builder.history(), sites=(), missing_baselines=())
    plots, pictures = model_plots(history), {}
    if plots and find_spec("matplotlib"):
        from fedcore.reporting.plots import draw_models

        pictures = draw_models(plots)
    notes = describe_caveats(summary)
    if omitted := summary.get("files_omitted"):
        notes.append(f"Not included: {first_names(omitted, 5)}. Ask the organizer for these files.")
    model = [replace(section, code="") for section in model_sections(summary, history, plots, pictures)]
    return replace(page, notes=notes, facts=list_sites(summary), sections=[results_section(files, folder=""), *model])
