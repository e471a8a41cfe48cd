"""Statistics as people read them in the terminal and in the site console."""

from __future__ import annotations

import csv
import io
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count, printable
from fedcore.tables.schema import Schema

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tables.schema import Column
    from fedcore.tables.statistics.summary import Summary


class StatisticsTable(NamedTuple):
    """A table of statistics, whose first row is its header."""

    title: str
    rows: list[list[str]]
    notes: list[str]


def describe_summaries(summaries: Sequence[Summary]) -> StatisticsTable:
    """Return the combined statistics of tables or jobs."""
    schema, several = Schema.combine(summaries), len(summaries) > 1
    rows = [["column", "kind", "values", "missing", "mean", "deviation", "5 %", "median", "95 %", "mean at each site"]]
    rows += [_row(printable(name), column) for name, column in schema.columns.items()]
    records = sum(filter(None, schema.rows))
    title = f"{records} records" if records else "too few people"
    title += f" of {schema.people} people" if schema.people != records else ""
    title += f" at {count(schema.sites, 'site')}"
    title += f" ({', '.join(str(number or 'too few') for number in schema.rows)})" if several else ""
    notes = [
        f"{name}: " + ", ".join(f"{category or 'others'} {number}" for category, number in column.categories.items())
        for name, column in schema.columns.items()
        if column.categories
    ]
    for name, column in schema.columns.items():
        if column.kind == "mixed":
            notes.append(f"{name} differs between sites: " + ", ".join(kind or "no such column" for kind in column.sites))
        if column.mismatched:
            notes.append(f"{name} is left out at {count(column.mismatched, 'site')}, where it is not of the kind that the job declares")
        if column.mean is not None and not column.quantiles:
            notes.append(f"{name} has no quantiles, because they would be inaccurate or reveal a person; see docs/statistics.md")
        if column.suppressed:
            reasons = sorted({summary.columns[name].reason for summary in summaries if name in summary.columns} - {""})
            notes.append(f"{name} is suppressed at {count(column.suppressed, 'site')}" + (f": {'; '.join(reasons)}" if reasons else ""))
    partial = [f"{name} (at {schema.sites - column.absent})" for name, column in schema.columns.items() if column.absent]
    notes += ["not at all sites: " + ", ".join(partial)] if partial else []
    return StatisticsTable(title, [row if several else row[:-1] for row in rows], list(map(printable, notes)))


def _row(name: str, column: Column) -> list[str]:
    def show(value: float | None) -> str:
        if value is None:
            return "-"
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%d}" if column.kind == "date" else f"{value:.4g}"

    deviation = "-" if column.std is None else f"{column.std / 86400:.4g} days" if column.kind == "date" else show(column.std)
    quantiles = [show(column.quantiles.get(quantile)) for quantile in (0.05, 0.5, 0.95)]
    means = "  ".join(map(show, column.means)) if column.mean is not None else "-"
    counts = [str(column.count), str(column.missing)] if column.count else ["-", "-"]
    return [name, column.kind, *counts, show(column.mean), deviation, *quantiles, means]


def result_files(summary: Summary) -> dict[str, str]:
    """Return a job's totals as CSV files with all digits, by their names. The deviation of dates is in days."""
    schema = Schema.combine([summary])
    columns: list[Sequence[object]] = [("column", "kind", "sites", "values", "missing", "mean", "deviation", "5 %", "median", "95 %")]
    categories: list[Sequence[object]] = [("column", "category", "records")]
    for name, column in schema.columns.items():
        sites = schema.sites - column.absent - column.suppressed - column.mismatched
        numbers = [column.count, column.missing, column.mean, column.std, *map(column.quantiles.get, (0.05, 0.5, 0.95))]
        shown = _row(name, column)[2:-1] if column.kind == "date" or not column.count else numbers
        columns.append((name, column.kind, sites, *shown))
        categories += [(name, category or "others", records) for category, records in column.categories.items()]
    return {name: _csv(rows) for name, rows in {"statistics.csv": columns, "categories.csv": categories}.items() if len(rows) > 1}


def _csv(rows: Sequence[Sequence[object]]) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()
