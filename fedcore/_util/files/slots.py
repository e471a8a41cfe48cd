"""A line of text on disk that is replaced several times a second."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import xxhash

from fedcore._util.files.sync import sync_directory, sync_file, write_atomically

if TYPE_CHECKING:
    from pathlib import Path


class TwoSlotFile:
    """Two files that are overwritten in turn, so that a crash leaves the new or the previous line.

    Unlike replacing a file, overwriting it takes one sync, which does not wait for the filesystem's
    journal. Each file has a sequence number and the line, then a checksum, then padding.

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
        """Read both files (the slots), and take the line with the higher sequence number."""
        self._paths = [path.with_name(f"{path.name}.{slot}") for slot in range(2)]
        self._sizes = [0, 0]
        """Length of each file, or 0 until this object has written it."""
        self._sequence_number = -1
        """Sequence number of the latest line. Even numbers go to the first file."""
        self.line: bytes | None = None

        # Each intact file gives a pair of its sequence number and its line.
        entries = [entry for entry in map(_read_slot, self._paths) if entry is not None]
        if entries:
            self._sequence_number, self.line = max(entries)
            # Sync the file with that line, because its writer may have died before syncing it.
            with self._paths[self._sequence_number % 2].open("rb") as file:
                sync_file(file.fileno())
            sync_directory(path.parent)
        elif any(slot_path.exists() for slot_path in self._paths):
            raise ValueError(f"{self._paths[0]} is damaged")

    def write(self, line: bytes) -> None:
        """Replace the line, and wait until it is on disk."""
        number = self._sequence_number + 1
        slot = number % 2
        path = self._paths[slot]
        entry = b"%d %s" % (number, line)
        content = entry + b"\n" + _checksum(entry)

        if len(content) > self._sizes[slot]:
            # This object has not written the file yet, or the line has outgrown it. Recreate it
            # with room to spare, so that later lines do not change its length.
            size = 2 * len(content)
            write_atomically(path, content.ljust(size), mode=0o600)
            self._sizes[slot] = size
        else:
            with path.open("r+b") as file:
                file.write(content.ljust(self._sizes[slot]))
                file.flush()
                sync = getattr(os, "fdatasync", sync_file)  # macOS lacks fdatasync
                sync(file.fileno())
        self._sequence_number = number
        self.line = line


def _read_slot(path: Path) -> tuple[int, bytes] | None:
    """Return the sequence number and the line in a file, or None if it is missing or damaged."""
    try:
        entry, _, checksum = path.read_bytes().partition(b"\n")
    except FileNotFoundError:
        return None
    if checksum.rstrip() != _checksum(entry):
        return None
    number, _, line = entry.partition(b" ")
    return int(number), line


def _checksum(content: bytes) -> bytes:
    return xxhash.xxh3_64_hexdigest(content).encode()
