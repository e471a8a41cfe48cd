"""Write the report of a run: summary, tables, plots and an HTML page, all from its events.

Plots and the page require matplotlib (the extra ``report``), which is imported when it is needed.
"""

from __future__ import annotations

import json
import os
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.extras import install_hint
from fedcore._util.files.sync import write_atomically
from fedcore.protocol.run_files import EVENTS, JOB, PLOTS, REPORT, SUMMARY
from fedcore.reporting.history import RunHistoryBuilder
from fedcore.runs.directory import (
    COORDINATOR_LOCK,
    RUNNER_LOCK,
    lock_run_dir,
    read_events,
    rebuild_tables,
    write_json,
)
from fedcore.runs.summary import summarize

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.reporting.history import RunHistory
    from fedcore.runs.summary import End

INSTALL_HINT = install_hint("report")
_FROM_EVENTS = ("run_id", "rounds_completed", "duration_s", "updates", "bytes")
_FROM_SUPERVISOR = (
    "phase",
    "reason",
    "message",
    "exit_code",
    "worker_restarts",
    "coordinator_restarts",
)


class NoRunError(Exception):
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
        raise NoRunError(f"{path} is a file, not a run directory")
    if not (path / EVENTS).is_file():
        newest = newest_run(path)
        hint = "" if newest is None else f"; the newest run in it is {newest}"
        raise NoRunError(f"{path} is not a run directory, because it has no {EVENTS}{hint}")


def newest_run(folder: Path) -> Path | None:
    """Return the most recently written run directory in a folder, or None."""
    found = [(file.stat().st_mtime, file.parent) for file in folder.glob("*/" + EVENTS)]
    return max(found)[1] if found else None


def read_history(run_dir: Path) -> RunHistory:
    """Return the history of a run from its events."""
    builder = RunHistoryBuilder()
    for event in read_events(run_dir / EVENTS):
        builder.feed(event)
    return builder.history()


def read_summary(run_dir: Path, end: End | None = None) -> dict[str, Any]:
    """Return a run's summary from its events.

    ``end`` is the result, if the events do not contain it.

    Values that only the supervisor knew, such as restarts of processes that never registered, are
    taken from summary.json if that belongs to the same state of the run.
    """
    try:
        before = json.loads((run_dir / SUMMARY).read_text("utf-8"))
    except (OSError, ValueError):
        before = {}
    before = before if isinstance(before, dict) else {}
    summary = summarize(
        read_events(run_dir / EVENTS), run_dir=run_dir, job=before.get("job", run_dir.name), end=end
    )
    if (
        end is None
        and all(key in before for key in _FROM_SUPERVISOR)
        and all(before.get(key) == summary[key] for key in _FROM_EVENTS)
    ):
        summary |= {key: before[key] for key in _FROM_SUPERVISOR}
    return summary


def rebuild(run_dir: Path, end: End | None = None) -> dict[str, Any]:
    """Rewrite tables and summary from events.jsonl, and return the summary.

    ``end`` is passed to `read_summary`.
    """
    summary = read_summary(run_dir, end)
    rebuild_tables(run_dir)
    write_json(run_dir / SUMMARY, summary)
    return summary


def write_report(run_dir: Path, summary: Mapping[str, Any], notes: Sequence[str] = ()) -> Path:
    """Write the plots and the page of a run, and return the page's path.

    Raises
    ------
    OSError
        They cannot be written. An earlier page is kept.
    ImportError
        matplotlib is not installed.
    """
    try:
        job = (run_dir / JOB).read_text("utf-8", "replace")
    except OSError:
        job = ""
    return write_pages(run_dir, summary, read_history(run_dir), job=job, notes=notes)


def write_pages(
    run_dir: Path,
    summary: Mapping[str, Any],
    history: RunHistory,
    *,
    job: str = "",
    notes: Sequence[str] = (),
) -> Path:
    """Write the plots and the page from a history."""
    from fedcore.reporting.html_page import render
    from fedcore.reporting.plots import draw
    from fedcore.reporting.run_page import run_page
    from fedcore.reporting.strategy_files import result_files, results_section

    pictures = draw(history)
    results = [results_section(result_files(run_dir))]
    disclosure = _read_disclosure(run_dir, summary.get("epsilon"))
    page = render(
        run_page(
            summary, history, pictures, job=job, notes=notes, results=results, disclosure=disclosure
        )
    )
    folder = run_dir / PLOTS
    folder.mkdir(exist_ok=True)
    files = {
        f"{name}.{kind}": content
        for name, kinds in pictures.items()
        for kind, content in kinds.items()
    }
    for stale in {path.name for path in folder.iterdir() if path.suffix in {".png", ".svg"}} - set(
        files
    ):
        (folder / stale).unlink()
    for name, content in files.items():
        write_atomically(folder / name, content)
    write_atomically(run_dir / REPORT, page)
    return run_dir / REPORT


def _read_disclosure(run_dir: Path, epsilon: float | None) -> list[str]:
    """Describe the disclosure level and protections of a run's job, unless its job file is missing
    or invalid.
    """
    from fedcore.reporting.disclosure import describe_disclosure, list_protections
    from fedcore.spec.loading import InvalidJobError, load_job
    from fedcore.tasks.errors import InvalidParameterError

    with suppress(InvalidJobError, InvalidParameterError):
        spec = load_job(run_dir / JOB).spec
        applied = [
            f"{name.capitalize()}: {text}."
            for name, text in list_protections(spec, epsilon).items()
            if name != "disclosure level"
        ]
        return [*describe_disclosure(spec), " ".join(applied)]
    return []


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
    with ExitStack() as held:
        for name in (RUNNER_LOCK, COORDINATOR_LOCK):
            held.callback(os.close, lock_run_dir(run_dir, name))
        yield
