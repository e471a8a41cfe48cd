"""Detect file changes, by fingerprint (mtime, size, inode) or by the SHA-256 of the content."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath


Fingerprint: TypeAlias = tuple[int, int, int] | None
"""None if the file does not exist."""


def fingerprint(path: Path) -> Fingerprint:
    """Return the fingerprint of a file.

    Take it before reading the file, so that no change is missed.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino


def strict_fingerprint(path: Path) -> tuple[int, ...] | None:
    """Return the fingerprint with the time of the last status change, which cannot be set back.

    A new hard link changes it too.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino


def hash_file(path: Path | GuardedPath) -> str:
    """Return the SHA-256 of a file in hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
