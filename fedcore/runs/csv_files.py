"""Write rounds.csv and updates.csv. Their rows come from `fedcore.runs.csv_tables`."""

from __future__ import annotations

import csv
from contextlib import ExitStack, suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

from fedcore._util.files.csv_text import format_csv, write_csv_rows
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event
from fedcore.protocol.events import (
    Event,
    format_time,
)
from fedcore.protocol.run_files import (
    CLIENTS,
    EVENTS,
    ROUNDS,
    UPDATES,
)
from fedcore.runs.client_results import ClientResults
from fedcore.runs.csv_tables import (
    MAX_METRIC_COLUMNS,
    ROUND_COLUMNS,
    UPDATE_COLUMNS,
    TableRow,
    Tables,
)
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path
    from types import TracebackType
    from typing import Self, TextIO


class TableFiles:
    """Writes rounds.csv and updates.csv of a run, row by row.

    A file is rewritten when a new metric adds a column.

    Parameters
    ----------
    run_dir : Path
        Run directory.
    events : Iterable
        Earlier events of the run. Both files are first rewritten from them, so that a resumed run
        has each row exactly once.
    """

    def __init__(self, run_dir: Path, events: Iterable[Event] = ()) -> None:
        self._tables = Tables()
        self._files: dict[str, TextIO] = {}
        self._paths: dict[str, Path] = {}
        self._widths = {"rounds": len(ROUND_COLUMNS), "updates": len(UPDATE_COLUMNS)}
        try:
            self._rewrite(run_dir, events)
        except OSError:
            # Otherwise the garbage collector closes them, and Python 3.13 prints that error.
            with suppress(OSError):
                self.close()
            raise

    def _rewrite(self, run_dir: Path, events: Iterable[Event]) -> None:
        """Write both tables under temporary names, then rename them and leave them open."""
        final_paths = {"rounds": run_dir / ROUNDS, "updates": run_dir / UPDATES}
        columns = {"rounds": ROUND_COLUMNS, "updates": UPDATE_COLUMNS}
        for table, path in final_paths.items():
            self._paths[table] = path.with_name(f".{path.name}.part")
            self._files[table] = self._paths[table].open("w", encoding="utf-8", newline="")
            write_csv_rows(self._files[table], [columns[table]])
        for event in events:
            self._write(self._tables.feed(event))
        for table, path in final_paths.items():
            self._files[table].flush()
            self._paths[table].replace(path)
            self._paths[table] = path

    def feed(self, *events: Event) -> list[TableRow]:
        """Append the rows that these events complete, and return them."""
        had_overflowed = self._tables.has_overflowed
        rows = []
        for event in events:
            rows += self._tables.feed(event)
        if self._tables.has_overflowed and not had_overflowed:
            problem = f"a table has room for {MAX_METRIC_COLUMNS} metrics; see {EVENTS} for others"
            log_event("metrics_without_column", at="warning", problem=problem)
        self._write(rows)
        for table in {row.table for row in rows}:
            self._files[table].flush()
        return rows

    def close(self) -> None:
        """Close both files, even if one cannot be written."""
        with ExitStack() as files:
            for file in self._files.values():
                files.callback(file.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _write(self, rows: Iterable[TableRow]) -> None:
        for row in rows:
            if len(row.values) > self._widths[row.table]:
                self._widen(row.table, list(row.values))
            cells = [_cell(value) for value in row.values.values()]
            write_csv_rows(self._files[row.table], [cells])

    def _widen(self, table: str, columns: Sequence[str]) -> None:
        """Replace a file atomically by a copy with further, empty columns."""
        path = self._paths[table]
        temporary = path.with_name(f".{path.name.lstrip('.')}.wider")
        self._files[table].flush()
        with (
            path.open(encoding="utf-8", newline="") as old,
            temporary.open("w", encoding="utf-8", newline="") as new,
        ):
            rows = csv.reader(old)
            next(rows)  # the old header
            padded_rows = (row + [""] * (len(columns) - len(row)) for row in rows)
            write_csv_rows(new, [columns])
            write_csv_rows(new, padded_rows)
        temporary.replace(path)
        # The open file is the one that was just replaced.
        self._files[table].close()
        self._files[table] = path.open("a", encoding="utf-8", newline="")
        self._widths[table] = len(columns)


def rebuild_tables(run_dir: Path) -> None:
    """Rewrite both tables from events.jsonl, and the clients.csv of a finished simulation."""
    clients = ClientResults()

    def events() -> Iterator[Event]:
        for event in read_events(run_dir / EVENTS):
            clients.feed(event)
            yield event

    TableFiles(run_dir, events()).close()
    if not clients.by_client:
        (run_dir / CLIENTS).unlink(missing_ok=True)
        return
    write_atomically(run_dir / CLIENTS, format_csv(clients.rows()))


def _cell(value: Any) -> str:
    if value is None:
        return ""
    return format_time(value) if isinstance(value, datetime) else str(value)
