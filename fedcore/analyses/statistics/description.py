"""Statistics as people read them in the terminal."""

from __future__ import annotations

import csv
import io
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count, printable
from fedcore.analyses.statistics.bounds import SMALL_SITES, percentages, span
from fedcore.analyses.statistics.schema import Schema
from fedcore.analyses.statistics.summary import (
    OTHERS,
    count_holders,
    has_value,
    identify_people,
    summarize,
)
from fedcore.analyses.statistics.table_one import table_one
from fedcore.analyses.tables import as_categories, stored_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl

    from fedcore.analyses.statistics.column import Column
    from fedcore.analyses.statistics.summary import Summary

_FIGURES = ("mean", "population SD", "approx. 5 %", "approx. median", "approx. 95 %")


class StatisticsTable(NamedTuple):
    """A table of statistics, whose first row is its header."""

    title: str
    rows: list[list[str]]
    notes: list[str]


def describe_summaries(summaries: Sequence[Summary]) -> StatisticsTable:
    """Return the combined statistics of tables or jobs."""
    if len(summaries) == 1 and summaries[0].by:
        return StatisticsTable(
            "Table 1", [list(map(printable, row)) for row in table_one(summaries[0])], []
        )
    schema, several = Schema.combine(summaries), len(summaries) > 1
    rows = [["column", "kind", "values", "missing", *_FIGURES, "mean at each site"]]
    rows += [_row(printable(name), column) for name, column in schema.columns.items()]
    records = sum(filter(None, schema.rows))
    title = count(records, "record") if records else "too few people"
    title += f" of {count(schema.people, 'person', 'people')}" if schema.people != records else ""
    title += f" at {count(schema.sites, 'site')}"
    title += (
        f" ({', '.join(str(number or 'too few') for number in schema.rows)})" if several else ""
    )
    notes = [
        f"{name}: {_list_categories(column, records)}"
        for name, column in schema.columns.items()
        if column.categories
    ]
    notes += [
        f"{name}: {column.caveat}"
        for name, column in schema.columns.items()
        if column.caveat and column.count
    ]
    if any(column.bounds and column.count for column in schema.columns.values()):
        small = f", which {SMALL_SITES}" if any(map(_may_omit_sites, summaries)) else ""
        notes.append(
            "sites have left out or merged records; ranges contain the true value for the total "
            f"of {records} records{small}"
        )
    for name, column in schema.columns.items():
        if column.kind == "mixed":
            notes.append(
                f"{name} differs between sites: "
                + ", ".join(kind or "no such column" for kind in column.sites)
            )
        if column.mismatched:
            notes.append(
                f"{name} is left out at {count(column.mismatched, 'site')}, where it is not of "
                "the kind that the job declares"
            )
        if column.mean is not None and not column.quantiles:
            notes.append(
                f"{name} has no quantiles, because they would be inaccurate or reveal a person; "
                "see docs/reference/analyses.md"
            )
        if column.suppressed:
            reasons = sorted(
                {summary.columns[name].reason for summary in summaries if name in summary.columns}
                - {""}
            )
            notes.append(
                f"{name} is suppressed at {count(column.suppressed, 'site')}"
                + (f": {'; '.join(reasons)}" if reasons else "")
            )
    partial = [
        f"{name} (at {schema.sites - column.absent})"
        for name, column in schema.columns.items()
        if column.absent
    ]
    notes += ["not at all sites: " + ", ".join(partial)] if partial else []
    return StatisticsTable(
        title, [row if several else row[:-1] for row in rows], list(map(printable, notes))
    )


def _may_omit_sites(summary: Summary) -> bool:
    """Return whether a site may have hidden its number of records.

    Such a site describes no column.
    """
    return all(column.suppressed or column.absent for column in summary.columns.values())


def _list_categories(column: Column, records: int) -> str:
    if column.bounds is None:
        return ", ".join(f"{name} {number}" for name, number in column.categories.items())
    ranges = column.bounds.categories.items()
    return ", ".join(
        f"{name or 'others'} {span(bounds)} ({span(percentages(bounds, records))} %)"
        for name, bounds in ranges
    )


def _row(name: str, column: Column) -> list[str]:
    def show(value: float | None) -> str:
        if value is None:
            return "-"
        return (
            f"{datetime.fromtimestamp(value, UTC):%Y-%m-%d}"
            if column.kind == "date"
            else f"{value:.4g}"
        )

    deviation = (
        "-"
        if column.std is None
        else f"{column.std / 86400:.4g} days"
        if column.kind == "date"
        else show(column.std)
    )
    quantiles = [show(column.quantiles.get(quantile)) for quantile in (0.05, 0.5, 0.95)]
    means = "  ".join(map(show, column.means)) if column.mean is not None else "-"
    counts = [str(column.count), str(column.missing)] if column.count else ["-", "-"]
    return [name, column.kind, *counts, show(column.mean), deviation, *quantiles, means]


def result_files(summary: Summary) -> dict[str, str]:
    """Return a job's totals as CSV files with all digits, by their names.

    The deviation of dates is in days.
    """
    schema = Schema.combine([summary])
    head = ("column", "kind", "sites", "values", "missing", *_FIGURES, "caveat")
    columns: list[Sequence[object]] = [head]
    categories: list[Sequence[object]] = [
        (
            "column",
            "category",
            "at least",
            "at most",
            "of records",
            "% at least",
            "% at most",
            "caveat",
        )
    ]
    small = SMALL_SITES if _may_omit_sites(summary) else ""
    for name, column in schema.columns.items():
        sites = schema.sites - column.absent - column.suppressed - column.mismatched
        numbers = [
            column.count,
            column.missing,
            column.mean,
            column.std,
            *map(column.quantiles.get, (0.05, 0.5, 0.95)),
        ]
        shown = _row(name, column)[2:-1] if column.kind == "date" or not column.count else numbers
        columns.append((name, column.kind, sites, *shown, column.caveat))
        ranges = (
            column.bounds.categories
            if column.bounds
            else {one: (number, number) for one, number in column.categories.items()}
        )
        for category, bounds in ranges.items():
            categories.append(
                (
                    name,
                    category or "others",
                    *bounds,
                    summary.rows,
                    *percentages(bounds, summary.rows),
                    small,
                )
            )
    tables: dict[str, Sequence[Sequence[object]]] = {
        "statistics.csv": columns,
        "categories.csv": categories,
    }
    if summary.by:
        tables = {"table_1.csv": table_one(summary)}
    return {name: _csv(rows) for name, rows in tables.items() if len(rows) > 1}


def _csv(rows: Sequence[Sequence[object]]) -> str:
    """Return the rows as CSV, without the last column, that of the caveats, if it is empty."""
    if not any(row[-1] for row in rows[1:]):
        rows = [row[:-1] for row in rows]
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()


def explain_others(
    table: pl.DataFrame, name: str, asked: tuple[str, ...], person: str | None, min_count: int
) -> tuple[str, str]:
    """Return why a site counts records of a column as others, and the remedy.

    Both are for its steward, and must not leave the site.
    """
    summary = summarize(table, person, min_count, {name: asked}).columns[name]
    is_present = has_value(table[name])
    texts, people = (
        as_categories(table[name].filter(is_present)),
        identify_people(table, person)[is_present],
    )
    holders = count_holders(texts.rank("dense").cast(int).to_numpy() - 1, people)
    common = {
        text
        for text, number in zip(texts.unique().sort(), holders, strict=True)
        if number >= min_count
    }
    declared = {stored_name(category, table[name].dtype): category for category in asked}
    remedies = {}
    if summary.count > len(texts):
        remedies[f"fewer than {min_count} people lack a value"] = (
            "Fill in the missing values in the export, if they are known."
        )
    if len(common) < len(holders):
        remedies[f"some values are rare (fewer than {min_count} people)"] = (
            "Correct rare codes, or agree with the organizer to merge them."
        )
    if common - declared.keys():
        remedies["the job does not list some values"] = (
            "Use the agreed codes, or ask the organizer to list yours."
        )
    problem = (
        f"{count(summary.categories[OTHERS], 'record')} will count as others in {name}, because "
        f"{', and '.join(remedies)}."
    )
    for category in [
        declared[text]
        for text in common & declared.keys()
        if declared[text] not in summary.categories
    ]:
        problem += (
            f" They include all records of the category {category}, or subtraction would reveal "
            "those few people."
        )
    return (
        problem,
        (
            f"{' '.join(remedies.values())} Otherwise, the results will have ranges instead of "
            "exact counts."
        ),
    )
