"""A member's durable record of the sums that it has taken part in.

Training and evaluation are deterministic. Two sums from the same global model that differ by one
member would therefore reveal that member's values exactly, no matter which rounds the coordinator
assigns them to. So would two sums in which only one member trained for a different number of
epochs. A member uses this record to refuse both.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING

from fedcore._util.files.sync import append_durably

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

UPDATES = ""
"""The name of a sum of updates in the history. A sum of metrics has the name of its metric."""
_EPOCHS = "epochs"
_END = ";"
_LINE = re.compile(f"^([0-9a-f]{{32}}) (.+){_END}$", re.MULTILINE)
"""Matches only complete lines. One that a crash cut short can be ignored, because the worker never
acted on it."""


class SumHistory:
    """The members of each sum that this worker has helped to unmask, by global model and by what
    was added up.

    Parameters
    ----------
    path : Path, optional
        File to which one line is appended for each sum. Several processes may share it; the first
        line about a sum counts. Without it, nothing outlives the object.
    scope : str
        Only sums that were recorded with the same scope count.
    """

    def __init__(self, path: Path | None = None, scope: str = "") -> None:
        self._path = path
        self._scope = scope
        self._entries: dict[str, str] = {}
        self._read_bytes = 0

    def members(self, base: str, what: str = UPDATES) -> tuple[int, ...]:
        """Return the members of an earlier sum from the global model with this SHA-256, or an empty
        tuple.
        """
        return tuple(map(int, self._get(self._key(base, what)).split()))

    def add(self, base: str, sums: Mapping[str, Collection[int]]) -> None:
        """Record the members of these sums, durably."""
        self._append(
            {
                self._key(base, what): " ".join(map(str, sorted(members)))
                for what, members in sums.items()
            }
        )

    def epochs(self, base: str) -> float:
        """Return the epochs of this worker's first upload from a global model, or 0."""
        return float(self._get(self._key(base, _EPOCHS)) or 0)

    def add_epochs(self, base: str, epochs: float) -> None:
        """Record the epochs of an upload, durably."""
        self._append({self._key(base, _EPOCHS): repr(epochs)})

    def _get(self, key: str) -> str:
        if (
            key not in self._entries
            and self._path is not None
            and _size(self._path) > self._read_bytes
        ):
            with self._path.open("rb") as file:
                file.seek(self._read_bytes)
                complete = b"".join(file.read().rpartition(_END.encode())[:2])
            self._read_bytes += len(complete)
            for found, value in _LINE.findall(complete.decode("ascii", "replace")):
                self._entries.setdefault(found, value)
        return self._entries.get(key, "")

    def _append(self, entries: Mapping[str, str]) -> None:
        new = {key: value for key, value in entries.items() if not self._get(key)}
        if self._path is None:
            self._entries |= new
        elif new:
            append_durably(
                self._path, "".join(f"\n{key} {value}{_END}" for key, value in new.items())
            )

    def _key(self, base: str, what: str) -> str:
        return hashlib.sha256(f"{self._scope}\n{base}\n{what}".encode()).hexdigest()[:32]


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
