"""The ends of the logs of workers that have failed on a cluster, which outlive their pods.

A worker has its whole log in a folder on its own volume, and the run directory has the frames.
A log may quote the data, so only ``logs`` and ``why`` read these files.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_repeated
from fedcore._util.text import printable_lines
from fedcore.protocol.messages import MAX_LOG_BYTES
from fedcore.protocol.run_files import FAILURE_LOGS

if TYPE_CHECKING:
    from pathlib import Path

MAX_LOGS = 100
FILE_NAME = re.compile(r"worker-([0-9]{1,5})-([0-9]{1,9})\.log")


class WorkerAttempt(NamedTuple):
    """One attempt of a worker, which on a cluster is one pod."""

    worker: int
    """The worker's index."""
    number: int

    def __str__(self) -> str:
        return f"worker-{self.worker}-{self.number}"


def store_failure_log(run_dir: Path, attempt: WorkerAttempt, log: bytes) -> bool:
    """Store the end of a log in place of the worker's earlier one. Return whether it is new.

    Raises
    ------
    OSError
        It cannot be written.
    """
    files = _list_files(run_dir)
    of_worker = [stored for stored in files if stored.worker == attempt.worker]
    # Each attempt gets to write once, however often it calls.
    if any(stored.number >= attempt.number for stored in of_worker):
        return False

    folder = run_dir / FAILURE_LOGS
    folder.mkdir(exist_ok=True)
    write_atomically(folder / f"{attempt}.log", _clean(log), mode=0o640)
    # A worker cuts its log itself, so one that fills the limit has lost its beginning too.
    if len(log) >= MAX_LOG_BYTES:
        log_repeated("log_cut", "", log=str(attempt), kept_bytes=MAX_LOG_BYTES)

    # Delete the worker's earlier log, and the oldest of the others if there are too many.
    for stored in of_worker:
        files.pop(stored).unlink()
    newest_first = sorted(files.values(), key=lambda file: file.stat().st_mtime_ns, reverse=True)
    for file in newest_first[MAX_LOGS - 1 :]:
        file.unlink()
        log_repeated("log_deleted", "", log=file.stem, kept_logs=MAX_LOGS)
    return True


def read_failure_logs(run_dir: Path) -> dict[WorkerAttempt, list[str]]:
    """Return the lines of each log, in the order of the workers. They are safe to print."""
    files = _list_files(run_dir)
    return {attempt: _clean(files[attempt].read_bytes()).splitlines() for attempt in sorted(files)}


def _list_files(run_dir: Path) -> dict[WorkerAttempt, Path]:
    files = {}
    for file in (run_dir / FAILURE_LOGS).glob("*.log"):
        if match := FILE_NAME.fullmatch(file.name):
            files[WorkerAttempt(int(match[1]), int(match[2]))] = file
    return files


def _clean(log: bytes) -> str:
    """Return the end of an untrusted log, with its control characters escaped."""
    lines = printable_lines(log[-MAX_LOG_BYTES:].decode(errors="replace"))
    text = "".join(f"{line}\n" for line in lines)
    # Escaping makes it longer.
    return text.encode()[-MAX_LOG_BYTES:].decode(errors="ignore")
