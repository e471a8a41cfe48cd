"""Decide when a task has stalled (``task.stallSeconds``), so that the watchdog can restart it.

All times are on the watchdog's clock, which stands still while the machine or the processes are
suspended, and ignores the time of day.
"""

from __future__ import annotations

import ctypes
import json
import mmap
import uuid
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh3_64_hexdigest

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import write_atomically

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path
    from threading import Event

FIRST_SECONDS = 3600.0
MIN_SECONDS = 60.0
FACTOR = 10.0
MAX_TICK_SECONDS = 0.5
"""The most that the clock advances between two checks of the watchdog. A longer gap means that the
watchdog was suspended, and probably the worker too.
"""
_MAX_KILLS = 32
_MARGIN = 1.5
"""Safety factor for undoing a doubling: the halved limit must still exceed the longest silence of a
completed call by this much."""


class StallRecord(NamedTuple):
    """The timing history of one kind of call to the task, such as training."""

    longest: float | None = None
    """Duration of the longest completed call, in seconds; None before the first."""
    kills: int = 0
    """Number of times that the limit is doubled. Each kill adds one."""

    def limit(self, stall_seconds: int | None, deadline_seconds: float = 0.0) -> float:
        """Return how many seconds the next call may go without progress before it is killed.

        ``stall_seconds`` is the job's setting, and ``deadline_seconds`` the time that the
        coordinator allows for the call.
        """
        if stall_seconds:
            seconds: float = stall_seconds
        elif self.longest is None:
            # Nothing is known about a first call, unless the job expects it to be long.
            seconds = max(FIRST_SECONDS, deadline_seconds)
        else:
            seconds = max(FACTOR * self.longest, MIN_SECONDS)
        return seconds * 2.0**self.kills

    def busy_limit(self, stall_seconds: int | None, deadline_seconds: float = 0.0) -> float:
        """Return the `limit` for a call that keeps computing or printing.

        It may do what no earlier call has done, such as a rare validation. So it gets at least the
        time of a first call.
        """
        as_first_call = self._replace(longest=None).limit(stall_seconds, deadline_seconds)
        return max(as_first_call, self.limit(stall_seconds, deadline_seconds))

    def after_kill(self) -> StallRecord:
        """Return the record after a kill."""
        return self._replace(kills=min(self.kills + 1, _MAX_KILLS))

    def after_call(self, seconds: float, silence: float, stall_seconds: int | None) -> StallRecord:
        """Return the record after a completed call.

        The call took ``seconds``, and went at most ``silence`` seconds without progress.
        Doublings that this call did not need are undone. Otherwise the occasional hangs of a long
        study would add up to a limit of years.
        """
        record = StallRecord(max(self.longest or 0.0, seconds), self.kills)
        while record.kills and record.limit(stall_seconds) / 2 > _MARGIN * silence:
            record = record._replace(kills=record.kills - 1)
        return record


@lru_cache(maxsize=1)  # they rarely change
def _parse_records(text: bytes) -> Mapping[str, StallRecord]:
    return {name: StallRecord(*values) for name, values in json.loads(text or b"{}").items()}


class _Shared(ctypes.Structure):
    """Memory that the watchdog shares with each process of its worker.

    Unlike a file, it also works on a full disk.
    """

    _fields_ = (
        ("clock", ctypes.c_double),
        ("progress_at", ctypes.c_double),
        ("longest_silence", ctypes.c_double),  # time without progress in the current work
        ("limit", ctypes.c_double),  # 0 while nothing is watched
        ("busy_limit", ctypes.c_double),
        ("action", ctypes.c_char * 80),
        ("records", ctypes.c_char * 4000),  # as JSON
        ("run", ctypes.c_char * 17),  # a hash of the ID of the run that the records are about
    )


class StallTimer:
    """Measures the time since a worker's last progress.

    Create it before the fork; the watchdog calls `advance` and `note_kill`.

    Parameters
    ----------
    path : Path, optional
        File that preserves the records across restarts of the watchdog itself.

    Attributes
    ----------
    instance : str
        Identifies the worker to the coordinator. A restarted process has the same one, so it
        replaces its predecessor at once.
    stalled : str
        Why the previous process was killed, or "" if none was.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._shared = _Shared.from_buffer(mmap.mmap(-1, ctypes.sizeof(_Shared)))
        self._path = path
        self._saved = b""
        """The records as they are in the file."""
        self.instance = uuid.uuid4().hex
        self.stalled = ""
        self._busy_at = 0.0
        if path is not None:
            self._load(path)

    def _load(self, path: Path) -> None:
        # If the file is missing or damaged, the next training counts as the first.
        with suppress(OSError, ValueError, TypeError, AttributeError, LookupError):
            stored = load_checked(path.read_bytes())
            records = {}
            for action, (longest, kills) in stored["records"].items():
                seconds = None if longest is None else float(longest)
                records[action] = StallRecord(seconds, int(kills))
            self._shared.records = json.dumps(records).encode()
            self._shared.run = stored["run"].encode()
            self._saved = self._shared.records

    def follow_run(self, run_id: str) -> None:
        """Forget the records if they are about another run, whose calls may be far shorter."""
        run = xxh3_64_hexdigest(run_id.encode()).encode()
        if run != self._shared.run:
            self._shared.run = run
            self._shared.records = self._saved = b""

    @property
    def _records(self) -> Mapping[str, StallRecord]:
        return _parse_records(self._shared.records)

    def _set_record(self, action: str, record: StallRecord) -> None:
        if self._records.get(action) != record:
            self._shared.records = json.dumps({**self._records, action: record}).encode()

    # -- in the worker -----------------------------------------------------------------------------

    @contextmanager
    def watching(
        self,
        action: str,
        stall_seconds: int | None,
        superseded: Event,
        deadline_seconds: float = 0.0,
    ) -> Iterator[None]:
        """Watch a block, and have the process restarted if it stalls.

        Each ``action``, such as ``training``, has its own record.
        """
        shared = self._shared
        record = self._records.get(action, StallRecord())
        # The watchdog records a kill only in shared memory, so write the records to the file now.
        self._save()
        began = shared.clock
        shared.progress_at = began
        shared.action = action.encode()
        shared.longest_silence = 0.0
        shared.busy_limit = record.busy_limit(stall_seconds, deadline_seconds)
        # The limit is set last, because it arms the watchdog.
        shared.limit = record.limit(stall_seconds, deadline_seconds)
        try:
            yield
        finally:
            shared.limit = 0.0  # disarm the watchdog
        self.progress()  # the time since the last progress may be the longest silence
        # A superseded call may have been cut short, so its duration means nothing.
        if not superseded.is_set():
            seconds = round(shared.clock - began, 1)
            record = record.after_call(seconds, shared.longest_silence, stall_seconds)
            self._set_record(action, record)
            self._save()

    def progress(self) -> None:
        """Record progress, which restarts the time limit."""
        shared = self._shared
        now = shared.clock
        if now != shared.progress_at:
            shared.longest_silence = max(shared.longest_silence, now - shared.progress_at)
            shared.progress_at = now

    def _save(self) -> None:
        records = self._shared.records
        if self._path is not None and records != self._saved:
            with suppress(OSError):  # the next call tries again
                stored = {"run": self._shared.run.decode(), "records": self._records}
                write_atomically(self._path, dump_checked(stored), mode=0o600, durable=False)
                self._saved = records

    # -- in the watchdog ---------------------------------------------------------------------------

    @property
    def silence(self) -> float:
        """Seconds since the last progress; 0 while nothing is watched."""
        shared = self._shared
        return float(shared.clock - shared.progress_at) if shared.limit else 0.0

    def advance(self, seconds: float, *, was_busy: bool = False) -> str:
        """Advance the clock, and note whether the worker has been seen at work.

        Return a description of the stall if a limit is exceeded, else "".
        """
        shared = self._shared
        shared.clock += min(seconds, MAX_TICK_SECONDS)
        if was_busy:
            self._busy_at = shared.clock
        limit = shared.limit
        if not limit:
            return ""
        if shared.clock - self._busy_at <= limit:
            limit = shared.busy_limit
        # Allow one extra tick, because the clock that the worker read may have been that far
        # behind.
        if self.silence <= limit + MAX_TICK_SECONDS:
            return ""
        return f"its {shared.action.decode()} made no progress for {limit:.0f} s"

    def note_kill(self, stalled: str) -> None:
        """Record a kill, which doubles the limit for the action that stalled."""
        action = self._shared.action.decode()
        self._set_record(action, self._records.get(action, StallRecord()).after_kill())
        self._shared.limit = 0.0
        self.stalled = stalled
