"""Write the report of a run: summary, tables, plots and an HTML page, all from its events.

Plots and the page require matplotlib (the extra ``report``), which is imported when it is needed.
"""

from __future__ import annotations

import json
import os
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.extras import install_hint
from fedcore._util.files.sync import write_atomically
from fedcore.protocol.run_files import EVENTS, JOB, PLOTS, REPORT, SUMMARY
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.directory import write_json
from fedcore.runs.event_reader import read_events
from fedcore.runs.locks import COORDINATOR_LOCK, RUNNER_LOCK, lock_run_dir
from fedcore.runs.summary import RunSummary, summarize

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.reporting.html_page import Section
    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import End
    from fedcore.spec import Spec

INSTALL_HINT = install_hint("report")
_FROM_EVENTS = ("run_id", "rounds_completed", "duration_s", "updates", "bytes")
"""If these keys of two summaries are equal, both describe the same state of a run."""
_FROM_SUPERVISOR = (
    "phase",
    "reason",
    "message",
    "exit_code",
    "worker_restarts",
    "coordinator_restarts",
)


class NoRunError(ValueError):
    """The path is not a run directory."""


def can_draw() -> bool:
    """Return whether matplotlib is installed, without importing it."""
    return find_spec("matplotlib") is not None


def check_run_dir(path: Path) -> None:
    """Check that a path is a run directory.

    Raises
    ------
    NoRunError
        It is not.
    """
    if not path.exists():
        raise NoRunError(f"{path} does not exist")
    if not path.is_dir():
        raise NoRunError(f"{path} is a file, not a run directory; `fedcore list` shows the runs")
    if not (path / EVENTS).is_file():
        newest = newest_run(path)
        hint = "" if newest is None else f"; the newest run in it is {newest}"
        if newest is None and (path / JOB).is_file():
            raise NoRunError(
                f"{path} is a project, not a run; write latest for the newest run, or choose one "
                "from `fedcore list`"
            )
        raise NoRunError(f"{path} is not a run directory, because it has no {EVENTS}{hint}")


def newest_run(folder: Path) -> Path | None:
    """Return the most recently written run directory in a folder, or None."""
    logs = folder.glob("*/" + EVENTS)
    newest = max(logs, key=lambda log: (log.stat().st_mtime, log.parent), default=None)
    return None if newest is None else newest.parent


def read_history(run_dir: Path) -> RunHistory:
    """Return the history of a run from its events."""
    builder = RunHistoryBuilder()
    for event in read_events(run_dir / EVENTS):
        builder.feed(event)
    return builder.history()


def read_summary(run_dir: Path, end: End | None = None) -> RunSummary:
    """Return a run's summary from its events.

    ``end`` is the result, if the events do not contain it.

    Values that only the supervisor knew, such as restarts of processes that never registered, are
    taken from summary.json if that belongs to the same state of the run.
    """
    stored = _read_stored_summary(run_dir)
    job = stored.get("job", run_dir.name)
    summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir, job=job, end=end)
    if end is not None:
        return summary
    current = summary.to_json()
    # The stored summary is up to date if it agrees with the one just computed from the events.
    is_same_state = all(stored.get(key) == current[key] for key in _FROM_EVENTS)
    # At a hub, the sites' notes are not among the events.
    if is_same_state and "site_notes" in stored:
        summary.site_notes = stored["site_notes"] | summary.site_notes
    if is_same_state and all(key in stored for key in _FROM_SUPERVISOR):
        return summary.model_copy(update={key: stored[key] for key in _FROM_SUPERVISOR})
    return summary


def _read_stored_summary(run_dir: Path) -> dict[str, Any]:
    """Return the content of summary.json; nothing if it is missing or damaged."""
    try:
        content = json.loads((run_dir / SUMMARY).read_text("utf-8"))
    except (OSError, ValueError):
        return {}
    return content if isinstance(content, dict) else {}


def rebuild(run_dir: Path, end: End | None = None) -> RunSummary:
    """Rewrite tables and summary from events.jsonl, and return the summary.

    ``end`` is passed to `read_summary`.
    """
    summary = read_summary(run_dir, end)
    rebuild_tables(run_dir)
    write_json(run_dir / SUMMARY, summary.to_json())
    return summary


def write_report(
    run_dir: Path,
    summary: RunSummary,
    result: Section | None = None,
    disclosure: Sequence[str] = (),
) -> Path:
    """Write the plots and the page of a run, and return the page's path.

    ``result`` replaces the section on its result files. ``disclosure`` has sentences on what the
    job's outputs can show.

    Raises
    ------
    OSError
        They cannot be written. An earlier page is kept.
    ImportError
        matplotlib is not installed.
    """
    from fedcore.reporting.html_page import render
    from fedcore.reporting.plots import draw
    from fedcore.reporting.report_page import report_page
    from fedcore.reporting.strategy_files import result_files, results_section

    try:
        job = (run_dir / JOB).read_text("utf-8", "replace")
    except OSError:
        job = ""
    history = read_history(run_dir)
    pictures = draw(history)
    results = [result or results_section(result_files(run_dir))]
    privacy = [*disclosure, *_describe_protections(run_dir, summary)]
    page = report_page(summary, history, pictures, job=job, results=results, privacy=privacy)
    html = render(page)
    _write_plots(run_dir / PLOTS, pictures)
    write_atomically(run_dir / REPORT, html)
    return run_dir / REPORT


def _write_plots(folder: Path, pictures: Mapping[str, Mapping[str, bytes]]) -> None:
    """Write each plot in each format, and remove other plots of an earlier report."""
    files = {}
    for name, formats in pictures.items():
        for suffix, content in formats.items():
            files[f"{name}.{suffix}"] = content
    folder.mkdir(exist_ok=True)
    for path in list(folder.iterdir()):
        if path.suffix in {".png", ".svg"} and path.name not in files:
            path.unlink()
    for name, content in files.items():
        write_atomically(folder / name, content)


def read_spec(run_dir: Path) -> Spec | None:
    """Return the spec of a run, or None if its job file cannot be loaded."""
    from fedcore.runs.stored_job import load_stored_job
    from fedcore.spec.loading import InvalidJobError

    try:
        return load_stored_job(run_dir).spec
    except InvalidJobError:
        return None


def _describe_protections(run_dir: Path, summary: RunSummary) -> list[str]:
    from fedcore.reporting.protections import describe_masking, describe_noise

    spec = read_spec(run_dir)
    if spec is None:
        return []
    masking = describe_masking(spec)
    return [
        f"Secure aggregation: {masking}. Differential privacy: {describe_noise(spec, summary)}."
    ]


@contextmanager
def locked(run_dir: Path) -> Iterator[None]:
    """Lock a run directory.

    Raises
    ------
    RunDirectoryLockedError
        The run has not ended.
    OSError
        The directory cannot be written to.
    """
    with ExitStack() as locks:
        for name in (RUNNER_LOCK, COORDINATOR_LOCK):
            locks.callback(os.close, lock_run_dir(run_dir, name))
        yield
