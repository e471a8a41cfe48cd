"""A job's results at a site.

Workers can write to the job's folder, so no link in it is followed, and its files are untrusted.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.protocol.run_files import MODEL, RESULTS, STATE
from fedcore.reporting.baseline_comparison import COMPARISON, SiteComparison
from fedcore.reporting.strategy_files import parse_table
from fedcore_studies.federation.site.job_folder import VALIDATION

if TYPE_CHECKING:
    from fedcore.reporting.html_page import Table

_MAX_TABLES = 12
_MAX_TABLE_BYTES = 2_000_000


@dataclass(slots=True)
class JobResults:
    """What the History page shows below a receipt."""

    files: dict[str, int] = field(default_factory=dict)
    """Size in bytes of each file from the hub."""
    tables: list[Table] = field(default_factory=list)
    validation: Table | None = None
    """The site's own result in a job that only evaluates."""
    comparison: list[Table] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """About the comparison."""
    model: Path | None = None


def read_results(state_dir: Path, job_id: str) -> JobResults:
    """Return the results that have arrived. Whatever cannot be read is left out."""
    folder = GuardedPath(state_dir) / job_id
    results = JobResults(_list_files(folder / RESULTS))
    with suppress(OSError):
        content = (folder / VALIDATION).read_bytes(_MAX_TABLE_BYTES)
        results.validation = parse_table(Path("result_on_your_records"), content)
    for name in [name for name in results.files if name.endswith(".csv")][:_MAX_TABLES]:
        with suppress(OSError):
            content = (folder / RESULTS / name).read_bytes(_MAX_TABLE_BYTES)
            if table := parse_table(Path(name), content):
                results.tables.append(table)
    worker_folders = []
    with suppress(OSError):
        worker_folders = (folder / STATE).list_folders()
    for worker_folder in worker_folders:
        with suppress(OSError, ValueError):
            comparison = SiteComparison.model_validate_json(
                (worker_folder / COMPARISON).read_bytes(_MAX_TABLE_BYTES)
            )
            results.comparison += comparison.tables()
            results.notes += comparison.notes
    if MODEL in _list_files(folder):
        results.model = Path(job_id, MODEL)
    return results


def _list_files(folder: GuardedPath) -> dict[str, int]:
    try:
        return {name: size for name, size in folder.list_files().items() if name.isprintable()}
    except OSError:
        return {}
