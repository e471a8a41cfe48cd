"""``fedcore report``: write the tables, summary, plots and report.html of a run from its events."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path
from typing import Any

from fedcore.cli.bucket import S3, copy_from_bucket
from fedcore.protocol.reasons import Phase
from fedcore.report.run_directory import RunDirectoryLockedError, find_process
from fedcore.report.write_report import (
    INSTALL_HINT,
    NoRunError,
    can_draw,
    check_run_dir,
    locked,
    newest_run,
    read_summary,
    rebuild,
    write_report,
)
from fedcore.views.final_message import closing

_USAGE = 2
_LATEST = "latest"
_RUNS = Path("runs")


def report(run: str) -> int:
    """Write the report and return the exit code: 0 written, 1 without plots and report.html, 2 no readable run.

    The tables and the summary of a running job are left to its own processes.
    """
    try:
        run_dir = find_run(run, download=True)
        if find_process(run_dir) is None:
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
        print(f"note: plots and report.html need matplotlib and jinja2; {INSTALL_HINT}", file=sys.stderr)
        return 1
    return 0


def current_summary(run_dir: Path) -> dict[str, Any]:
    """Return the summary of a run, which may be running."""
    summary = read_summary(run_dir)
    if find_process(run_dir) is not None:
        summary |= {"phase": str(Phase.RUNNING), "message": f"It was still running at {datetime.now().astimezone():%H:%M:%S}."}
    return summary


def find_run(text: str, *, download: bool = False) -> Path:
    """Return a run directory, given its path, its name in ./runs, or ``latest`` for the newest one there.

    With ``download``, an ``s3://`` location is accepted too, and copied to ./runs.

    Raises
    ------
    NoRunError
        It does not exist, or is not a run directory.
    """
    if text.startswith(S3):
        if not download:
            raise NoRunError(f"this command needs a run on this computer; for {text}, use `fedcore why` or `fedcore report`")
        return copy_from_bucket(text, _RUNS / ("s3-" + text.removeprefix(S3).strip("/").replace("/", "-")))
    path = Path(text)
    if text == _LATEST and not path.exists():
        newest = newest_run(_RUNS)
        if newest is None:
            raise NoRunError(f"no run found in {_RUNS}/; `fedcore run` starts one")
        path = newest
    elif not path.exists():
        path = _RUNS / text
        if not path.exists():
            raise NoRunError(f"{text} does not exist; `fedcore list` shows the runs in {_RUNS}/")
    check_run_dir(path)
    return path
