"""The audit log: one JSON line for each decision, request and message.

It holds unmasked replies, so other users cannot read it.
"""

from __future__ import annotations

import hashlib
import json
import os
import stat
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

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
_Decision: TypeAlias = Literal[
    "approved", "contested", "decided", "declined", "ended", "paused", "refused", "told", "waiting"
]
AuditEvent: TypeAlias = (
    _Decision
    | Literal["joined", "registered", "asked", "answered", "sent", "summed", "failed", "left"]
)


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
    line = json.dumps({"at": audit_time(), "event": event, **more})
    if isinstance(path, GuardedPath):
        is_file = True
        descriptor = path.open_descriptor(os.O_RDWR | os.O_APPEND | os.O_CREAT)
    else:
        is_file = path.is_file() or not path.exists()  # not a pipe or a terminal
        descriptor = os.open(
            path, (os.O_RDWR if is_file else os.O_WRONLY) | os.O_APPEND | os.O_CREAT, 0o600
        )
    with os.fdopen(descriptor, "ab") as file:
        status = os.fstat(file.fileno())
        if is_file and status.st_mode & stat.S_IRWXO and status.st_uid == os.geteuid():
            os.fchmod(file.fileno(), status.st_mode & ~stat.S_IRWXO)
        # By a full disk.
        is_torn = (
            is_file
            and status.st_size > 0
            and os.pread(file.fileno(), 1, status.st_size - 1) != b"\n"
        )
        file.write(b"\n" * is_torn + f"{line}\n".encode())
        file.flush()
        if is_file and sync:
            sync_file(file.fileno())


def read_audit(path: Path | GuardedPath) -> Iterator[dict[str, Any]]:
    """Yield the lines of an audit log, if it exists."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        for line in file:
            # A full disk has cut it short, so nothing was sent on its basis.
            with suppress(ValueError):
                yield dict(json.loads(line))


def audit_time(timestamp: float | None = None) -> str:
    """Format a Unix timestamp, by default the current time, for the audit log."""
    return (
        datetime.now(UTC) if timestamp is None else datetime.fromtimestamp(timestamp, UTC)
    ).isoformat(timespec="seconds")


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
    arrays = {
        name: array
        for name, array in WeightsFile(bytearray(body)).tensors().items()
        if name != REQUEST and array.size
    }
    return {
        "arrays": {
            name: (array if np.isfinite(array).all() else array.astype(str)).tolist()
            for name, array in arrays.items()
        }
    }
