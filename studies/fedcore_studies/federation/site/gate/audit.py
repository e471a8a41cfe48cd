"""The audit log: one JSON line for each decision, request and message.

It holds unmasked replies, so other users cannot read it. Each line of a file has its number as
``line``, and the SHA-256 of the line before as ``previous``. The agent's lines also have
``sequence``, the number of the write that has put their content into the site's store.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import stat
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, NamedTuple, TypeAlias

import numpy as np

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.scratch import in_pieces
from fedcore._util.files.sync import sync_file
from fedcore.aggregation.tensors.request import REQUEST
from fedcore.aggregation.tensors.weights_file import WeightsFile

if TYPE_CHECKING:
    from collections.abc import Iterator

AUDIT = "audit.jsonl"
SMALL_BYTES = 8192
"""Requests and replies up to this size are recorded whole."""
_LOCK_SECONDS = 30.0
_BLOCK_BYTES = 2**16
_TAIL_BYTES = (2**14, 2**18, 2**22, 2**26)
"""How much of a log's end is searched for its last line, in successive attempts."""
_Decision: TypeAlias = Literal[
    "approved",
    "contested",
    "decided",
    "declined",
    "ended",
    "lost",
    "paused",
    "refused",
    "told",
    "waiting",
]
AuditEvent: TypeAlias = (
    Literal[
        "joined",
        "registered",
        "announced",
        "contributed",
        "summed",
        "left",
        "asked",
        "progressed",
        "answered",
        "sent",
        "failed",
    ]
    | _Decision
)


class ChainHead(NamedTuple):
    """The last line of a log, whose checksum depends on all lines before it."""

    line: int = 0
    sha256: str = ""


def guard_audit(path: Path, state_dir: Path) -> Path | GuardedPath:
    """Return the audit log for use outside of a worker, which may have replaced it with a link.

    Devices such as /dev/stdout are trusted.
    """
    if path.parent in {Path("/dev"), Path("/dev/fd")}:
        return path
    return GuardedPath.locate(path, state_dir)


def write_audit(
    path: Path | GuardedPath, event: AuditEvent, *, sync: bool = True, **more: Any
) -> None:
    """Add a line to an audit log.

    With ``sync``, wait until it and all earlier lines are on disk, or raise OSError.
    """
    entry = {"at": audit_time(), "event": event, **more}
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT
    if isinstance(path, GuardedPath):
        descriptor = path.open_descriptor(flags)
    elif path.exists() and not path.is_file():
        # A pipe or a terminal cannot be read back, so it has no chain.
        with path.open("a") as stream:
            stream.write(f"{json.dumps(entry)}\n")
        return
    else:
        descriptor = os.open(path, flags, 0o600)

    with os.fdopen(descriptor, "ab") as file:
        _lock(descriptor)
        status = os.fstat(descriptor)
        # Close the file to other users, if it is ours to change.
        if status.st_mode & stat.S_IRWXO and status.st_uid == os.geteuid():
            os.fchmod(descriptor, status.st_mode & ~stat.S_IRWXO)
        # Chain the entry to the last intact line.
        head = _find_head(descriptor, status.st_size)
        entry |= {"line": head.line + 1, "previous": head.sha256}
        # End a line that a full disk has cut short.
        if status.st_size and os.pread(descriptor, 1, status.st_size - 1) != b"\n":
            file.write(b"\n")
        file.write(f"{json.dumps(entry)}\n".encode())
        file.flush()
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # other writers need not wait for the disk
        if sync:
            sync_file(descriptor)


def _lock(descriptor: int) -> None:
    """Wait for other writers, but not for ever: the code of a job can take the lock too."""
    deadline = time.monotonic() + _LOCK_SECONDS
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(0.002)
    raise OSError(errno.EBUSY, "another process keeps it locked")


def _find_head(descriptor: int, size: int) -> ChainHead:
    for length in _TAIL_BYTES:
        start = max(0, size - length)
        for line in reversed(os.pread(descriptor, size - start, start).split(b"\n")):
            if entry := _parse(line):
                return _head_of(line, entry)
    return ChainHead()


def _parse(line: bytes) -> dict[str, Any] | None:
    """Return None for a line that a full disk has cut short. Nothing was sent on its basis."""
    with suppress(ValueError, RecursionError):
        entry = json.loads(line)
        if isinstance(entry, dict) and isinstance(entry.get("line"), int):
            return entry
    return None


def _head_of(line: bytes, entry: dict[str, Any]) -> ChainHead:
    return ChainHead(entry["line"], hashlib.sha256(line.removesuffix(b"\n")).hexdigest())


def _read_backward(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield a file's lines from the last to the first, each with the offset of its end."""
    start = end = file.seek(0, os.SEEK_END)
    unfinished = b""
    while start > 0:
        # The block grows with a long line, which would otherwise take quadratic time.
        size = min(start, max(_BLOCK_BYTES, len(unfinished)))
        start -= size
        block = os.pread(file.fileno(), size, start)
        unfinished, *lines = (block + unfinished).split(b"\n")
        for line in reversed(lines):
            yield end, line
            end -= len(line) + 1
    yield end, unfinished


def _find_sequence(line: bytes) -> int | None:
    sequence = (_parse(line) or {}).get("sequence")
    return sequence if isinstance(sequence, int) else None


def find_last_sequence(path: Path | GuardedPath) -> int:
    """Return the ``sequence`` of the agent's last line, or 0. Raise OSError."""
    if not _can_read_back(path):
        return 0
    with path.open("rb") as file:
        sequences = (_find_sequence(line) for _, line in _read_backward(file))
        return next(filter(None, sequences), 0)


def _can_read_back(path: Path | GuardedPath) -> bool:
    return isinstance(path, GuardedPath) or path.is_file()


def _skip_to(file: BinaryIO, after: int) -> ChainHead:
    """Move past the lines up to the write with this number, and return the last of them."""
    if after:
        for end, line in _read_backward(file):
            sequence = _find_sequence(line)
            if sequence is not None and sequence <= after:
                file.seek(end)
                return _head_of(line, json.loads(line))
    file.seek(0)
    return ChainHead()


def read_audit(path: Path | GuardedPath, after: int = 0) -> Iterator[dict[str, Any]]:
    """Yield the lines of a log, if it exists, that follow the store's write with this number."""
    if not _can_read_back(path):
        return
    with suppress(FileNotFoundError), path.open("rb") as file:
        _skip_to(file, after)
        yield from filter(None, map(_parse, file))


def read_chain(
    path: Path | GuardedPath, *job_ids: str, after: int = 0
) -> tuple[list[dict[str, Any]], ChainHead]:
    """Return the jobs' lines and the log's head. Raise ValueError if the chain is broken.

    Only the lines that follow the store's write with the number ``after`` are read and checked.
    """
    entries = []
    wanted = set(job_ids)
    with path.open("rb") as file:
        head = _skip_to(file, after)
        for line in file:
            entry = _parse(line)
            if entry is None:
                continue
            if entry["line"] != head.line + 1 or entry.get("previous") != head.sha256:
                raise ValueError(f"its chain breaks after line {head.line}")
            head = _head_of(line, entry)
            if str(entry.get("id")) in wanted:
                entries.append(entry)
    return entries, head


def audit_time(timestamp: float | None = None) -> str:
    """Format a Unix timestamp, by default the current time, for the audit log."""
    moment = datetime.now(UTC) if timestamp is None else datetime.fromtimestamp(timestamp, UTC)
    return moment.isoformat(timespec="seconds")


def describe_bytes(body: memoryview | None) -> dict[str, Any]:
    """Return the length and SHA-256 of a body, if there is one."""
    if body is None:
        return {}
    digest = hashlib.sha256()
    for piece in in_pieces(body):
        digest.update(piece)
    return {"bytes": body.nbytes, "sha256": digest.hexdigest()}


def describe_arrays(body: memoryview | None) -> dict[str, Any]:
    """Return the values in a safetensors file if it is small.

    An array with NaN or infinity, which JSON lacks, becomes text.
    """
    if body is None or body.nbytes > SMALL_BYTES:
        return {}
    arrays = {}
    for name, array in WeightsFile(bytearray(body)).tensors().items():
        if name != REQUEST and array.size:
            values = array if np.isfinite(array).all() else array.astype(str)
            arrays[name] = values.tolist()
    return {"arrays": arrays}
