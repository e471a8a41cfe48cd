"""A line of text on disk that is replaced several times a second."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

import xxhash

from fedcore._util.files.sync import sync_directory, sync_file, write_atomically

if TYPE_CHECKING:
    from pathlib import Path


class TwoSlotFile:
    """Two files that are overwritten alternately, so that a crash leaves either the new line or the
    one before.

    Unlike replacing a file, overwriting it takes one sync, which does not wait for the filesystem's
    journal.

    Parameters
    ----------
    path : Path
        The files have this name, followed by ``.0`` and ``.1``. Only their owner can read them.

    Attributes
    ----------
    line : bytes or None
        The latest line, or None if there has never been one.

    Raises
    ------
    ValueError
        Neither file is intact.
    """

    def __init__(self, path: Path) -> None:
        self._paths = [path.with_name(f"{path.name}.{slot}") for slot in range(2)]
        self._sizes = [0, 0]
        """Lengths of the files, once this object has created them."""
        found: list[tuple[int, bytes]] = []
        for one in self._paths:
            with suppress(FileNotFoundError):
                content, _, checksum = one.read_bytes().partition(b"\n")
                if checksum.rstrip() == _checksum(content):
                    number, _, line = content.partition(b" ")
                    found.append((int(number), line))
        if not found and any(one.exists() for one in self._paths):
            raise ValueError(f"{self._paths[0]} is damaged")
        self._number = max(found)[0] if found else -1
        self.line = max(found)[1] if found else None
        if found:  # its writer may have died before syncing it
            with self._paths[self._number % 2].open("rb") as file:
                sync_file(file.fileno())
            sync_directory(path.parent)

    def write(self, line: bytes) -> None:
        """Replace the line, and wait until it is on disk."""
        number = self._number + 1
        slot, content = number % 2, b"%d %s" % (number, line)
        content += b"\n" + _checksum(content)
        if len(content) > self._sizes[slot]:
            write_atomically(self._paths[slot], content.ljust(2 * len(content)), mode=0o600)
            sync_directory(self._paths[slot].parent)
            self._sizes[slot] = 2 * len(content)
        else:
            with self._paths[slot].open("r+b") as file:
                file.write(content.ljust(self._sizes[slot]))
                file.flush()
                (os.fdatasync if hasattr(os, "fdatasync") else sync_file)(file.fileno())
        self._number, self.line = number, line


def _checksum(content: bytes) -> bytes:
    return xxhash.xxh3_64_hexdigest(content).encode()
