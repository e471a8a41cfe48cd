"""Read new events from the events.jsonl of a running job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.sync import sync_file
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_event

if TYPE_CHECKING:
    from pathlib import Path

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
            self.read()

    def read(self) -> list[Event]:
        """Return the new events, oldest first."""
        try:
            with self._path.open("rb") as file:
                # If the last line that was read is no longer in its place, the log was replaced.
                file.seek(self._offset - len(self._last_line))
                is_replaced = file.read(len(self._last_line)) != self._last_line
                if is_replaced:
                    file.seek(0)
                added = file.read()
        except FileNotFoundError:
            return []

        last_returned = None
        if is_replaced:
            last_returned = read_event(self._last_line)
            self._offset = 0
            self._last_line = b""

        # Consume only complete lines. An incomplete line is read again by the next call.
        complete_bytes = added.rfind(b"\n") + 1
        lines = added[:complete_bytes].splitlines(keepends=True)
        self._offset += complete_bytes
        if lines:
            self._last_line = lines[-1]

        events = [event for event in map(read_event, lines) if event is not None]
        if last_returned is None:
            return events
        # A replaced log is read from its start, so skip what the caller has already got.
        return [event for event in events if event.time > last_returned.time]

    def append_after(self, line: bytes) -> None:
        """Append a line, or nothing if that fails. Only allowed while no coordinator is running.

        Raises
        ------
        OSError
            The file cannot be written.
        """
        # Reading advances `_offset` to the end of the last complete line. The events are not
        # needed.
        self.read()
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
