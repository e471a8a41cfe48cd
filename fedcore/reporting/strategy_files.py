"""The files that a strategy has written to ``results/``, as tables and pictures.

They come from users' code, so their size is limited, and pictures are embedded as images, in which
an SVG's scripts and links do not work.
"""

from __future__ import annotations

import csv
import io
import re
from itertools import islice
from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.protocol.run_files import RESULTS
from fedcore.reporting.html_page import Picture, Section, Table, data_url, number, size

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from pathlib import Path

_PICTURES = {".png": "image/png", ".svg": "image/svg+xml"}
_MAX_SHOWN = 12
_MAX_BYTES = 2_000_000
_MAX_ROWS = 160
_MAX_COLUMNS = 16
_MAX_CELL = 80
_MAX_WITHOUT_EXPONENT = 1e12
_MAX_SENTENCE = 1000
_PREFORMATTED = ("table_1.csv", "warnings.csv", "curve_warnings.csv")
"""Their cells are ready to print."""
_FLOAT = re.compile(r"-?\d+(\.\d+(e[-+]?\d+)?|e[-+]?\d+)")


def result_files(run_dir: Path) -> list[Path]:
    """Return the result files of a run, sorted by name."""
    return sorted(path for path in (run_dir / RESULTS).glob("[!.]*") if path.is_file())


def result_tables(run_dir: Path) -> list[Table]:
    """Return the CSV files that are small enough to show, with numbers rounded to four digits."""
    return list(shown_tables(result_files(run_dir)).values())


def shown_tables(paths: Sequence[Path]) -> dict[Path, Table]:
    """Return those of the files that can be shown as tables."""
    tables = {}
    for path in _first_small_files(paths, {".csv"}):
        table = parse_table(path, path.read_bytes())
        if table is not None:
            tables[path] = table
    return tables


def result_pictures(paths: Sequence[Path]) -> dict[Path, Picture]:
    """Return those of the files that can be shown as pictures."""
    pictures = {}
    for path in _first_small_files(paths, _PICTURES):
        source = data_url(_PICTURES[path.suffix], path.read_bytes())
        pictures[path] = Picture(f"result-{path.name}", source, _title(path))
    return pictures


def results_section(paths: Sequence[Path], folder: str = f"{RESULTS}/") -> Section:
    """Return the report's section on result files: pictures, tables, and their list.

    ``folder`` is their path from the report.
    """
    tables = list(shown_tables(paths).values())
    if paths:
        rows = [(folder + path.name, size(path.stat().st_size)) for path in paths]
        tables.append(Table("Files", ("file", "size"), rows))
    return Section("Results", pictures=list(result_pictures(paths).values()), tables=tables)


def _first_small_files(paths: Sequence[Path], suffixes: Collection[str]) -> list[Path]:
    small = [
        path for path in paths if path.suffix in suffixes and path.stat().st_size <= _MAX_BYTES
    ]
    return small[:_MAX_SHOWN]


def _title(path: Path) -> str:
    return printable(path.stem.replace("_", " ").capitalize())


def parse_table(path: Path, content: bytes) -> Table | None:
    """Return a CSV file as a table named after its path; None if it is malformed or too large."""
    file = io.StringIO(content.decode("utf-8-sig", "replace"), newline="")
    lines = (line for line in csv.reader(file) if line)
    try:
        head = next(lines, [])
        # Read one row beyond the limit, to detect a table that is too long.
        rows = list(islice(lines, _MAX_ROWS + 1))
    except csv.Error:
        return None
    if not rows or len(rows) > _MAX_ROWS or len(head) > _MAX_COLUMNS:
        return None
    if any(len(row) != len(head) for row in rows):
        return None

    # The cells of some files are ready to print, so their numbers are not rounded again.
    is_preformatted = path.name in _PREFORMATTED
    to_cell = _verbatim_cell if is_preformatted else _shortened_cell
    return Table(
        _title(path),
        head=[to_cell(text) for text in head],
        rows=[[to_cell(text) for text in row] for row in rows],
        # A single column of such cells is a list of sentences, which is laid out as text.
        words=is_preformatted and len(head) == 1,
    )


def _verbatim_cell(text: str) -> str:
    return printable(text[:_MAX_SENTENCE])


def _shortened_cell(text: str) -> str:
    """Round a number, or shorten a text."""
    if _FLOAT.fullmatch(text):
        value = float(text)
        return number(value) if abs(value) < _MAX_WITHOUT_EXPONENT else f"{value:.4g}"
    if len(text) > _MAX_CELL:
        text = f"{text[: _MAX_CELL - 3]}..."
    return printable(text)
