"""Convert columns of strings to numbers and dates.

A column that can be read in two ways is refused.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from itertools import compress
from typing import TYPE_CHECKING

import polars as pl

from fedcore.tasks.errors import TableError
from fedcore_studies.analyses.tables.categories import as_text
from fedcore_studies.analyses.tables.table_format import DEFAULT_MISSING, find_format_file

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from pathlib import Path

    from fedcore_studies.analyses.tables.table_format import Selection, TableFormat

_TEXT = (pl.String, pl.Categorical, pl.Enum)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_EARLIEST = datetime.min.replace(tzinfo=UTC)
_LATEST = datetime.max.replace(tzinfo=UTC)
_GROUP_MARKS = {".": r"\.", ",": ",", "'": "['\u2019]", " ": "[ \u00a0\u202f]"}
_ONE_GROUP = r"^[-+]?[1-9]\d{0,2}[.,]\d{3}$"
"""Matches numbers whose mark may be a decimal mark or a thousands separator."""
_PADDED = r"^[-+\u2212]?0\d"
"""Matches a leading zero, which marks a code such as 01067 or 038.9."""
_ISO_DATE = r"^\d{4}[-/]\d\d[-/]\d\d([T ]\d\d:\d\d.*)?$"
_MONTH = "(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_ANY_DATE = (
    rf"^(\d{{1,4}}[./-] ?\d\d?[./-] ?(\d\d?|\d{{4}})|\d\d?[ ./-]*{_MONTH}[ "
    rf"./-]*\d{{2,4}}|{_MONTH}\.? \d\d?,? \d{{4}})([T :,]+\d\d?:.*)?$"
)


class _UnclearColumnError(Exception):
    """What is unclear, without values; the settings that decide it; and a mask of the rows."""

    def __init__(self, problem: str, settings: str, rows: pl.Series) -> None:
        self.problem = problem
        self.settings = settings
        self.row = int(rows.arg_true()[0]) + 1


def convert_columns(
    file: Path,
    names: Sequence[str],
    read: Callable[[str], pl.Series],
    declared: TableFormat,
    separator: str | None,
    selection: Selection,
) -> pl.DataFrame:
    """Apply a format to the selected columns of a file, which ``read`` returns by name.

    ``separator`` is None for Parquet, whose strings are converted only if the format says so.

    Raises
    ------
    TableError
        It lists every column that is ambiguous or does not fit the format.
    """
    _check_names(file, names, declared, selection.person)
    # A comma-separated file has decimal points, unless it shows otherwise.
    point_is_decimal = separator == "," and not any(
        _has_decimal_commas(read(name), declared)
        for name in names
        if name not in (*declared.text, selection.person)
    )
    infer = separator is not None
    columns = []
    errors = {}
    for name in filter(selection.includes, names):
        codes = selection.codes.get(name, ())
        stored = read(name)
        column = _mark_missing(stored, declared, codes)
        has_declared_type = name in (*declared.text, *declared.numbers, *declared.dates)
        try:
            if name == selection.person:
                pass  # it is read as written
            elif codes and column.dtype == pl.String and not has_declared_type:
                column = _to_codes(column, declared, codes)
            else:
                column = _convert(column, declared, infer=infer, point_is_decimal=point_is_decimal)
            _check_missing_in(stored, column, declared)
        except _UnclearColumnError as error:
            errors[name] = error
        columns.append(column)
    if errors:
        raise _explain(file, names, errors)
    return pl.DataFrame(columns)


def _check_names(
    file: Path, names: Sequence[str], declared: TableFormat, person: str | None
) -> None:
    for name in (*declared.missing_in, *declared.text, *declared.numbers, *declared.dates):
        if name not in names:
            raise TableError(
                "the format names a column that the table lacks",
                f'{file} has no column "{name}", which its format names',
            )
    if person in declared.numbers or person in declared.dates:
        problem = "identifies a person, so it is read as written; remove it from numbers and dates"
        raise TableError(
            f"a column {problem} in the format file",
            f'{file}: column "{person}" {problem} in {find_format_file(file)}',
        )


def _explain(
    file: Path, names: Sequence[str], errors: Mapping[str, _UnclearColumnError]
) -> TableError:
    """Return an error whose public text has positions, since a first line may be a record."""
    public = []
    private = [
        f"cannot read {file} without more settings in {find_format_file(file)} "
        "(see docs/reference/tables.md):"
    ]
    for name, error in errors.items():
        settings = error.settings.replace("COLUMN", "...")
        public.append(f"column {names.index(name) + 1} {error.problem} (set {settings})")
        settings = error.settings.replace("COLUMN", name)
        private.append(f'column "{name}" {error.problem}, as in record {error.row}: set {settings}')
    return TableError(f"the table needs a format file: {'; '.join(public)}", "\n  ".join(private))


def _has_decimal_commas(column: pl.Series, declared: TableFormat) -> bool:
    if not column.str.contains(",", literal=True).any():
        return False
    column = _mark_missing(column, declared)
    has_comma = column.str.contains(",", literal=True).any()
    return has_comma and _is_mostly(column, column.str.contains(_number_pattern(",", ".")))


def _to_codes(column: pl.Series, declared: TableFormat, codes: Collection[str]) -> pl.Series:
    """Keep codes as they are written, but for a decimal comma, or a ``.0`` after all integers."""
    # A declared code for a missing value matches by value here too.
    numbers = column.str.replace(",", ".", literal=True).cast(pl.Float64, strict=False)
    is_missing = numbers.is_not_null() & _mark_missing(numbers, declared).is_null()
    is_listed = column.is_in(list(codes))
    is_padded = column.str.contains(_PADDED)
    column = set_missing(column, is_missing & ~is_listed & ~is_padded)
    if not any("," in code for code in codes):
        column = column.str.replace(r"^(-?\d+),(\d+)$", "${1}.${2}")
    is_all_floats = column.str.contains(r"^-?\d+[.,]\d+$").all() and not is_padded.any()
    if is_all_floats and not any(code.endswith((".0", ",0")) for code in codes):
        return column.str.replace("[.,]0$", "")
    return column


def _mark_missing(
    column: pl.Series, declared: TableFormat, meaningful: Collection[str] = ()
) -> pl.Series:
    """Replace the codes for missing values by null. ``meaningful`` overrides default codes."""
    codes = [*declared.missing, *declared.missing_in.get(column.name, ())]
    if isinstance(column.dtype, _TEXT):
        codes.append("")
        if declared.default_missing:
            codes += [code for code in DEFAULT_MISSING if code not in meaningful]
        texts = column.cast(pl.String).str.strip_chars()
        return set_missing(column, texts.is_in([code.strip() for code in codes]))

    if column.dtype.is_float():
        column = set_missing(column, column.is_nan())
    for code in codes:
        is_missing = match_code(column, code, declared)
        if is_missing is not None:
            column = set_missing(column, is_missing)
    return column


def _check_missing_in(stored: pl.Series, converted: pl.Series, declared: TableFormat) -> None:
    """Refuse a code that fits neither a column's type in the file nor its declared type."""
    # Text can hold any code, and an empty column needs none.
    if isinstance(stored.dtype, _TEXT) or not stored.count():
        return
    for code in declared.missing_in.get(stored.name, ()):
        if all(match_code(column, code, declared) is None for column in (stored, converted)):
            raise _UnclearColumnError(
                "has values of a different type than its code for missing values",
                f"missingIn: {{COLUMN: [CODE]}} with a code of the type {stored.dtype.base_type()}",
                stored.is_not_null(),
            )


def match_code(column: pl.Series, code: str, declared: TableFormat) -> pl.Series | None:
    """Parse a code in the type of a column that is not text, and return which rows have it.

    Return None if the code is not a value of that type.
    """
    code = code.strip()
    if column.dtype.is_numeric():
        return _match_number(column, code, declared)
    if column.dtype in (pl.Date, pl.Datetime):
        return _match_date(column, code, declared)
    if column.dtype == pl.Boolean and code.lower() in {"true", "false"}:
        return column == (code.lower() == "true")
    # Without a colon, a number such as 09 would pass for an hour.
    if column.dtype == pl.Time and ":" in code:
        with suppress(ValueError):
            return column == time.fromisoformat(code)
    return None


def _match_number(column: pl.Series, code: str, declared: TableFormat) -> pl.Series | None:
    if declared.thousands != ",":
        code = code.replace(",", ".")
    # The column's own type is exact. Float64 lets -9.0 match the integer -9.
    own_type = pl.Float64 if column.dtype.is_decimal() else column.dtype
    for dtype in own_type, pl.Float64:
        number = pl.Series([code]).cast(dtype, strict=False)
        if not number.has_nulls():
            return column.cast(dtype) == number
    return None


def _match_date(column: pl.Series, code: str, declared: TableFormat) -> pl.Series | None:
    # 1. Parse the code as ISO 8601, or else in the column's format.
    pattern = None
    if not re.match(_ISO_DATE, code):
        pattern = declared.dates.get(column.name, declared.date_format)
    moment = _parse_date(code, pattern, declared.earliest_year)
    if moment is None:
        return None

    # 2. A code with a time zone is an instant, which only a column with a zone can hold.
    has_zone = isinstance(column.dtype, pl.Datetime) and column.dtype.time_zone is not None
    if moment.tzinfo is not None:
        microseconds = (moment - _EPOCH) // timedelta(microseconds=1)
        return column.dt.epoch("us") == microseconds if has_zone else None

    # 3. Any other code may be meant in UTC or in the column's zone.
    utc = column.dt.epoch("us").cast(pl.Datetime("us"))
    local = column.dt.replace_time_zone(None).cast(utc.dtype) if has_zone else utc
    if _has_time([code], pattern):
        return (utc == moment) | (local == moment)
    # A date stands for its whole day, as warehouses also write 9999-12-31 23:59:59.
    return (utc.dt.date() == moment.date()) | (local.dt.date() == moment.date())


def set_missing(column: pl.Series, is_missing: pl.Series) -> pl.Series:
    """Return a column with null in the rows of a mask."""
    if not is_missing.any():
        return column
    return pl.select(pl.when(~is_missing).then(column).alias(column.name)).to_series()


def _convert(
    column: pl.Series, declared: TableFormat, *, infer: bool, point_is_decimal: bool
) -> pl.Series:
    name = column.name
    if name in declared.text:
        return column if column.dtype == pl.String else as_text(column)
    if name in declared.dates and not column.dtype.is_temporal():
        return _to_dates(as_text(column), declared.dates[name], declared)
    if name in declared.numbers and not column.dtype.is_numeric():
        return _to_numbers(as_text(column), declared, point_is_decimal=point_is_decimal)
    if column.dtype != pl.String:
        return column
    values = column.drop_nulls()
    if values.is_empty():
        return column.cast(pl.Float64) if infer else column
    if declared.date_format and any(
        _parse_date(text, declared.date_format, None) for text in values.head(20)
    ):
        return _to_dates(column, declared.date_format, declared)
    if not infer:
        return column
    return _infer_type(column, declared, point_is_decimal=point_is_decimal)


def _infer_type(column: pl.Series, declared: TableFormat, *, point_is_decimal: bool) -> pl.Series:
    if column.str.contains("^(?i:true|false)$").all():
        return _mark_missing(column.str.to_lowercase() == "true", declared)
    if _is_mostly(column, column.str.contains(_ISO_DATE)):
        return _to_dates(column, None, declared)
    if _is_mostly(column, is_date := column.str.contains(_ANY_DATE)):
        problem = "has dates in an unknown format"
        if declared.date_format:
            problem = "has dates that do not fit dateFormat"
        raise _UnclearColumnError(
            problem,
            'dateFormat or dates: {COLUMN: FORMAT}, such as "%d.%m.%Y", or text: [COLUMN]',
            is_date,
        )
    is_number = _is_any_number(column)
    if is_number.all() or _is_mostly(column, is_number & ~column.str.contains(_PADDED)):
        return _to_numbers(column, declared, point_is_decimal=point_is_decimal)
    return column


def _is_mostly(column: pl.Series, matches: pl.Series) -> bool:
    """Return whether most cells match, or most distinct values: a code for missing values may fill
    most of a column.
    """
    if not matches.any():
        return False
    return (
        2 * matches.sum() > column.count()
        or 2 * column.filter(matches).n_unique() > column.drop_nulls().n_unique()
    )


# -- numbers ---------------------------------------------------------------------------------------


def _number_pattern(decimal: str, thousands: str | None) -> str:
    grouped = rf"|[1-9][0-9]{{0,2}}({_GROUP_MARKS[thousands]}[0-9]{{3}})+" if thousands else ""
    mantissa = rf"([0-9]+{grouped})([{decimal}][0-9]*)?|[{decimal}][0-9]+"
    exponent = r"[eE][-+]?[0-9]+"
    return rf"^[-+\u2212]?(({mantissa})({exponent})?|(?i:inf|infinity))$"


def _is_any_number(column: pl.Series) -> pl.Series:
    styles = [
        (decimal, thousands)
        for decimal in ".,"
        for thousands in _GROUP_MARKS
        if decimal != thousands
    ]
    return column.str.contains("|".join(_number_pattern(*style) for style in styles))


def _to_numbers(column: pl.Series, declared: TableFormat, *, point_is_decimal: bool) -> pl.Series:
    if not (is_number := _is_any_number(column)).all():
        raise _UnclearColumnError(
            "has both numbers and text", "missing: [CODE] or text: [COLUMN]", ~is_number
        )
    if column.name not in declared.numbers:
        if (is_padded := column.str.contains(_PADDED)).any():
            raise _UnclearColumnError(
                "has digits with leading zeros", "text: [COLUMN] or numbers: [COLUMN]", is_padded
            )
        if (
            column.str.contains(r"^\d+$").all()
            and column.cast(pl.Int64, strict=False).null_count() > column.null_count()
        ):
            # Identifiers that are too long for integers; as floats, different ones would become
            # equal.
            return column
    decimal = declared.decimal or {",": ".", ".": ","}.get(declared.thousands or "")
    if decimal is None:
        decimal = "," if column.str.contains(",", literal=True).any() else "."
        if declared.thousands is None:
            _check_mark(column, point_is_decimal=point_is_decimal and decimal == ".")
    if not (fits := column.str.contains(_number_pattern(decimal, declared.thousands))).all():
        raise _UnclearColumnError(
            "has numbers with unexpected marks", "decimal and thousands, or text: [COLUMN]", ~fits
        )
    if declared.thousands:
        column = column.str.replace_all(_GROUP_MARKS[declared.thousands], "")
    column = column.str.replace(",", ".", literal=True).str.replace("\u2212", "-", literal=True)
    integers = column.cast(pl.Int64, strict=False)
    if integers.null_count() == column.null_count():
        return _mark_missing(integers, declared)
    return _mark_missing(column.cast(pl.Float64), declared)


def _check_mark(column: pl.Series, *, point_is_decimal: bool) -> None:
    """Refuse a column in which every mark may be a thousands separator."""
    has_mark = column.str.contains("[.,]")
    is_group = column.str.contains(_ONE_GROUP)
    if not has_mark.any() or (has_mark & ~is_group).any():
        return
    # A program that writes 950 without decimals would not write 3.25 as 3.250.
    if not point_is_decimal or ((~has_mark).any() and (is_group & column.str.ends_with("0")).any()):
        raise _UnclearColumnError(
            "has a mark that may separate decimals or thousands", "decimal or thousands", is_group
        )


# -- dates -----------------------------------------------------------------------------------------


def _parse_date(text: str, pattern: str | None, earliest_year: int | None) -> datetime | None:
    if pattern is None and not re.match(_ISO_DATE, text):
        return None
    try:
        if pattern is None:
            return datetime.fromisoformat(text.replace("/", "-"))
        moment = datetime.strptime(text, pattern)  # noqa: DTZ007 - most tables have no time zone
        if earliest_year is not None and "%y" in pattern:
            return moment.replace(year=earliest_year + (moment.year - earliest_year) % 100)
    except ValueError:
        return None
    return moment


def _to_dates(column: pl.Series, pattern: str | None, declared: TableFormat) -> pl.Series:
    parsed = {
        text: _parse_date(text, pattern, declared.earliest_year)
        for text in column.drop_nulls().unique()
    }
    moments = {text: moment for text, moment in parsed.items() if moment is not None}
    if len(moments) < len(parsed):
        settings = "missing: [CODE], dates: {COLUMN: FORMAT} or text: [COLUMN]"
        raise _UnclearColumnError(
            "has values that are not dates in its format", settings, ~column.is_in(list(moments))
        )

    # Codes for missing values apply before the conversion to UTC, which can change the day.
    local_times = [moment.replace(tzinfo=None) for moment in moments.values()]
    marked = _mark_missing(pl.Series(column.name, local_times, pl.Datetime("us")), declared)
    moments = dict(compress(moments.items(), marked.is_not_null()))

    zoned = [text for text, moment in moments.items() if moment.tzinfo]
    if 0 < len(zoned) < len(moments):
        raise _UnclearColumnError(
            "has times with and without a time zone", "text: [COLUMN]", column.is_in(zoned)
        )
    out_of_range = [text for text in zoned if not _EARLIEST <= moments[text] <= _LATEST]
    if out_of_range:
        raise _UnclearColumnError(
            "has times that are outside the calendar in UTC",
            "missingIn: {COLUMN: [DATE]}",
            column.is_in(out_of_range),
        )
    dtype = pl.Datetime("us", "UTC" if zoned else None)
    values = pl.Series(
        [moment.astimezone(UTC) if zoned else moment for moment in moments.values()], dtype=dtype
    )
    result = column.replace_strict(
        pl.Series(list(moments), dtype=pl.String), values, default=None, return_dtype=dtype
    )
    result = _mark_missing(result, declared)
    return result if _has_time(moments, pattern) else result.cast(pl.Date)


def _has_time(texts: Collection[str], pattern: str | None) -> bool:
    if pattern is None:
        return any(":" in text for text in texts)
    return re.search("%[HIcX]", pattern) is not None
