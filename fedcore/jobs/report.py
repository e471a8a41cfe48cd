"""Write the report of a job, with what a study adds to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.extension import find_extension
from fedcore.reporting.write_report import read_spec, write_report

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.runs.summary import RunSummary


def write_job_report(run_dir: Path, summary: RunSummary) -> Path:
    """Write the report of any job, and return its path. Raise like `write_report`."""
    spec = read_spec(run_dir)
    # Without the extension, the report of a study's job still has its rounds and metrics.
    extension = find_extension() if spec is not None and spec.needs_studies else None
    if extension is None:
        return write_report(run_dir, summary)
    return extension.write_job_report(run_dir, summary)
