"""Build the cohort of a study from a site's table, and account for each of its rows."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

import numpy as np
import polars as pl
from pydantic import BaseModel

from fedcore_studies.analyses.cohort.mapping import (
    ColumnMapping,
    Mismatch,
    MismatchError,
    dtype_of,
    map_table,
)
from fedcore_studies.analyses.errors import DataRule
from fedcore_studies.analyses.expressions.evaluation import (
    categories_of,
    evaluate,
    evaluate_condition,
)
from fedcore_studies.analyses.expressions.parser import parse_expression
from fedcore_studies.analyses.tables.categories import as_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.spec.sections.codebook import Codebook, DerivedVariable
    from fedcore_studies.analyses.cohort.mapping import TableMapping


class CohortAccount(BaseModel):
    """The rows of a table that are not in the cohort. These exact numbers stay at the site."""

    blank: int = 0
    """Rows without any of the study's variables."""
    excluded: list[int] = []
    """For each eligibility rule, the rows that have met all earlier ones, but not this one."""
    excluded_people: list[int] = []
    """The people whose rows these are."""
    removed_people: list[int] = []
    """Those of them who have no row left."""
    blank_people: int = 0
    """People who have only blank rows."""


@dataclass(frozen=True, slots=True)
class StudyCohort:
    """The eligible rows of a site."""

    table: pl.DataFrame
    """A column for each variable of the codebook, and for each derived one."""
    ids: pl.Series | None
    """Each row's person, or None if the dataset has no column for that."""
    source_rows: NDArray[np.intp]
    """Each row's position in the table that was read."""
    account: CohortAccount

    def list_counts(self, codebook: Codebook) -> list[tuple[str, int]]:
        """Return the exact number of rows in each step, for the site's steward."""
        labels = [f"Not meeting {rule}" for rule in codebook.include]
        excluded = zip(labels, self.account.excluded, strict=True)
        steps = [("Blank", self.account.blank), *excluded, ("Eligible", len(self.source_rows))]
        return [("Read", sum(rows for _, rows in steps)), *steps]


def build_cohort(
    source: pl.DataFrame, codebook: Codebook, mapping: TableMapping, person: str | None
) -> StudyCohort:
    """Map a table, derive the variables, and keep the eligible rows.

    Raises
    ------
    MismatchError
        The table does not fit the codebook.
    """
    # 1. Give the columns the codebook's names, codes and units.
    if person is not None and person not in source.columns:
        raise MismatchError([Mismatch(person, DataRule.PERSON, "the table has no such column")])
    ids = None if person is None else as_text(source[person]).replace(["", "NaN"], None)
    mismatches: list[Mismatch] = []
    try:
        table = map_table(source, codebook.variables, mapping)
    except MismatchError as error:
        # Go on without these variables, to list the other mismatches too.
        mismatches += error.mismatches
        mapping = {
            **mapping,
            **{mismatch.variable: ColumnMapping(absent=True) for mismatch in mismatches},
        }
        table = map_table(source, codebook.variables, mapping)
    mismatches += _find_column_mismatches(table, mapping, person)

    # 2. Drop the blank rows, and then apply one rule after the other.
    is_kept = table.select(pl.any_horizontal(pl.all().is_not_null())).to_series()
    account = CohortAccount(blank=int((~is_kept).sum()))
    account.blank_people = _count_removed(ids, ~is_kept, is_kept)
    table = derive(table, codebook.derived)
    for rule in codebook.include:
        is_met = evaluate_condition(parse_expression(rule), table)
        is_excluded = is_kept & ~is_met
        rows = int(is_excluded.sum())
        account.excluded.append(rows)
        account.excluded_people.append(rows if ids is None else ids.filter(is_excluded).n_unique())
        is_kept &= is_met
        account.removed_people.append(_count_removed(ids, is_excluded, is_kept))
    if not is_kept.all():
        table = table.filter(is_kept)
        ids = None if ids is None else ids.filter(is_kept)

    # 3. Check what is left. A rule may exist to choose one row for each person.
    mismatches += _find_row_mismatches(table, ids, codebook)
    if mismatches:
        raise MismatchError(mismatches)
    return StudyCohort(table, ids, np.flatnonzero(is_kept.to_numpy()), account)


def _count_removed(ids: pl.Series | None, is_dropped: pl.Series, is_kept: pl.Series) -> int:
    """Return the number of people who have a dropped row, and no kept one."""
    if ids is None or not is_dropped.any():
        return int(is_dropped.sum())
    before = ids.filter(is_dropped | is_kept).drop_nulls().n_unique()
    after = ids.filter(is_kept).drop_nulls().n_unique()
    return before - after


def _find_column_mismatches(
    table: pl.DataFrame, mapping: TableMapping, person: str | None
) -> Iterator[Mismatch]:
    for name in table.columns:
        entry = mapping.get(name)
        if entry is not None and entry.absent:
            continue
        source = entry.column if entry is not None and entry.column else name
        if source == person:
            yield Mismatch(name, DataRule.CODEBOOK, "its column identifies a person")
        elif not table[name].count():
            yield Mismatch(
                name, DataRule.CODEBOOK, "it is empty; if that is right, declare it absent"
            )


def _find_row_mismatches(
    table: pl.DataFrame, ids: pl.Series | None, codebook: Codebook
) -> Iterator[Mismatch]:
    for name in codebook.derived:
        if table[name].dtype == pl.Float64 and (table[name].abs() > 1e100).any():
            yield Mismatch(name, DataRule.CODEBOOK, "it is infinite in some rows")
    if ids is None:
        if codebook.rows_per_person == "many":
            problem = "people may have several rows, so name the column that identifies them"
            yield Mismatch("person", DataRule.PERSON, problem)
    elif ids.has_nulls():
        yield Mismatch(
            ids.name, DataRule.PERSON, f"it is missing in {ids.null_count()} of the rows"
        )
    elif codebook.rows_per_person == "one" and ids.n_unique() < len(ids):
        problem = (
            f"{ids.n_unique()} people have {len(ids)} rows; remove the repeats, or have the "
            "organizer choose a row with include, or set rowsPerPerson to many"
        )
        yield Mismatch(ids.name, DataRule.PERSON, problem)


def derive(table: pl.DataFrame, derived: Mapping[str, DerivedVariable]) -> pl.DataFrame:
    """Append derived variables. Their order does not matter, since Kubernetes does not keep it."""
    expressions = {}
    for name, variable in derived.items():
        with _blaming(f"derived.{name}"):
            expressions[name] = parse_expression(variable.value)
    needs = {name: derived.keys() & value.columns() for name, value in expressions.items()}
    try:
        order = list(TopologicalSorter(needs).static_order())
    except CycleError as error:
        raise ValueError(f"derived.{error.args[1][0]} is derived from itself") from None
    for name in order:
        with _blaming(f"derived.{name}"):
            values = _name_values(evaluate(expressions[name], table), derived[name].categories)
        table = table.with_columns(values.alias(name))
    return table


def _name_values(values: pl.Series, categories: Sequence[str]) -> pl.Series:
    if not categories:
        return values
    if values.dtype == pl.Boolean and len(categories) == 2:
        return pl.Series(categories, dtype=pl.Enum(categories)).gather(values.cast(pl.UInt8))
    if set(categories_of(values)) != set(categories):
        possible = ", ".join(categories_of(values)) or "no categories; use cut() or ifelse()"
        raise ValueError(f"its categories differ from those of its value, which has {possible}")
    return values.cast(pl.String).cast(pl.Enum(categories))


def empty_cohort(codebook: Codebook) -> pl.DataFrame:
    """Return a table with the cohort's columns and no rows. Raise ValueError for any mistake."""
    schema = {name: dtype_of(variable) for name, variable in codebook.variables.items()}
    table = derive(pl.DataFrame(schema=schema), codebook.derived)
    for rule in codebook.include:
        with _blaming(f"include: {rule}"):
            evaluate_condition(parse_expression(rule), table)
    return table


@contextmanager
def _blaming(place: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from None
