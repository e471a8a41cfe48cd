"""A random secret that is kept in a file."""

from __future__ import annotations

import os
import secrets
from typing import TYPE_CHECKING

from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory, write_atomically

if TYPE_CHECKING:
    from pathlib import Path


def lasting_secret(file: Path) -> bytes:
    """Return the secret in a file. The first process that asks creates it, with 32 hex digits."""
    if not file.exists():
        for folder in file.parent.parent, file.parent:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = lock_file(file.with_name(".secret.lock"), seconds=60)
        if lock is None:
            raise TimeoutError(f"another process is still creating {file}")
        try:
            if not file.exists():
                write_atomically(file, secrets.token_hex(16), 0o600)
                sync_directory(file.parent.parent)
        finally:
            os.close(lock)
    return file.read_bytes()
