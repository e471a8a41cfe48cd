"""``fedcore report``: write the tables, summary, plots and report.html of a run from its events."""

from __future__ import annotations

import sys

from fedcore.cli.hub_jobs import as_hub_job
from fedcore.local.runs import current_summary, find_run
from fedcore.reporting.run_directory import RunDirectoryLockedError, find_process
from fedcore.reporting.views.final_message import closing
from fedcore.reporting.write_report import (
    INSTALL_HINT,
    NoRunError,
    can_draw,
    locked,
    read_summary,
    rebuild,
    write_report,
)

_USAGE = 2


def report(run: str) -> int:
    """Write the report and return the exit code: 0 written, 1 without plots and report.html, 2 no readable run.

    The tables and the summary of a running job are left to its own processes.
    """
    try:
        run_dir = find_run(run, download=True)
        if (job := as_hub_job(run_dir)) is not None:  # the hub writes all other files
            summary = read_summary(run_dir) if job.read_status().has_ended else current_summary(run_dir)
            if not summary["run_id"]:
                print(f"error: {job.id} has not started; `fedcore why {run}` says why", file=sys.stderr)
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
    print("\n".join(closing(summary, [], page)))
    if page is None:
        print(f"note: plots and report.html need matplotlib; {INSTALL_HINT}", file=sys.stderr)
        return 1
    return 0
