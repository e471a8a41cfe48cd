"""A job's results at a site. Workers can write to the job's folder, so no link in it is followed, and its files are untrusted."""

from __future__ import annotations

import os
import stat
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import MODEL, RESULTS, STATE
from fedcore.reporting.results import parse_table
from fedcore.shipping.archive import MAX_UNPACKED_BYTES
from fedcore.simulation.baselines.site_report import COMPARISON, SiteComparison
from fedcore.sites.job_folder import VALIDATION

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.reporting.html_page import Table

_MAX_TABLES, _MAX_TABLE_BYTES = 12, 2_000_000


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


@contextmanager
def open_below(root: Path, *names: str) -> Iterator[int]:
    """Yield a descriptor of a file or folder below ``root``. Raise OSError if it is missing, or if one of the names is a link."""
    with ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(root, os.O_RDONLY))
        for name in names:
            if name == ".." or "/" in name or "\0" in name:
                raise FileNotFoundError(name)
            stack.callback(os.close, descriptor := os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=descriptor))
        yield descriptor


def read_below(root: Path, *names: str, max_bytes: int = MAX_UNPACKED_BYTES) -> bytes:
    """Return the content of a regular file. Raise OSError as `open_below` does, or if it is anything else or too large."""
    with open_below(root, *names) as descriptor:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_size > max_bytes:
            raise FileNotFoundError(names[-1])
        return os.read(descriptor, status.st_size)


def read_results(state_dir: Path, job_id: str) -> JobResults:
    """Return the results that have arrived. Whatever cannot be read is left out."""
    results = JobResults(_list_files(state_dir, job_id, RESULTS))
    with suppress(OSError):
        content = read_below(state_dir, job_id, VALIDATION, max_bytes=_MAX_TABLE_BYTES)
        results.validation = parse_table(Path("result_on_your_records"), content)
    for name in [name for name in results.files if name.endswith(".csv")][:_MAX_TABLES]:
        with suppress(OSError):
            if table := parse_table(Path(name), read_below(state_dir, job_id, RESULTS, name, max_bytes=_MAX_TABLE_BYTES)):
                results.tables.append(table)
    for path in sorted((state_dir / job_id / STATE).glob(f"*/{COMPARISON}")):
        with suppress(OSError, ValueError):
            content = read_below(state_dir, *path.relative_to(state_dir).parts, max_bytes=_MAX_TABLE_BYTES)
            comparison = SiteComparison.model_validate_json(content)
            results.comparison += comparison.tables()
            results.notes += comparison.notes
    if MODEL in _list_files(state_dir, job_id):
        results.model = Path(job_id, MODEL)
    return results


def _list_files(root: Path, *names: str) -> dict[str, int]:
    with suppress(OSError), open_below(root, *names) as folder, os.scandir(folder) as entries:
        files = [one for one in entries if one.is_file(follow_symlinks=False) and one.name.isprintable()]
        return dict(sorted((one.name, one.stat(follow_symlinks=False).st_size) for one in files))
    return {}
