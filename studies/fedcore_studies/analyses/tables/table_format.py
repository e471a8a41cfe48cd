"""The format of a table, which a site declares in a YAML file beside it."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)

from fedcore._util.files.strict_model import Model
from fedcore._util.text import validation_message
from fedcore.tasks.errors import TableError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

DEFAULT_MISSING = ("?", "NA", "N/A", "NaN", "nan", "null", "NULL")
"""Cells that are missing unless the format says otherwise. Empty cells always are."""


def _check_separator(text: str) -> str:
    separator = {"tab": "\t", "blanks": " "}.get(text, text)
    if len(separator) != 1 or separator in '"\r\n':
        raise ValueError('must be one character, such as ";", or tab, or blanks')
    return separator


def _check_encoding(name: str) -> str:
    try:
        "a".encode(name)
    except LookupError:
        raise ValueError("must be an encoding such as utf-8, cp1250 or shift_jis") from None
    return name


def _check_date_format(pattern: str) -> str:
    day = datetime(2001, 2, 3, tzinfo=UTC)
    try:
        is_valid = datetime.strptime(day.strftime(pattern), pattern).year == day.year  # noqa: DTZ007 - only the year matters
    except (ValueError, re.error):
        is_valid = False
    if not is_valid:
        raise ValueError('must be a strptime format with a year, such as "%d.%m.%Y"')
    return pattern


_Texts = Annotated[
    tuple[str, ...],
    BeforeValidator(lambda value: [value] if isinstance(value, str | int | float) else value),
]


class TableFormat(Model):
    """How a table is written. Every setting is optional."""

    model_config = ConfigDict(strict=False, coerce_numbers_to_str=True, hide_input_in_errors=True)

    header: bool | None = None
    """Whether the first line has the column names. By default it has, unless ``columns`` is
    given."""
    columns: _Texts = ()
    """Names of all columns, in the order of the file. With ``header: true``, they replace the names
    in the file."""
    separator: Annotated[str, AfterValidator(_check_separator)] | None = None
    """One character, ``tab``, or ``blanks`` for any number of spaces and tabs."""
    encoding: Annotated[str, AfterValidator(_check_encoding)] | None = None
    """By default UTF-8."""
    skip_lines: int | None = Field(None, ge=0)
    """Number of lines above the header, such as a title. By default, a title is refused."""
    footer_lines: int | None = Field(None, ge=0)
    """Number of lines below the last record, such as totals. By default, those are refused."""
    decimal: Literal[".", ","] | None = None
    """The decimal mark."""
    thousands: Literal[".", ",", "'", " "] | None = None
    """The thousands separator."""
    missing: _Texts = ()
    """Further codes for a missing value, in all columns. A number matches by value: -9 also matches
    -9.0."""
    missing_in: dict[str, _Texts] = Field(default_factory=dict)
    """Further codes for a missing value, by column."""
    default_missing: bool = True
    """Whether `DEFAULT_MISSING` applies."""
    date_format: Annotated[str, AfterValidator(_check_date_format)] | None = None
    """Format of dates that are not ISO 8601, as for `datetime.datetime.strptime`."""
    dates: dict[str, Annotated[str, AfterValidator(_check_date_format)]] = Field(
        default_factory=dict
    )
    """Columns that are dates, each with its format."""
    earliest_year: int | None = Field(None, ge=1000, le=9900)
    """First of the hundred years that two-digit years stand for."""
    text: _Texts = ()
    """Columns that stay as they are written, such as postal codes."""
    numbers: _Texts = ()
    """Columns that are numbers, even with leading zeros."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.header is False and not self.columns:
            raise ValueError("a file without a header needs columns, the list of its column names")
        if len(set(self.columns)) < len(self.columns):
            raise ValueError("columns lists a name twice")
        if self.decimal is not None and self.decimal == self.thousands:
            raise ValueError("decimal and thousands must differ")
        typed = [*self.text, *self.numbers, *self.dates]
        if len(set(typed)) < len(typed):
            raise ValueError("a column may be listed only once in text, numbers and dates")
        if self.date_format and re.fullmatch(r"(%[YymdHMSj])+", self.date_format):
            raise ValueError(
                "dates of only digits look like numbers; name their columns: dates: {COLUMN: "
                f'"{self.date_format}"}}'
            )
        if self.earliest_year is None and any(
            "%y" in pattern for pattern in [self.date_format or "", *self.dates.values()]
        ):
            raise ValueError(
                "two-digit years need earliestYear: with 1930, 30 is the year 1930 and 29 is 2029"
            )
        return self


class Selection(NamedTuple):
    """What a caller wants of a table; see the parameters of ``read_table``."""

    person: str | None
    usecols: Collection[str] | None
    codes: Mapping[str, Collection[str]]

    def includes(self, name: str) -> bool:
        """Return whether a column is read."""
        return self.usecols is None or name in self.usecols or name == self.person


def find_format_file(table: Path) -> Path:
    """Return the file that declares a table's format, or the one to create if there is none."""
    candidates = [
        file.with_name(name + suffix)
        # A link has the format of its target, unless it has its own.
        for file in (table, table.resolve())
        for name in (f"{file.stem}.format", f"{file.name}.format", "format")
        for suffix in (".yaml", ".yml")
    ]
    return next((file for file in candidates if file.exists() or file.is_symlink()), candidates[0])


def read_format(table: Path, settings: Mapping[str, Any]) -> TableFormat:
    """Return the declared format of a table, overridden by ``settings``.

    Raise `TableError` if it is invalid.
    """
    declared = None
    file = find_format_file(table)
    if file.exists() or file.is_symlink():
        from fedcore.spec.loading import load_settings  # slow to import

        try:
            declared = load_settings(file, TableFormat | None)  # type: ignore[arg-type]  # the file may have only comments
        except ValueError as error:
            raise TableError("the format file of the table is invalid", str(error)) from None
    try:
        return TableFormat.model_validate(
            {**(declared.model_dump(exclude_unset=True) if declared else {}), **settings}
        )
    except ValidationError as error:
        problems = [
            ": ".join([*map(str, detail["loc"]), validation_message(detail)])
            for detail in error.errors()
        ]
        raise TableError(
            "the format of the table is invalid",
            f"invalid format for {table}: {'; '.join(problems)}",
        ) from None
