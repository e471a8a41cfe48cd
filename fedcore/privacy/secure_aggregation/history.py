"""A member's durable record of the sums that it has taken part in.

Training and evaluation are deterministic. Two sums from the same global model that differ by one
member would therefore reveal that member's values exactly, no matter which rounds the coordinator
assigns them to. So would two sums in which only one member trained for a different number of
epochs. A member uses this record to refuse both.

Processes of several versions may share the file without a lock, so each line has its own format,
and none is ever rewritten. A line of a later format begins with ``format`` and its number.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

from fedcore._util.files.sync import append_durably
from fedcore.client.errors import WorkerExitError
from fedcore.privacy.secure_aggregation import history_format_1

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

HISTORY_FORMAT = 2
"""Raise it with any change of a line, or of what its key is made from."""
UPDATES = ""
"""The name of a sum of updates in the history. A sum of metrics has the name of its metric."""
_FRACTION = "fraction"
_END = ";"
_LINE = re.compile(r"([0-9a-f]{32}) (.+) ([0-9a-f]{16})")
"""The key, the value, and the checksum of both."""
_LATER_FORMAT = re.compile(r"format (\d+) ")


class SumHistory:
    """The members of each sum that this worker has helped to unmask.

    A sum is identified by the SHA-256 of its global model, ``base``, and by ``what`` was added up.

    Parameters
    ----------
    path : Path, optional
        File to which one line is appended for each sum. Several processes may share it; the first
        line about a sum counts. Without it, nothing outlives the object.
    scope : str
        Only sums that were recorded with the same scope count.
    earlier_scope : str, optional
        What format 1 had in its place, if that was another.
    """

    def __init__(
        self, path: Path | None = None, scope: str = "", earlier_scope: str | None = None
    ) -> None:
        self._path = path
        self._scope = scope
        self._earlier_scope = earlier_scope or scope
        self._entries: dict[str, str] = {}
        self._read_bytes = 0

    def members(self, base: str, what: str = UPDATES) -> tuple[int, ...]:
        """Return the members of an earlier sum, or an empty tuple if there was none."""
        indexes = self._find(base, what).split()
        return tuple(map(int, indexes))

    def add(self, base: str, sums: Mapping[str, Collection[int]]) -> None:
        """Record the members of these sums, durably."""
        entries = {}
        for what, members in sums.items():
            entries[self._key(base, what)] = " ".join(map(str, sorted(members)))
        self._append(entries)

    def fraction(self, base: str) -> float | None:
        """Return the fraction of the work in this worker's first upload from a model, if any."""
        recorded = self._find(base, _FRACTION)
        return float(recorded) if recorded else None

    def add_fraction(self, base: str, fraction: float) -> None:
        """Record the fraction of the work in an upload, durably."""
        self._append({self._key(base, _FRACTION): repr(fraction)})

    def adopt(self, earlier_base: str, base: str, what: str) -> None:
        """Record the members of a sum that format 1 has stored under another base, if any.

        Raise `WorkerExitError` if ``base`` requires other members, so that no set is safe.
        """
        members = self.members(earlier_base, what)
        if not members:
            return
        self.add(base, {what: members})
        if self.members(base, what) != members:
            raise WorkerExitError.invalid(
                "this worker has made the job's sums across sites with different members before; "
                "start a job with another seed"
            )

    def _find(self, base: str, what: str) -> str:
        earlier = self._get(_key(self._earlier_scope, base, what))
        return earlier or self._get(self._key(base, what))

    def _get(self, key: str) -> str:
        """Return the first value that any process has recorded for a key, or an empty string."""
        if key not in self._entries:
            self._read_new_lines()
        return self._entries.get(key, "")

    def _read_new_lines(self) -> None:
        if self._path is None or _size(self._path) <= self._read_bytes:
            return
        with self._path.open("rb") as file:
            file.seek(self._read_bytes)
            content = file.read()
        for line in content.decode("ascii", "replace").split("\n"):
            self._read_line(line)
        # Another process may still be writing the last line, so read that again the next time.
        self._read_bytes += content.rfind(_END.encode()) + 1

    def _read_line(self, line: str) -> None:
        """Take the entry of a line. Raise `WorkerExitError` if it is damaged."""
        match = _LINE.match(line)
        if match is not None:
            key, value, checksum = match.groups()
            if checksum == _checksum(key, value):
                self._entries.setdefault(key, value)
                return
        if earlier := history_format_1.parse_line(line):
            self._entries.setdefault(*earlier)
            return
        if later := _LATER_FORMAT.match(line):
            raise WorkerExitError.invalid(
                f"{self._path} has a line of format {later[1]}, which this FedCore cannot read. "
                "Nothing was changed. Use the FedCore that wrote it"
            )
        # A line that a crash has cut short can be ignored, because the worker never acted on it.
        if line.endswith(_END):
            raise WorkerExitError.invalid(
                f"{self._path} is damaged; restore it from a backup, because without it, this "
                "worker could join a second sum that reveals its values"
            )

    def _append(self, entries: Mapping[str, str]) -> None:
        """Record the entries whose keys have no value yet."""
        new_entries = {key: value for key, value in entries.items() if not self._get(key)}
        if self._path is None:
            self._entries |= new_entries
        elif new_entries:
            # They count only once they are read back, because another process may have come first.
            # The leading newline separates them from a line that a crash has cut short.
            lines = [
                f"\n{key} {value} {_checksum(key, value)}{_END}"
                for key, value in new_entries.items()
            ]
            append_durably(self._path, "".join(lines))

    def _key(self, base: str, what: str) -> str:
        return _key(self._scope, base, what)


def _key(scope: str, base: str, what: str) -> str:
    return hashlib.sha256(f"{scope}\n{base}\n{what}".encode()).hexdigest()[:32]


def _checksum(key: str, value: str) -> str:
    return xxh3_64_hexdigest(f"{key} {value}".encode())


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
