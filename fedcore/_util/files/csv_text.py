"""Write CSV in which text stays text when a spreadsheet opens it.

Workers, sites and organizers choose the names of metrics and categories. A spreadsheet runs a cell
that starts with one of ``= + - @`` as a formula. In many languages it splits a line at semicolons,
whatever the quotes say, so a cell can also start in the middle of ours.
"""

from __future__ import annotations

import csv
import io
import re
from typing import TYPE_CHECKING

from fedcore._util.text import printable

if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import TextIO

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""Characters that end a cell or a line, command a terminal, or change the direction of text."""
_BEFORE_FORMULA = re.compile(r'(^|;)(?=[\s"]*+[-=+@])')
_HARMLESS = re.compile(r"[-+]+|[-+](?:inf|[0-9.]+(?:e[-+]?[0-9]+)?)(?: [-0-9.,%()\[\] ]*)?")
"""Signs alone, a number, or a statistic such as ``-1.2 (0.3)``."""


def as_cell(text: str) -> str:
    """Escape control characters, and put an apostrophe wherever a formula could start.

    A second call changes nothing.

    Examples
    --------
    >>> print(as_cell("=A1"), as_cell("a;=1+1"), as_cell("-0.5"))
    '=A1 a;'=1+1 -0.5
    """
    if _HARMLESS.fullmatch(text):
        return text
    text = _CONTROL.sub(lambda match: printable(match[0]), text)
    return _BEFORE_FORMULA.sub(r"\1'", text)


def write_csv_rows(file: TextIO, rows: Iterable[Iterable[object]]) -> None:
    """Append rows to a file. None is an empty cell."""
    writer = csv.writer(file, lineterminator="\n")
    for row in rows:
        writer.writerow([as_cell(value) if isinstance(value, str) else value for value in row])


def format_csv(rows: Iterable[Iterable[object]]) -> str:
    """Return rows as the text of a CSV file."""
    text = io.StringIO()
    write_csv_rows(text, rows)
    return text.getvalue()
