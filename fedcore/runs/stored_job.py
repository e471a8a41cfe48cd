"""The copy of a job in its run directory, from which ``fedcore resume`` starts it again.

Its first line is a comment with a checksum of the rest, and with the run's ID.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

from fedcore._util.files.sync import write_atomically
from fedcore.protocol.run_files import JOB
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.formats.migration import read_run_file
from fedcore.spec.loading import dump_job, load_job

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec import FederatedJob


def store_job(run_dir: Path, job: FederatedJob, run_id: str) -> None:
    """Write a run's job. ``run_id`` is empty until its first coordinator has chosen one."""
    body = dump_job(job).encode()
    write_atomically(run_dir / JOB, _first_line(body, run_id) + b"\n" + body)


def load_stored_job(run_dir: Path) -> FederatedJob:
    """Return the job with which a run was last started, or raise `InvalidJobError`."""
    try:
        text = read_run_file(run_dir, JOB).decode()
    except (OSError, UnicodeDecodeError):
        text = None  # the loader says what is wrong with the file
    return load_job(run_dir / JOB, text=text)


def has_intact_job(run_dir: Path) -> bool:
    """Return whether a run's job is as `store_job` has written it for this run."""
    try:
        first_line, _, body = read_run_file(run_dir, JOB).partition(b"\n")
    except OSError:
        return False
    # The first coordinator may have stopped before it stored or logged the ID.
    without_id = _first_line(body, "")
    logged_id = read_run_id(run_dir)
    if not logged_id:
        return first_line.startswith(without_id)
    return first_line in {without_id, _first_line(body, logged_id)}


def _first_line(body: bytes, run_id: str) -> bytes:
    run = f", run {run_id}" if run_id else ""
    return f"# checksum {xxh3_64_hexdigest(body)}{run}".encode()
