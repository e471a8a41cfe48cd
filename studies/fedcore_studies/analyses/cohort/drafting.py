"""Draft a codebook from tables on this machine. Sites never do: their values stay with them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import polars as pl

from fedcore._util.text import first_names
from fedcore.spec.sections.codebook import Codebook, MeasuredVariable
from fedcore_studies.analyses.tables.categories import (
    as_categories,
    find_lookalikes,
    sort_categories,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

_MAX_CATEGORIES = 255


def draft_codebook(
    tables: Sequence[pl.DataFrame], categorical: Collection[str] = (), person: str | None = None
) -> Codebook:
    """Return a variable for each column but ``person``. Text, and ``categorical``, get categories.

    Raises
    ------
    ValueError
        The tables seem to code a column differently.
    """
    variables = {}
    for name in dict.fromkeys(name for table in tables for name in table.columns if name != person):
        columns = [table[name] for table in tables if name in table and table[name].count()]
        if name not in categorical and all(column.dtype.is_numeric() for column in columns):
            variables[name] = MeasuredVariable()
        elif all(column.dtype in (pl.Date, pl.Datetime) for column in columns):
            variables[name] = MeasuredVariable(type="date")
        else:
            variables[name] = _draft_categories(name, columns)
    people = [table[person] for table in tables if person is not None and person in table]
    has_repeats = any(ids.drop_nulls().is_duplicated().any() for ids in people)
    return Codebook(variables=variables, rows_per_person="many" if has_repeats else "one")


def _draft_categories(name: str, columns: Sequence[pl.Series]) -> MeasuredVariable:
    codes = [set(as_categories(column).drop_nulls().unique()) for column in columns]
    categories = sort_categories(set().union(*codes))
    if len(categories) > _MAX_CATEGORIES:
        return MeasuredVariable(type="text")

    has_mixed_types = len({column.dtype.is_numeric() for column in columns}) > 1
    shared = {code for code in categories if sum(code in table for table in codes) > 1}
    has_own_codes = len(codes) > 1 and any(len(table) > 1 and not table & shared for table in codes)
    if has_mixed_types or has_own_codes or find_lookalikes(categories):
        raise ValueError(
            f"the tables may code {name} differently ({first_names(categories, 10)}); describe it "
            "in a codebook, and map each table to that (docs/reference/codebook.md)"
        )
    return MeasuredVariable(categories=tuple(categories))
