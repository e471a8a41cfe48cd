"""``fedcore stats``: show statistics across all sites' tables."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError
from safetensors.numpy import load_file

from fedcore._util.text import count, printable
from fedcore.local.runs import find_run
from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.reporting.views.terminal import align
from fedcore.reporting.write_report import NoRunError
from fedcore.tables import read_table
from fedcore.tables.schema import Schema
from fedcore.tables.statistics.summary import summarize
from fedcore.tables.statistics.sums import from_sums

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tables.schema import Column
    from fedcore.tables.statistics.summary import Summary

_USAGE = 2


def stats(
    paths: Sequence[str], *, person: str | None, min_count: int, as_json: bool, schema: Path | None, outcome: Sequence[str] = ()
) -> int:
    """Print the statistics and return the exit code: 0, or 2 if a path has none."""
    try:
        summaries = [_read(path, person, min_count) for path in paths]
        combined = Schema.combine(summaries, outcome)
        if schema is not None:
            schema.write_text(combined.model_dump_json(indent=2) + "\n", encoding="utf-8")
    except (ImportError, OSError, ValueError, NoRunError) as error:
        print(f"error: {error}", file=sys.stderr)
        return _USAGE
    print(combined.model_dump_json() if as_json else describe(summaries))
    return 0


def _read(text: str, person: str | None, min_count: int) -> Summary:
    path = Path(text)
    is_run = (
        path.suffix == ".safetensors" or (path / EVENTS).exists() or not path.exists()
    )  # a run directory has CSV files too, but they are not data
    if not is_run:
        return summarize(read_table(path), person, min_count)
    file = path if path.suffix == ".safetensors" else find_run(text, download=True) / MODEL
    try:
        return from_sums(load_file(file))
    except (KeyError, ValueError, SafetensorError):
        raise ValueError(f"{file} has no statistics; the job's entrypoint must be fedcore.tasks.statistics:task") from None


def describe(summaries: Sequence[Summary]) -> str:
    """Return the combined statistics of tables or jobs as human-readable text."""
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
    return "\n\n".join(filter(None, [title, align([row if several else row[:-1] for row in rows]), "\n".join(map(printable, notes))]))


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
