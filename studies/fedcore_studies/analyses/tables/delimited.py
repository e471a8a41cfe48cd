"""Split a delimited text file into columns of strings.

The standard library's parser is used, because polars fills a line that has too few fields with
missing values.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from itertools import islice
from typing import TYPE_CHECKING

import polars as pl

from fedcore.tasks.errors import TableError
from fedcore_studies.analyses.tables.table_format import find_format_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore_studies.analyses.tables.table_format import TableFormat

_VALUE = r"(?i)^(?:[\W_]*\d[\d\W_]*(e[-+]?\d+)?|\d{4}-\d\d-\d\dT.*|\?)$"
"""Matches numbers, dates, times and the question mark, which are not taken for column names."""
_BATCH = 20_000
"""Number of lines that are held as Python strings at a time."""


def read_delimited(file: Path, declared: TableFormat) -> tuple[pl.DataFrame, str]:
    """Return a file's cells as strings without surrounding spaces, and its separator.

    Raise `TableError` if its layout is unclear.
    """
    text = _decode(file, declared.encoding).strip("\r\n")
    if not text.strip():
        raise TableError("the table is empty", f"cannot read {file}: it is empty")
    separator = declared.separator or _find_separator(file, text)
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
    return table, separator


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
    data = file.read_bytes()
    if encoding:
        candidates = [encoding]
    elif data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        candidates = ["utf-16"]
    else:
        candidates = ["utf-8", "cp1252"]
    for name in candidates:
        try:
            text = data.decode(name)
        except UnicodeError:
            continue
        if "\0" not in text:
            return text.removeprefix("\ufeff")
    raise _refuse(file, "is not text in the expected encoding", "encoding")


def _find_separator(file: Path, text: str) -> str:
    first = re.match(r'(?:"[^"]*"|[^\r\n])*', text)
    unquoted = re.sub(r'"[^"]*"', "", first[0] if first else "")
    possible = [separator for separator in ",;\t|" if separator in unquoted]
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
                raise _refuse(
                    file, "has lines with different numbers of fields", "separator", reader.line_num
                )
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
        if re.match(_VALUE, name) or (only_text and name and (column == name).any()):
            problem = (
                f"seems to have no header: field {position} of its first line looks like a value"
            )
            raise _refuse(
                file, problem, "columns to the list of its column names, or header: true,"
            )
