"""Recognize what spreadsheets put around a table: a title above it, and totals or a note below.

None of this is certain, so the reader refuses such a file, and its format says what to skip.
"""

from __future__ import annotations

import csv
import math
import re
from itertools import pairwise
from typing import TYPE_CHECKING

import polars as pl

if TYPE_CHECKING:
    from collections.abc import Sequence

VALUE = r"(?i)^(?:[\W_]*\d[\d\W_]*(e[-+]?\d+)?|\d{4}-\d\d-\d\dT.*|\?)$"
"""Matches numbers, dates, times and the question mark, which are not taken for column names."""
MAX_TITLE_LINES = 30
_SUMMARY = re.compile(
    r"(?i)(grand |overall )?(totals?|totale|totaal|totalt|sum|summe|somme|suma|razem|gesamt\w*"
    r"|insgesamt|итого|всего|合計|合计|总计|average|mean|mittelwert|moyenne)( ?\(.*\))?:?"
)
_MIN_SUMMED_ROWS = 5
"""With fewer, a row is too often the sum of the others by chance."""


def count_title_lines(lines: Sequence[str], separators: str) -> int:
    """Return how many of a file's first lines seem to come before its header."""
    headers = [_find_header(lines, separator) for separator in separators]
    return min((position for position in headers if position is not None), default=0)


def _find_header(lines: Sequence[str], separator: str) -> int | None:
    """Return the position of the header if this is the separator, or None if no line is one."""
    try:
        records = [next(csv.reader([line], delimiter=separator), []) for line in lines]
    except csv.Error:
        return None
    for position, (record, following) in enumerate(pairwise(records)):
        is_header = _may_be_header(record) and len(following) == len(record)
        if is_header and all(_may_be_title(earlier, record) for earlier in records[:position]):
            return position
    return None


def _may_be_header(record: list[str]) -> bool:
    names = _filled(record)
    has_values = any(re.match(VALUE, name) for name in names)
    return len(names) >= 2 and 2 * len(names) > len(record) and not has_values


def _may_be_title(record: list[str], header: list[str]) -> bool:
    if len(record) != len(header):
        return True
    # A spreadsheet pads a title with empty cells. pandas leaves the first name empty instead.
    return 2 * len(_filled(record)) <= len(_filled(header)) and not record[-1].strip()


def _filled(cells: Sequence[str]) -> list[str]:
    return [cell.strip() for cell in cells if cell.strip()]


def without_empty_end(table: pl.DataFrame) -> pl.DataFrame:
    """Return a table of strings without the empty rows that a spreadsheet leaves below it."""
    # With one column, an empty line is a missing value.
    if table.width == 1:
        return table
    is_filled = table.select(pl.any_horizontal(pl.all() != "")).to_series()
    last = is_filled.arg_true().last()
    return table.head(last + 1 if isinstance(last, int) else 0)


def has_footer(table: pl.DataFrame) -> bool:
    """Return whether the last row of a table of strings seems to be no record."""
    if table.width == 1 or table.height < 3:
        return False
    above, last = table.head(-1), table.row(-1)
    filled = _filled(last)
    position = last.index(filled[0])
    # A category of that name would occur in other rows too.
    if _SUMMARY.fullmatch(filled[0]) and not (above.to_series(position) == filled[0]).any():
        return True
    is_set_apart = not _filled(above.row(-1))
    if is_set_apart and len(filled) == 1:
        return True
    return "" in last and any(map(_is_sum, last, above))


def _is_sum(cell: str, column: pl.Series) -> bool:
    """Return whether a cell is the sum of a column of positive numbers."""
    total = _to_numbers(pl.Series([cell])).item()
    if total is None:
        return False
    numbers = _to_numbers(column).drop_nulls()
    if (numbers > 0).sum() < _MIN_SUMMED_ROWS or (numbers < 0).any():
        return False
    return math.isclose(total, numbers.sum(), rel_tol=1e-6)


def _to_numbers(cells: pl.Series) -> pl.Series:
    return cells.str.replace(",", ".", literal=True).cast(pl.Float64, strict=False)
