"""Read new events from the events.jsonl of a running job."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.sync import sync_file
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_event
from fedcore.runs.formats.migration import find_line_upgrade

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from typing import BinaryIO

    from fedcore.protocol.events import Event


class EventTail:
    """Reads events that are added after its creation, or all with ``from_start``.

    An incomplete last line is ignored, because the next coordinator removes it. That coordinator
    may also drop the last events, if it restores the log from a bucket.
    """

    def __init__(self, run_dir: Path, *, from_start: bool = False) -> None:
        self._path = run_dir / EVENTS
        self._offset = 0
        self._last_line = b""
        if not from_start:
            self._skip_to_end()

    def read(self) -> Iterator[Event]:
        """Yield the new events, oldest first. Only one at a time is in memory."""
        try:
            file = self._path.open("rb")
        except FileNotFoundError:
            return
        with file:
            upgrade = find_line_upgrade(self._path.parent)
            last_returned = self._rewind_if_replaced(file)
            for line in self._take_lines(file):
                event = read_event(upgrade(line))
                if event is None:
                    continue
                # A replaced log is read from its start, so skip what the caller has already got.
                if last_returned is None or event.time > last_returned.time:
                    yield event

    def _skip_to_end(self) -> None:
        """Pass over all complete lines, without parsing them."""
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            self._rewind_if_replaced(file)
            for _line in self._take_lines(file):
                pass

    def _rewind_if_replaced(self, file: BinaryIO) -> Event | None:
        """Start over if the log was replaced, and then return the last event that was read."""
        # If the last line that was read is no longer in its place, the log was replaced.
        file.seek(self._offset - len(self._last_line))
        if file.read(len(self._last_line)) == self._last_line:
            return None
        last_returned = read_event(self._last_line)
        self._offset = 0
        self._last_line = b""
        return last_returned

    def _take_lines(self, file: BinaryIO) -> Iterator[bytes]:
        """Yield the new complete lines. An incomplete line is read again by the next call."""
        # Stop at the present end, so that a fast writer cannot keep the caller here.
        end = file.seek(0, os.SEEK_END)
        file.seek(self._offset)
        while self._offset < end:
            line = file.readline(end - self._offset)
            if not line.endswith(b"\n"):
                return
            self._offset += len(line)
            self._last_line = line
            yield line

    def append_after(self, line: bytes) -> None:
        """Append a line, or nothing if that fails. Only allowed while no coordinator is running.

        Raises
        ------
        OSError
            The file cannot be written.
        """
        self._skip_to_end()
        with self._path.open("ab", buffering=0) as file:
            file.truncate(self._offset)  # removes an incomplete line
            try:
                rest = memoryview(line)
                while rest:
                    written = file.write(rest)
                    rest = rest[written:]
                sync_file(file.fileno())
            except OSError:
                file.truncate(self._offset)
                raise
