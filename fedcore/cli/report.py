"""``fedcore report``: write the report of a job or of a study, and say where it is."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from fedcore.extension import require_extension
from fedcore.jobs.errors import FAILED, JobError
from fedcore.jobs.local.runs import mark_running
from fedcore.jobs.report import write_job_report
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.write_report import (
    INSTALL_HINT,
    can_draw,
    locked,
    read_summary,
    rebuild,
)
from fedcore.runs.locks import RunDirectoryLockedError, find_process
from fedcore.runs.model_files import publish_models_so_far
from fedcore.spec.loading import InvalidJobError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def report_job(job: Any, copy_dir: Path | None) -> int:
    """Write the report of a job, and return the exit code: 0, or 1 without plots and report.html.

    ``copy_dir`` receives the files of a job on a cluster.
    """
    run_dir = job.files() if copy_dir is None else job.files(copy_dir)
    current = job.summary()
    summary = read_summary(run_dir)
    if job.place != "local" and not summary.run_id:
        raise JobError(f"{job.name} has not started; `{job.command('why')}` says why")
    try:
        publish_models_so_far(run_dir)
        with ExitStack() as locks:
            # The tables and the summary are left to the job's own processes, while there are any.
            # A hub writes them for its jobs, and the copy of a job on a cluster has them already.
            is_idle_local_run = job.place == "local" and find_process(run_dir) is None
            if is_idle_local_run:
                locks.enter_context(locked(run_dir))
                summary = rebuild(run_dir)
            elif current.phase == "Queued":
                summary.phase = summary.reason = current.phase
                summary.message = "It is waiting in its queue."
            elif not current.has_ended:
                mark_running(summary)
            page = write_job_report(run_dir, summary) if can_draw() else None
    except (OSError, RunDirectoryLockedError) as error:
        raise JobError(f"the report cannot be written: {error}") from None
    print("\n".join(final_lines(summary, [], page)))
    return _check_plots()


def report_study(run_dirs: Sequence[Path], file: Path, title: str) -> int:
    """Write one report over several runs, and return the exit code as `report_job` does."""
    extension = require_extension("one report on several jobs")
    folders = dict.fromkeys(run_dir.resolve() for run_dir in run_dirs)
    try:
        notes = extension.write_study_report(list(folders), file, title)
    except (InvalidJobError, OSError, ValueError) as error:
        raise JobError(f"the study report cannot be written: {error}") from None
    print(*notes, f"Study report  {file}", sep="\n")
    return _check_plots()


def _check_plots() -> int:
    if can_draw():
        return 0
    print(f"note: plots and report.html need matplotlib; {INSTALL_HINT}", file=sys.stderr)
    return FAILED
