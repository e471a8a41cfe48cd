"""Worker tokens.

A token is valid for one attempt of one slot and is derived from the job's key, which workers never
see.

``worker-3.2.MAC`` is the token for attempt 2 of worker 3. The coordinator does not need to store
tokens, and a worker can claim neither another slot nor a later attempt of its own.
"""

from __future__ import annotations

import fcntl
import hashlib
import hmac
import os
import re
import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import sync_directory, sync_file
from fedcore._util.text import count
from fedcore.protocol.format_1 import upgrade_seed

if TYPE_CHECKING:
    from pathlib import Path


MIN_KEY_CHARS = 32
"""Minimum key length. A worker knows its own token, so it could find a shorter key by brute
force."""
_TOKEN = re.compile(r"worker-([0-9]{1,5})\.([0-9]{1,9})\.[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity that a token authenticates."""

    index: int
    attempt: int

    @property
    def name(self) -> str:
        """Name of the worker."""
        return f"worker-{self.index}"


def read_key(path: Path) -> str:
    """Read a key from its file.

    Raises
    ------
    ValueError
        The file cannot be used; the message names it and the problem.
    """
    try:
        key = path.read_text(encoding="utf-8").strip()
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ValueError(f"{path} is not a text file") from None
    if len(key) < MIN_KEY_CHARS:
        raise ValueError(
            f"{path} has {count(len(key), 'character')}, and a key needs {MIN_KEY_CHARS}; "
            "fedcore token creates one if the file is missing"
        )
    return key


def new_key() -> str:
    """Return a random key."""
    return secrets.token_urlsafe(MIN_KEY_CHARS)


def create_key(path: Path) -> bool:
    """Write a new key to its file, see `create_secret`."""
    return create_secret(path, f"{new_key()}\n".encode())


def read_or_create_key(path: Path) -> str:
    """Return the key in a file. The file and its folder are created if necessary.

    Raises
    ------
    ValueError
        The file cannot be used; the message names it and the problem.
    """
    _create_folder_of(path)
    create_key(path)
    return read_key(path)


def read_or_create_seed(path: Path) -> str:
    """Return the secret of random numbers in a file, which is created if necessary.

    Unlike a key, a wrong seed would go unnoticed, so the file has a checksum.

    Raises
    ------
    ValueError
        The file cannot be used; the message names it and the problem.
    """
    _create_folder_of(path)
    create_secret(path, dump_checked({"seed": new_key()}))
    try:
        return str(load_checked(upgrade_seed(path.read_bytes()))["seed"])
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{path}: it is damaged; restore it from a backup") from None


def _create_folder_of(path: Path) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None


def create_secret(path: Path, secret: bytes) -> bool:
    """Write a secret to a file that is missing or empty, and return whether it was written.

    Only its owner can read the file, and the secret is on disk when this returns. If several
    processes race, one of them writes it.

    Raises
    ------
    ValueError
        The file cannot be created; the message names it and the problem.
    """
    try:
        # Look before opening it for writing, because an existing secret may be read-only.
        if path.exists():
            is_empty_file = path.is_file() and path.stat().st_size == 0
            if not is_empty_file:
                return False
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        with os.fdopen(descriptor, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if file.read(1):  # another process was faster
                return False
            os.fchmod(file.fileno(), 0o600)  # an empty file may have had another mode
            file.write(secret)
            file.flush()
            sync_file(file.fileno())
        sync_directory(path.parent)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    return True


def make_token(key: str, index: int, attempt: int = 1) -> str:
    """Return the token of one attempt of a worker."""
    identity = f"worker-{index}.{attempt}"
    mac = hmac.new(key.encode(), identity.encode(), hashlib.sha256).hexdigest()
    return f"{identity}.{mac}"


def read_token(key: str, token: str) -> Identity | None:
    """Return the token's identity, or None if it was not created with this key.

    Runs in constant time.
    """
    match = _TOKEN.fullmatch(token)
    if match is None:
        return None
    identity = Identity(index=int(match[1]), attempt=int(match[2]))
    expected = make_token(key, identity.index, identity.attempt)
    return identity if hmac.compare_digest(expected, token) else None
