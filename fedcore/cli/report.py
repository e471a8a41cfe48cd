"""``fedcore report``: write the tables, summary, plots and report.html of a run from its events, or
the report of a study.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore.analyses.study_report.jobs import StudyJob, link_jobs, read_job
from fedcore.analyses.study_report.page import study_page
from fedcore.jobs.hub.backend import as_hub_job
from fedcore.jobs.local.runs import current_summary, find_run
from fedcore.protocol.run_files import MODEL
from fedcore.reporting.html_page import render
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.write_report import (
    INSTALL_HINT,
    NoRunError,
    can_draw,
    locked,
    read_summary,
    rebuild,
    write_report,
)
from fedcore.runs.locks import RunDirectoryLockedError, find_process
from fedcore.spec.loading import InvalidJobError
from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_USAGE = 2
_MAX_TABLE_MODEL_BYTES = 2**28
"""A larger model is not loaded just to find out that it does not describe itself."""


def report(run: str) -> int:
    """Write the report and return the exit code: 0 written, 1 without plots and report.html, 2 no
    readable run.

    The tables and the summary of a running job are left to its own processes.
    """
    try:
        run_dir = find_run(run, download=True)
        if (job := as_hub_job(run_dir)) is not None:  # the hub writes all other files
            summary = (
                read_summary(run_dir) if job.read_status().has_ended else current_summary(run_dir)
            )
            if not summary.run_id:
                print(
                    f"error: {job.id} has not started; `fedcore why {run}` says why",
                    file=sys.stderr,
                )
                return _USAGE
            page = write_report(run_dir, summary) if can_draw() else None
        elif find_process(run_dir) is None:
            with locked(run_dir):
                summary = rebuild(run_dir)
                page = write_report(run_dir, summary) if can_draw() else None
        else:
            summary = current_summary(run_dir)
            page = write_report(run_dir, summary) if can_draw() else None
    except (NoRunError, RunDirectoryLockedError) as problem:
        print(f"error: {problem}", file=sys.stderr)
        return _USAGE
    except OSError as error:
        print(f"error: the report cannot be written: {error}", file=sys.stderr)
        return _USAGE
    print("\n".join(final_lines(summary, [], page)))
    if page is None:
        print(f"note: plots and report.html need matplotlib; {INSTALL_HINT}", file=sys.stderr)
        return 1
    return 0


def report_study(runs: Sequence[str], file: Path, title: str) -> int:
    """Write one report over several runs, and return the exit code as `report` does. The runs are
    not changed.
    """
    if file.suffix.lower() != ".html":
        print(
            (
                f"error: --study needs a name that ends in .html, not {file}; for a PDF, print "
                "that page from a browser"
            ),
            file=sys.stderr,
        )
        return _USAGE
    try:
        folders = dict.fromkeys(find_run(run, download=True).resolve() for run in runs)
        page = study_page(link_jobs([_read_study_job(folder) for folder in folders]), title)
        write_atomically(file, render(page))
    except (NoRunError, InvalidJobError, InvalidParameterError, OSError) as problem:
        print(f"error: the study report cannot be written: {problem}", file=sys.stderr)
        return _USAGE
    print("\n".join([*page.notes, f"Study report  {file}"]))
    if not can_draw():
        print(f"note: the plots of metrics need matplotlib; {INSTALL_HINT}", file=sys.stderr)
        return 1
    return 0


def _read_study_job(run_dir: Path) -> StudyJob:
    model = None
    # Only models on tables describe themselves.
    with suppress(ImportError, FileNotFoundError, ValueError):
        from fedcore.analyses.prediction import load_model

        model = (
            load_model(run_dir / MODEL)
            if (run_dir / MODEL).stat().st_size <= _MAX_TABLE_MODEL_BYTES
            else None
        )
    return read_job(run_dir, current_summary(run_dir), model)
