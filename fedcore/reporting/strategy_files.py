"""The files that a strategy has written to ``results/``, as tables and pictures.

They come from users' code, so their size is limited, and pictures are embedded as images, in which
an SVG's scripts and links do not work.
"""

from __future__ import annotations

import csv
import io
import json
import re
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from fedcore._util.text import printable
from fedcore.protocol.run_files import PRIVATE_SUFFIX, RESULTS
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
_PREFORMATTED = ("table_1.csv",)
"""Their cells are ready to print."""
_HEADINGS = {
    "label": "term",
    "std_error": "SE",
    "p_value": "p",
    "chi_squared": "χ²",
    "f_statistic": "F",
    "degrees_of_freedom": "df",
    "i_squared": "I²",
    "tau_squared": "τ²",
}
_FLOAT = re.compile(r"-?\d+(\.\d+(e[-+]?\d+)?|e[-+]?\d+)")


def result_files(run_dir: Path) -> list[Path]:
    """Return the result files of a run that may be shown and shared, sorted by name."""
    files = [path for path in (run_dir / RESULTS).glob("[!.]*") if path.is_file()]
    return sorted(path for path in files if not path.name.endswith(PRIVATE_SUFFIX))


def result_tables(run_dir: Path) -> list[Table]:
    """Return the CSV files that are small enough to show, with numbers rounded to four digits."""
    return shown_tables(result_files(run_dir))


def shown_tables(paths: Sequence[Path]) -> list[Table]:
    """Return the tables that an analysis wants printed, or else the CSV files that can be shown."""
    for path in _first_small_files(paths, {".json"}):
        with suppress(ValueError, LookupError, TypeError, AttributeError):  # any other JSON
            return printed_tables(json.loads(path.read_bytes()))
    tables = [parse_table(path, path.read_bytes()) for path in _first_small_files(paths, {".csv"})]
    return list(filter(None, tables))


def printed_tables(result: dict[str, Any]) -> list[Table]:
    """Return the tables in the result.json of an analysis, as a paper would have them."""
    tables = [table for table in result["tables"].values() if table["is_printed"] and table["rows"]]
    return [_printed_table(table).without_empty_columns() for table in tables]


def _printed_table(table: dict[str, Any]) -> Table:
    columns: list[list[str]] = []
    for name, *values in zip(table["head"], *table["rows"], strict=True):
        # A label says the same in the codebook's words.
        if name == "term" and "label" in table["head"]:
            continue
        cells = [_printed_cell(name, value) for value in values]
        if name.endswith("ci_high"):
            _, *lows = columns.pop()
            limits = zip(lows, cells, strict=True)
            heading = f"CI of {columns[-1][0]}" if name.startswith("ratio") else "CI"
            columns.append([heading, *(_printed_interval(*pair) for pair in limits)])
        else:
            columns.append([_HEADINGS.get(name, printable(name.replace("_", " "))), *cells])
    head, *rows = zip(*columns, strict=True)
    return Table(printable(table["title"]), head, rows, printable(" ".join(table["notes"])))


def _printed_interval(low: str, high: str) -> str:
    if not (low or high):
        return ""
    return f"{low or 'NA'} to {high or 'NA'}"


def _printed_cell(column: str, value: float | str | None) -> str:
    if value is None or isinstance(value, str):
        return printable(value or "")
    if column == "p_value":
        return "< 0.001" if value < 0.001 else f"{value:.3f}"
    if abs(value) < 999 and value % 1:
        return f"{value:#.4g}"
    return _shortened_cell(str(value))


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
    tables = shown_tables(paths)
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
