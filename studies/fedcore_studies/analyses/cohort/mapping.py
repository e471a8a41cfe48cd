"""Turn a site's columns into the variables of a codebook. Nothing that does not fit is let pass."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import polars as pl
from pydantic import Field

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count, first_names
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.tables.categories import (
    as_categories,
    as_float64,
    as_text,
    stored_name,
)
from fedcore_studies.analyses.tables.columns import match_code, set_missing
from fedcore_studies.analyses.tables.table_format import TableFormat

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.spec.sections.codebook import MeasuredVariable

_LISTED = 10
_EXACT_DIGITS = 14


class ColumnMapping(Model):
    """How a site's table provides one variable. It never leaves the site."""

    column: str | None = None
    """Name of the column, if it is not that of the variable."""
    codes: dict[str, str] = Field({})
    """The category or number for each of the site's codes, such as ``{F: female}``."""
    missing: tuple[str, ...] = ()
    """The site's values that stand for a missing one."""
    times: float = 1.0
    """Factor that converts a number to the codebook's unit."""
    plus: float = 0.0
    """What is added after that, as for temperatures."""
    absent: bool = False
    """Whether the site has not recorded the variable, so that it is missing in every row."""


TableMapping: TypeAlias = "Mapping[str, ColumnMapping]"


class Mismatch(NamedTuple):
    """How a table does not fit the codebook. ``problem`` may quote values."""

    variable: str
    rule: DataRule
    problem: str


class MismatchError(DataRuleError, ValueError):
    """A table does not fit the codebook. The organizer is told only the first mismatch's rule."""

    def __init__(self, mismatches: Sequence[Mismatch]) -> None:
        message = ". ".join(f"{mismatch.variable}: {mismatch.problem}" for mismatch in mismatches)
        super().__init__(message, mismatches[0].rule, mismatches[0].variable)
        self.mismatches = mismatches


def dtype_of(variable: MeasuredVariable) -> pl.DataType:
    """Return the type that a variable has in a cohort."""
    if variable.categories:
        return pl.Enum(variable.categories)
    return {"number": pl.Float64(), "date": pl.Datetime("us"), "text": pl.String()}[variable.type]


def expected_codes(
    variables: Mapping[str, MeasuredVariable], mapping: TableMapping
) -> dict[str, list[str]]:
    """Return the columns to read, each with its codes if it is categorical."""
    codes: dict[str, list[str]] = {}
    for name, variable in variables.items():
        entry = mapping.get(name, ColumnMapping())
        of_column = codes.setdefault(entry.column or name, [])
        if variable.categories:
            of_column.extend(entry.codes or variable.categories)
    return codes


def map_table(
    table: pl.DataFrame, variables: Mapping[str, MeasuredVariable], mapping: TableMapping
) -> pl.DataFrame:
    """Return a column for each variable. Raise `MismatchError` with all that do not fit."""
    columns = {}
    mismatches = []
    for name, variable in variables.items():
        entry = mapping.get(name, ColumnMapping())
        source = entry.column or name
        if entry.absent:
            columns[name] = pl.Series(dtype=dtype_of(variable)).clear(table.height)
        elif source not in table.columns:
            problem = f"the table has no column {source}; name another, or declare it absent"
            mismatches.append(Mismatch(name, DataRule.COLUMN, problem))
        else:
            try:
                columns[name] = _map_column(table[source], variable, entry)
            except (ValueError, pl.exceptions.PolarsError) as error:
                mismatches.append(Mismatch(name, DataRule.CODEBOOK, str(error)))
    if mismatches:
        raise MismatchError(mismatches)
    return pl.DataFrame(columns)


def _map_column(column: pl.Series, variable: MeasuredVariable, entry: ColumnMapping) -> pl.Series:
    dtype = dtype_of(variable)
    converts = (entry.times, entry.plus) != (1, 0)
    if converts and dtype != pl.Float64:
        raise ValueError("it is not a number, so it cannot be converted with times or plus")
    if entry.codes and variable.type != "number":
        raise ValueError("only categories and numbers can have codes")
    if entry.missing:
        column = _mark_missing(column, entry.missing)

    if not column.count():
        return pl.Series(dtype=dtype).clear(len(column))
    if variable.categories:
        return _map_categories(column, variable.categories, entry.codes)
    if variable.type == "text":
        return as_text(column)
    if variable.type == "date":
        if column.dtype not in (pl.Date, pl.Datetime):
            raise ValueError("its values are not dates; declare their form in the table's format")
        return column.cast(dtype)

    numbers = _map_numbers(column, entry.codes)
    if converts:
        # 3 times 0.1 has to equal the 0.3 of other sites, and of an eligibility rule.
        numbers = (numbers * entry.times + entry.plus).round_sig_figs(_EXACT_DIGITS)
    _check_range(column, numbers, variable)
    return numbers


def _mark_missing(column: pl.Series, codes: Sequence[str]) -> pl.Series:
    # Most values are matched by name, like the mapping's other codes.
    if column.dtype not in (pl.Date, pl.Datetime):
        names = [stored_name(code, column.dtype) for code in codes]
        return set_missing(column, as_categories(column).is_in(names))

    for code in codes:
        is_missing = match_code(column, code, TableFormat())
        if is_missing is None:
            raise ValueError(f"the missing value {code} is not a date; write it like 9999-12-31")
        column = set_missing(column, is_missing)
    return column


def _map_categories(
    column: pl.Series, categories: Sequence[str], codes: Mapping[str, str]
) -> pl.Series:
    allowed = first_names(categories, _LISTED)
    for category in codes.values():
        if category not in categories:
            raise ValueError(f"the mapping names {category}, but the categories are {allowed}")

    # A site that lists codes has to list all, since its 1 need not be the codebook's 1.
    codes = codes or {category: category for category in categories}
    meanings = {stored_name(code, column.dtype): category for code, category in codes.items()}
    if len(meanings) < len(codes):
        raise ValueError("two codes are the same number; declare the column as text in its format")
    names = as_categories(column)
    unknown = sorted(set(names.drop_nulls().unique()) - set(meanings))
    if unknown:
        raise ValueError(
            f"unknown codes {first_names(unknown, _LISTED)}; map them to one of {allowed}, or "
            "declare them missing"
        )
    return names.replace(meanings).cast(pl.Enum(categories))


def _map_numbers(column: pl.Series, codes: Mapping[str, str]) -> pl.Series:
    has_numbers = column.dtype.is_numeric() or column.dtype == pl.Boolean
    if has_numbers and not codes:
        return as_float64(column).fill_nan(None)
    meanings = {stored_name(code, column.dtype): number for code, number in codes.items()}
    texts = as_categories(column).replace(meanings)
    numbers = texts.cast(pl.Float64, strict=False)
    words = sorted(texts.filter(numbers.is_null()).drop_nulls().unique())
    if words:
        raise ValueError(
            f"it must be a number, but has {first_names(words, _LISTED)}; map these codes to "
            "numbers, or declare them missing"
        )
    return numbers.fill_nan(None)


def _check_range(source: pl.Series, numbers: pl.Series, variable: MeasuredVariable) -> None:
    low, high = variable.range or (-1e100, 1e100)  # so that sums of squares stay finite
    outside = source.filter((numbers < low) | (numbers > high))
    if len(outside):
        limits = f"{low:g} to {high:g} {variable.unit}".strip()
        values = as_categories(outside.unique().sort()).to_list()
        raise ValueError(
            f"{count(len(outside), 'value is', 'values are')} outside {limits} "
            f"({first_names(values, _LISTED)}); convert the unit, or declare them missing"
        )
