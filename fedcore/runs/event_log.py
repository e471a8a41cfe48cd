"""Append events to events.jsonl, keep the tables up to date, and read them back after a restart."""

from __future__ import annotations

import os
import select
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64

from fedcore._util.files.sync import sync_file
from fedcore._util.process.log import log_event
from fedcore.protocol.events import (
    CheckpointWritten,
    ClientsEvaluated,
    ClockJumped,
    TaskSent,
    TaskSuperseded,
    UpdateReceived,
    VersionEvaluated,
    current_time,
)
from fedcore.protocol.reasons import Result
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.csv_files import TableFiles
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from datetime import datetime
    from pathlib import Path

    from fedcore.protocol.events import Event


_NOT_LOGGED = (TaskSent, TaskSuperseded, CheckpointWritten, ClientsEvaluated)
"""Events that go to the file but not to stderr, because they occur for every worker in every round,
or duplicate another event."""
_MIN_JUMP_SECONDS = 10.0
_SEARCH_BYTES = 65_536


class EventLog:
    """Appends events to events.jsonl, and keeps rounds.csv and updates.csv up to date.

    Parameters
    ----------
    run_dir : Path
        Directory of the run. An existing log is continued: an incomplete last line is removed, and
        ``resume`` is one higher.
    mirror : int or None
        File descriptor that each line is also written to, for a supervisor. It is dropped once its
        reader has gone.

    Attributes
    ----------
    watcher : callable or None
        Called with each new event.
    on_round : callable or None
        Called with each new row of rounds.csv.
    """

    def __init__(self, run_dir: Path, mirror: int | None = None) -> None:
        """Open the log for appending, and rebuild the tables from its past events."""
        self._path = run_dir / EVENTS
        self._mirror = mirror
        self._lines_to_mirror = b""
        self._unpublished_events: list[Event] = []
        self._clock_offset: float | None = None
        self.watcher: Callable[[Event], None] | None = None
        self.on_round: Callable[[Mapping[str, Any]], None] | None = None
        self._file = self._path.open("ab", buffering=0)
        _remove_incomplete_line(self._path)
        self._past_bytes = self._path.stat().st_size
        self._size_bytes = self._past_bytes
        self._digest = _hash_start(self._path, self._past_bytes)
        self.last: Event | None = None
        """The last event of earlier coordinators."""
        self.resume = 0
        self._seq = 0
        # `TableFiles` reads all past events here. As it does, `_replay` sets `last`, `resume` and
        # `_seq` from them, so that the log is read only once.
        self._tables = TableFiles(run_dir, self._replay())

    def _replay(self) -> Iterator[Event]:
        """Yield the past events and continue their numbering, so that the log is read once."""
        for event in self.past():
            self.last = event
            self.resume = event.resume + 1
            self._seq = event.seq + 1
            yield event

    def past(self, *kinds: type[Event]) -> Iterator[Event]:
        """Yield the events of earlier coordinators, or only those of some kinds.

        They are read from disk, so that memory stays flat.
        """
        return read_events(self._path, *kinds, size_bytes=self._past_bytes)

    @property
    def fingerprint(self) -> tuple[int, str]:
        """The size of the log in bytes, and its checksum. Each checkpoint stores them."""
        return self._size_bytes, self._digest.hexdigest()

    def begins_with(self, size_bytes: int, checksum: str) -> bool:
        """Return whether the log still has all that it had at an earlier `fingerprint`."""
        return _hash_start(self._path, size_bytes).hexdigest() == checksum

    def append(
        self,
        event: Event,
        *,
        resume: int | None = None,
        time: datetime | None = None,
        more: bool = False,
    ) -> Event:
        """Append an event and return it with its time and number.

        ``resume`` and ``time`` are given only for events that the previous coordinator could not
        write before it crashed.

        ``more`` says that further events follow, and defers work until the caller calls
        `flush_mirror` and `publish_events`. The supervisor then wakes once for several lines, and
        routine per-worker events reach the tables and watchers in one batch.

        Raises
        ------
        OSError
            The run directory cannot be written.
        """
        if time is None:
            time = self._read_clock()  # first appends a ClockJumped event, if the clock has jumped
        if resume is None:
            resume = self.resume
        event = event.model_copy(update={"time": time, "seq": self._seq, "resume": resume})
        line = event.to_line()
        self._write(line)
        self._size_bytes += len(line)
        self._digest.update(line)
        self._seq += 1

        is_routine = isinstance(event, TaskSent) or (
            isinstance(event, UpdateReceived) and event.result is Result.ACCEPTED
        )
        # Pass the event to the tables and the watchers, unless it may wait for the rest of its
        # batch.
        self._unpublished_events.append(event)
        may_wait = more and is_routine
        if not may_wait:
            self.publish_events()

        # Queue the line for the mirror. Only writes of up to PIPE_BUF bytes to a pipe are atomic,
        # so flush the queue first if the line would make it longer than that.
        if len(self._lines_to_mirror) + len(line) > select.PIPE_BUF:
            self.flush_mirror()
        self._lines_to_mirror += line
        if not more:
            self.flush_mirror()

        if not is_routine and not isinstance(event, _NOT_LOGGED):
            _log_to_stderr(event)
        return event

    def publish_events(self) -> None:
        """Pass the new events to the tables and the watchers.

        Raises
        ------
        OSError
            A table cannot be written.
        """
        events = self._unpublished_events
        self._unpublished_events = []
        rows = self._tables.feed(*events)
        if self.watcher is not None:
            for event in events:
                self.watcher(event)
        if self.on_round is not None:
            for row in rows:
                if row.table == "rounds":
                    self.on_round(row.values)

    def _read_clock(self) -> datetime:
        """Return the time of the next event.

        If the clock has jumped since the last one, log that first.
        """
        now = current_time()
        offset = now.timestamp() - monotonic()
        if self._clock_offset is not None:
            jump = offset - self._clock_offset
            if abs(jump) > _MIN_JUMP_SECONDS:
                self.append(ClockJumped(seconds=round(jump, 3)), time=now, more=True)
        self._clock_offset = offset
        return now

    def sync(self) -> None:
        """Sync the log to disk; called from the thread that writes a version."""
        sync_file(self._file.fileno())

    def close(self) -> None:
        """Close the files. If the disk is full, the tables are written again at the next start."""
        self.flush_mirror()
        try:
            with self._tables:
                self.publish_events()
        except OSError as error:
            log_event("tables_incomplete", error=str(error))
        self._file.close()

    def _write(self, line: bytes) -> None:
        """Append the whole line or nothing.

        A full disk may accept the first part of a line, which is then removed.
        """
        content = memoryview(line)
        written = 0
        try:
            while written < len(line):
                written += self._file.write(content[written:])
        except OSError:
            if written:
                with suppress(OSError):
                    size = os.fstat(self._file.fileno()).st_size
                    self._file.truncate(size - written)
            raise

    def flush_mirror(self) -> None:
        """Flush the pending lines to the mirror."""
        lines = self._lines_to_mirror
        self._lines_to_mirror = b""
        if self._mirror is None or not lines:
            return
        try:
            os.write(self._mirror, lines)
        except BlockingIOError:
            pass  # the reader is slow; it can find the lines in the file
        except OSError:
            self._mirror = None


def _log_to_stderr(event: Event) -> None:
    """Log an event without its nested fields, such as metrics, which would make the line long.

    An evaluation keeps its main metric and its loss, which show whether the model learns.
    """
    fields = {key: value for key, value in event.fields().items() if not isinstance(value, dict)}
    if isinstance(event, VersionEvaluated):
        shown = {event.main_metric, "loss"}
        fields["metrics"] = ",".join(
            f"{name}:{value:.6g}" for name, value in event.metrics.items() if name in shown
        )
    log_event(event.event, **fields)


def _hash_start(path: Path, size_bytes: int) -> xxh3_64:
    """Return the hash of so many bytes at the start of a file."""
    digest = xxh3_64()
    with path.open("rb") as file:
        while piece := file.read(min(_SEARCH_BYTES, size_bytes - file.tell())):
            digest.update(piece)
    return digest


def _remove_incomplete_line(path: Path) -> None:
    """Cut a file off after its last newline."""
    with path.open("rb+") as file:
        size = file.seek(0, os.SEEK_END)
        # Search backwards in blocks, because the log may be large.
        end = size
        while end > 0:
            start = max(end - _SEARCH_BYTES, 0)
            file.seek(start)
            newline = file.read(end - start).rfind(b"\n")
            if newline >= 0:
                end = start + newline + 1
                break
            end = start
        if end < size:
            file.truncate(end)
