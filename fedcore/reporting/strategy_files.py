"""The files that a strategy has written to ``results/``, as tables and pictures.

They come from users' code, so their size is limited, and pictures are embedded as images, in which
an SVG's scripts and links do not work.
"""

from __future__ import annotations

import base64
import csv
import io
import re
from itertools import islice
from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.protocol.run_files import RESULTS
from fedcore.reporting.html_page import Picture, Section, Table, number, size

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_PICTURES = {".png": "image/png", ".svg": "image/svg+xml"}
_MAX_SHOWN, _MAX_BYTES = 12, 2_000_000
_MAX_ROWS, _MAX_COLUMNS, _MAX_CELL = 160, 16, 80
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
    return {
        path: table
        for path in _small(paths, ".csv")
        if (table := parse_table(path, path.read_bytes()))
    }


def result_pictures(paths: Sequence[Path]) -> dict[Path, Picture]:
    """Return those of the files that can be shown as pictures."""
    encoded = {
        path: base64.b64encode(path.read_bytes()).decode() for path in _small(paths, *_PICTURES)
    }
    return {
        path: Picture(
            f"result-{path.name}", f"data:{_PICTURES[path.suffix]};base64,{data}", _title(path)
        )
        for path, data in encoded.items()
    }


def results_section(paths: Sequence[Path], folder: str = f"{RESULTS}/") -> Section:
    """Return the report's section on result files: pictures, tables, and their list.

    ``folder`` is their path from the report.
    """
    files = [(folder + path.name, size(path.stat().st_size)) for path in paths]
    listing = [Table("Files", ("file", "size"), files)] if files else []
    return Section(
        "Results",
        pictures=[*result_pictures(paths).values()],
        tables=[*shown_tables(paths).values(), *listing],
    )


def _small(paths: Sequence[Path], *suffixes: str) -> list[Path]:
    return [
        path for path in paths if path.suffix in suffixes and path.stat().st_size <= _MAX_BYTES
    ][:_MAX_SHOWN]


def _title(path: Path) -> str:
    return printable(path.stem.replace("_", " ").capitalize())


def parse_table(path: Path, content: bytes) -> Table | None:
    """Return a CSV file as a table that is named after its path, or None if it is malformed or too
    large to show.
    """
    try:
        file = io.StringIO(content.decode("utf-8-sig", "replace"), newline="")
        lines = list(islice(filter(None, csv.reader(file)), _MAX_ROWS + 2))
    except csv.Error:
        return None
    if (
        not 1 < len(lines) <= _MAX_ROWS + 1
        or len(lines[0]) > _MAX_COLUMNS
        or any(len(line) != len(lines[0]) for line in lines)
    ):
        return None
    if path.name in _PREFORMATTED:
        head, *rows = ([printable(text[:_MAX_SENTENCE]) for text in line] for line in lines)
        return Table(_title(path), head, rows, words=len(head) == 1)
    head, *rows = ([_cell(text) for text in line] for line in lines)
    return Table(_title(path), head, rows)


def _cell(text: str) -> str:
    if _FLOAT.fullmatch(text):
        return number(float(text)) if abs(float(text)) < 1e12 else f"{float(text):.4g}"
    return printable(text if len(text) <= _MAX_CELL else f"{text[: _MAX_CELL - 3]}...")
