"""The one rule by which values become categories, for statistics, regressions, trees, networks and
predictions.

A category has the same name at all sites, however a table stores it:

=========================================== ========
``2``, ``2.0``, ``"2"``, ``" 2 "``          ``2``
0.1 as float64, as float32, or as a decimal ``0.1``
``True``, ``"TRUE"``, ``"true"``            ``true``
NaN, ``""``, ``" "``                        missing
=========================================== ========

Other text keeps its spelling, because ``Aa`` and ``aa`` are different genotypes, and ``250.0`` and
``250.00`` different diagnoses.
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterable

    import polars as pl

_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]{1,3})?")


def category_name(value: Any) -> str:
    """Return the category of a number, bool, date or string; an empty string if the value is
    missing.

    Examples
    --------
    >>> values = (2.0, " 2", np.float32(0.1), 0.1 + 0.2, "TRUE", "Yes", None)
    >>> [category_name(value) for value in values]
    ['2', '2', '0.1', '0.3', 'true', 'Yes', '']
    """
    if isinstance(value, float | np.floating | Decimal):
        number = float(value)
        if number.is_integer():
            return str(int(value))
        # It may have been stored as float32, and widened since.
        if float(np.float32(number)) == number:
            number = float(str(np.float32(number)))
        return "" if np.isnan(number) else f"{number:.15g}"
    text = "" if value is None else unicodedata.normalize("NFC", str(value).strip())
    return text.lower() if text.lower() in {"true", "false"} else text


def as_categories(column: pl.Series) -> pl.Series:
    """Return the `category_name` of each value of a column, or null where it is missing."""
    import polars as pl

    if not column.dtype.is_numeric():
        column = column.cast(pl.String)
    values = column.drop_nulls().unique()
    if values.is_empty():
        return column.cast(pl.String)
    names = pl.Series([category_name(value) or None for value in values], dtype=pl.String)
    return column.replace_strict(values, names, default=None, return_dtype=pl.String)


def as_float64(column: pl.Series) -> pl.Series:
    """Widen a numeric column.

    A float32 goes through its shortest decimal, so that its 0.1 equals that of other files and of a
    formula.
    """
    import polars as pl

    return (column.cast(pl.String) if column.dtype == pl.Float32 else column).cast(pl.Float64)


def as_text(column: pl.Series) -> pl.Series:
    """Return a column as strings without surrounding spaces, for identifiers and parsing.

    Unlike categories, numbers keep all digits.
    """
    import polars as pl

    texts = column.cast(pl.String).str.strip_chars()
    return texts.str.strip_suffix(".0") if column.dtype.is_float() else texts


def stored_name(category: str, dtype: pl.DataType) -> str:
    """Return the name that `as_categories` gives to a category in a column of this dtype.

    Among numbers, ``01`` is named ``1``.
    """
    return _as_number(category) if dtype.is_numeric() else category_name(category)


def sort_categories(names: Iterable[str]) -> list[str]:
    """Return distinct categories in their standard order: by value if all are numbers, and
    otherwise by code point.
    """
    ordered = sorted(set(names))
    return sorted(ordered, key=Decimal) if all(map(_NUMBER.fullmatch, ordered)) else ordered


def find_lookalikes(names: Iterable[str]) -> tuple[str, str] | None:
    """Return two categories that may be spellings of one, such as ``Yes`` and ``yes``, ``2.0`` and
    ``2``, or ``true`` and ``1``.
    """
    seen: dict[str, str] = {}
    for name in names:
        first = seen.setdefault(
            {"false": "0", "true": "1"}.get(name, _as_number(name).casefold()), name
        )
        if first != name:
            return first, name
    return None


def _as_number(category: str) -> str:
    text = category.strip().replace(",", ".")
    return category_name(Decimal(text) if _NUMBER.fullmatch(text) else category)
