"""Split a delimited text file into columns of strings.

The standard library's parser is used, because polars fills a line that has too few fields with
missing values.
"""

from __future__ import annotations

import csv
import io
import re
from itertools import islice
from typing import TYPE_CHECKING

import polars as pl

from fedcore.tasks.errors import TableError
from fedcore_studies.analyses.tables.margins import (
    MAX_TITLE_LINES,
    VALUE,
    count_title_lines,
    has_footer,
    without_empty_end,
)
from fedcore_studies.analyses.tables.table_format import find_format_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore_studies.analyses.tables.table_format import TableFormat

_SEPARATORS = ",;\t|"
_BATCH = 20_000
"""Number of lines that are held as Python strings at a time."""


def read_delimited(file: Path, declared: TableFormat) -> tuple[pl.DataFrame, str]:
    """Return a file's cells as strings without surrounding spaces, and its separator.

    Raise `TableError` if its layout is unclear.
    """
    text, stated_separator = _cut_margins(file, _decode(file, declared.encoding), declared)
    if not text.strip():
        raise TableError("the table is empty", f"cannot read {file}: it is empty")
    separator = declared.separator or stated_separator or _find_separator(file, text)
    records = _split(file, text, separator)
    first = [cell.strip() for cell in next(records)]
    if declared.columns and len(declared.columns) != len(first):
        raise _refuse(
            file,
            f"has {len(first)} fields per line, but {len(declared.columns)} names",
            "columns or separator",
        )
    schema = {str(position): pl.String for position in range(len(first))}
    is_first_a_record = declared.columns and not declared.header
    batches = [pl.DataFrame([first] if is_first_a_record else [], schema, orient="row")]
    while batch := list(islice(records, _BATCH)):
        columns = zip(*batch, strict=True)
        batches.append(pl.DataFrame(dict(zip(schema, columns, strict=True)), schema))
    table = pl.concat(batches, rechunk=True).select(pl.all().str.strip_chars())
    table.columns = _name_columns(file, first, table, declared)
    if declared.footer_lines is None:
        table = without_empty_end(table)
        _check_footer(file, text, table)
    return table, separator


def _cut_margins(file: Path, text: str, declared: TableFormat) -> tuple[str, str | None]:
    """Return the text of the table itself, and the separator that a line ``sep=;`` states.

    The lines above it become empty, so that errors have the numbers of the file's lines.
    """
    lines = re.sub(r"\r\n?", "\n", text).rstrip("\n").split("\n")
    stated = re.fullmatch(r'(?i)"?sep=([^"])"?\W*', lines[0])
    separator = stated[1] if stated else None
    start = declared.skip_lines or int(bool(stated))
    end = max(len(lines) - (declared.footer_lines or 0), 0)

    is_start_declared = declared.skip_lines is not None or declared.header or declared.columns
    if not is_start_declared:
        first_lines = lines[start : start + MAX_TITLE_LINES]
        separators = declared.separator or separator or _SEPARATORS
        titles = count_title_lines(first_lines, separators.strip(" "))
        if any(line.strip() for line in first_lines[:titles]):
            skipped = start + titles
            raise TableError(
                "the table seems to begin with a title; set skipLines in its format file",
                f"cannot read {file}: its header seems to be line {skipped + 1}, below a title; "
                f"set skipLines: {skipped} in {find_format_file(file)}, or 0 if it has no title",
            )
    return "\n" * start + "\n".join(lines[start:end]), separator


def _check_footer(file: Path, text: str, table: pl.DataFrame) -> None:
    """Refuse a table whose last row seems to be totals or a note, which would count as a person."""
    if has_footer(table):
        last_line = text.rstrip(_SEPARATORS + ' "\n').count("\n") + 1
        setting = "footerLines to the number of lines below its last record, or to 0,"
        raise _refuse(file, "seems to end with totals or a note", setting, last_line)


def _name_columns(
    file: Path, first: list[str], table: pl.DataFrame, declared: TableFormat
) -> list[str]:
    """Return the columns' names, unless the first line can be read in two ways."""
    if declared.header is None and not declared.columns:
        _check_header(file, first, table)
    if declared.header is None and first == list(declared.columns):
        raise _refuse(file, "starts with the names in columns", "header: true")
    if declared.separator is None and len(first) == 1:
        blanks = len(first[0].split()) - 1
        if blanks and (table.to_series().str.count_matches(r"\s+") >= blanks).any():
            problem = "has one column, or several that are separated by blanks"
            raise _refuse(file, problem, 'separator: blanks or separator: ","')

    names: list[str] = []
    for position, cell in enumerate(declared.columns or first, 1):
        name = cell or f"column_{position}"
        if name in names:
            problem = f"repeats a name in field {position} of its first line"
            raise _refuse(file, problem, "columns, and header: true if it has a header,")
        names.append(name)
    return names


def _refuse(file: Path, problem: str, setting: str, line: int | None = None) -> TableError:
    where = f"cannot read {file}" + (f", line {line}" if line else "")
    return TableError(
        f"the table {problem}; set {setting} in its format file",
        f"{where}: it {problem}; set {setting} in {find_format_file(file)}",
    )


def _decode(file: Path, encoding: str | None) -> str:
    setting = "encoding, such as cp1252 or cp1250 for Excel's CSV or utf-16 for its Unicode text,"
    refusal = _refuse(file, f"is not text in {encoding or 'UTF-8'}", setting)
    try:
        text = file.read_bytes().decode(encoding or "utf-8")
    except UnicodeError:
        raise refusal from None
    if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8
        raise refusal
    return text.removeprefix("\ufeff")


def _find_separator(file: Path, text: str) -> str:
    first = re.match(r'(?:"[^"]*"|[^\n])*', text.lstrip("\n"))
    unquoted = re.sub(r'"[^"]*"', "", first[0] if first else "")
    possible = [separator for separator in _SEPARATORS if separator in unquoted]
    if len(possible) > 1:
        possible = [separator for separator in possible if _splits_evenly(file, text, separator)]
        if len(possible) != 1:
            raise _refuse(file, "has more than one possible separator", "separator")
    return possible[0] if possible else "\0"  # with one column, a comma is part of the value


def _splits_evenly(file: Path, text: str, separator: str) -> bool:
    try:
        return all(_split(file, text, separator))
    except TableError:
        return False


def _split(file: Path, text: str, separator: str) -> Iterator[list[str]]:
    lines: Iterator[str] = io.StringIO(text, newline=None)
    if separator == " ":
        lines = (line.replace("\t", " ").strip() + "\n" for line in lines)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
    width = 0
    try:
        for record in reader:
            # With one column, an empty line is a missing value.
            if width != 1 and len(record) <= 1 and not "".join(record).strip():
                continue
            width = width or len(record)
            if len(record or [""]) != width:
                problem = "has lines with different numbers of fields"
                raise _refuse(file, problem, "separator, skipLines or footerLines", reader.line_num)
            yield record or [""]
    except csv.Error:
        raise _refuse(
            file, "has a quotation mark that does not enclose a field", "separator", reader.line_num
        ) from None
    if not width:
        raise TableError("the table is empty", f"cannot read {file}: it is empty")


def _check_header(file: Path, names: list[str], table: pl.DataFrame) -> None:
    """Refuse a file whose first line looks like a record, whose values would otherwise be shown as
    column names.
    """
    # A word above a column of numbers shows that it is a header.
    only_text = not any(
        name and column.str.contains(r"^[-+.]?\d[\d\W]*$").any()
        for name, column in zip(names, table, strict=True)
    )
    for position, (name, column) in enumerate(zip(names, table, strict=True), 1):
        if re.match(VALUE, name) or (only_text and name and (column == name).any()):
            problem = (
                f"seems to have no header: field {position} of its first line looks like a value"
            )
            raise _refuse(
                file, problem, "columns to the list of its column names, or header: true,"
            )
