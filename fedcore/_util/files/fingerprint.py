"""Detect file changes, by fingerprint (mtime, size, inode) or by the SHA-256 of the content."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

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


def hash_listing(paths: Iterable[Path]) -> str:
    """Return a checksum of the names and sizes of all files at or below these paths."""
    digest = hashlib.sha256()
    for path in paths:
        for file in _list_files(path):
            with suppress(OSError):  # it is gone, or cannot be read
                digest.update(os.fsencode(f"{file.relative_to(path)}\0{file.stat().st_size}\0"))
    return digest.hexdigest()


def _list_files(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    for folder, subfolders, names in os.walk(path):
        subfolders.sort()  # this decides the order of the walk
        for name in sorted(names):
            yield Path(folder, name)
