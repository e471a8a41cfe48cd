"""Name a category identically at all sites, whether a table stores it as a number or as text."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import polars as pl


def as_categories(column: pl.Series) -> pl.Series:
    """Return a column as strings without surrounding spaces. A code has the same name whether it is ``2``, ``2.0`` or ``"2"``."""
    import polars as pl

    texts = column.cast(pl.String).str.strip_chars()
    return texts.str.strip_suffix(".0") if column.dtype.is_float() else texts


def stored_name(category: str, dtype: pl.DataType) -> str:
    """Return the name that `as_categories` gives to a category in a column of this dtype. Among numbers, ``01`` is named ``1``."""
    import polars as pl

    text = category.strip()
    if dtype == pl.Boolean:
        return text.lower()
    if not dtype.is_numeric():
        return text
    number = pl.Series([re.sub(r"\.0*$", "", text.replace(",", "."))]).cast(dtype, strict=False)
    return as_categories(number).item() or text
