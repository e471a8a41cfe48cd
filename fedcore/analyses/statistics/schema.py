"""The common schema of all sites' tables, derived from their statistics.

`fedcore stats` writes it to a JSON file for tasks to read.
"""

from __future__ import annotations

import warnings
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np
from pydantic import BaseModel, ConfigDict

from fedcore.analyses.statistics.bounds import with_bounds
from fedcore.analyses.statistics.column import Column
from fedcore.analyses.tables.encoding import TableEncoding, check_treatments, select_columns

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from pathlib import Path

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.statistics.summary import ColumnSummary, Summary
    from fedcore.analyses.tables.categories import Treatment

QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
_UNCOVERED_SHARE, _UNCOVERED_ROWS = 0.02, 20
"""A column has no quantiles if its groups miss more values than both of these."""
_ENCODED = {"number", "date", "category"}


class Schema(BaseModel):
    """The columns of all sites' tables and their pooled statistics, with which every site encodes
    its table in the same way.

    ``fedcore stats --schema`` writes it to a file. See docs/guides/statistics.md.

    Attributes
    ----------
    rows : tuple of int or None
        Number of records in each table or job that was combined; None if there are too few to
        reveal it.
    people : int, default 0
        Number of people, added up over the sites.
    sites : int, default 0
        Number of sites.
    columns : dict of str to Column
        Each column by name: its ``kind``, ``count``, ``missing``, ``mean``, ``std``, ``quantiles``
        and ``categories``.
        If sites have suppressed records, ``bounds`` and ``caveat`` say how far these can be off.
    outcome : tuple of str, or None
        Columns to predict, which are not encoded; from ``fedcore stats --outcome``.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    rows: tuple[int | None, ...]
    people: int = 0
    sites: int = 0
    columns: dict[str, Column]
    outcome: tuple[str, ...] | None = None

    @classmethod
    def read(cls, path: Path) -> Schema:
        """Read a schema that ``fedcore stats --schema`` has written.

        Parameters
        ----------
        path : Path
            The JSON file.

        Returns
        -------
        Schema
            Its content.

        Raises
        ------
        OSError
            The file cannot be read.
        ValueError
            It does not contain a schema.
        """
        return cls.model_validate_json(path.read_bytes(), strict=False)

    @classmethod
    def combine(cls, summaries: Sequence[Summary], outcome: Sequence[str] = ()) -> Schema:
        """Pool the statistics of several tables or jobs, as ``fedcore stats`` does.

        Parameters
        ----------
        summaries : sequence of Summary
            The statistics of each table or job.
        outcome : sequence of str, optional
            Columns to predict.

        Returns
        -------
        Schema
            The columns that occur in any summary.

        Raises
        ------
        ValueError
            A name in ``outcome`` is not a column.
        """
        names = dict.fromkeys(name for summary in summaries for name in summary.columns)
        _check_outcome(outcome, names)
        return cls(
            rows=tuple(summary.rows or None for summary in summaries),
            people=sum(summary.people for summary in summaries),
            sites=sum(summary.sites for summary in summaries),
            columns={
                name: with_bounds(_combine(name, summaries), sum(one.rows for one in summaries))
                for name in names
            },
            outcome=tuple(outcome) or None,
        )

    def features(self, outcome: str | Sequence[str] | None = None) -> list[str]:
        """List the features that `encode` produces, in the order of its columns.

        Parameters
        ----------
        outcome : str or sequence of str, optional
            Columns to leave out, as in `encode`.

        Returns
        -------
        list of str
            The name of each number and date column, and ``NAME=CATEGORY`` for each category.

        Raises
        ------
        ValueError
            ``outcome`` is not in the schema.
        """
        return schema_encoding(self, outcome).one_hot_names()

    def encode(
        self,
        table: pl.DataFrame,
        outcome: str | Sequence[str] | None = None,
        *,
        unknown_categories: Treatment = "error",
        absent_columns: Treatment = "error",
    ) -> NDArray[np.float32]:
        """Encode a table without its outcome as numbers, in the same way at every site.

        Numbers and dates are standardized with the pooled mean and standard deviation, and missing
        and infinite values become 0. Categories are one-hot encoded. Other columns are dropped.

        Parameters
        ----------
        table : polars.DataFrame
            A site's rows, as from `read_table`.
        outcome : str or sequence of str, optional
            Columns to leave out, in addition to the schema's own ``outcome``. If neither names any,
            a warning says so; pass ``()`` for a model without an outcome.
        unknown_categories : {"error", "missing"}, default "error"
            Whether a category that the schema does not list is refused, or treated as a missing
            value. The schema does not list categories that were too rare to reveal.
        absent_columns : {"error", "missing"}, default "error"
            Whether a table that lacks a column is refused, or the column is treated as missing in
            every row.

        Returns
        -------
        ndarray of shape (rows, features), float32
            `features` gives the names of the columns.

        Raises
        ------
        ValueError
            ``outcome`` is not in the schema.
        TableError
            A column is absent, is not of the kind that the schema says, or has an unknown category.
        """
        check_treatments(unknown_categories, absent_columns)
        encoding = schema_encoding(self, outcome)
        return encoding.one_hot(
            table.with_columns(select_columns(table, encoding.features, absent_columns)),
            unknown_categories,
        )


def schema_encoding(schema: Schema, outcome: str | Sequence[str] | None) -> TableEncoding:
    """Return the encoding of a schema's columns.

    The outcome has its categories or its scale there, but is no feature.
    """
    if outcome is None and schema.outcome is None:
        advice = (
            "pass outcome=NAME, or outcome=() if there is none, or write the schema with fedcore "
            "stats --outcome NAME"
        )
        warnings.warn(
            f"the schema names no outcome, so every column becomes a feature; {advice}",
            stacklevel=3,
        )
    excluded = [
        *(schema.outcome or ()),
        *([outcome] if isinstance(outcome, str) else outcome or ()),
    ]
    _check_outcome(excluded, schema.columns)
    categories = {
        name: shown
        for name, column in schema.columns.items()
        if (shown := tuple(filter(None, column.categories)))
    }
    scales = {
        name: (column.mean or 0, column.std or 1)
        for name, column in schema.columns.items()
        if column.kind in {"number", "date"}
    }
    return TableEncoding(
        features=tuple(
            name
            for name in schema.columns
            if (name in categories or name in scales) and name not in excluded
        ),
        categories=categories,
        scales=scales,
        dates=tuple(name for name in scales if schema.columns[name].kind == "date"),
    )


def _check_outcome(outcome: Sequence[str], columns: Collection[str]) -> None:
    if unknown := [name for name in outcome if name not in columns]:
        raise ValueError(
            f'the outcome "{unknown[0]}" is not one of the columns: {", ".join(columns)}'
        )


def _combine(name: str, summaries: Sequence[Summary]) -> Column:
    reported = [summary.columns.get(name) for summary in summaries]
    present = [one for one in reported if one is not None]
    described = [one for one in present if one.count]
    kinds = {one.kind for one in described}
    kind = "mixed" if len(kinds) > 1 else next(iter(kinds), "suppressed")
    column = Column(
        kind=kind,
        count=sum(one.count for one in present),
        missing=sum(one.missing for one in present),
        sites=tuple(None if one is None else one.kind for one in reported),
        absent=sum(
            summary.sites if one is None else one.absent
            for summary, one in zip(summaries, reported, strict=True)
        ),
        suppressed=sum(one.suppressed for one in present),
        mismatched=sum(one.mismatched for one in present),
        means=tuple(None if one is None else one.mean for one in reported),
    )
    if kind == "category":
        categories = Counter[str]()
        for one in described:
            categories.update(one.categories)
        return column.model_copy(
            update={
                "categories": dict(sorted(categories.items(), key=lambda item: (-item[1], item[0])))
            }
        )
    if kind not in _ENCODED:
        return column
    weights = np.array([one.count for one in described]) / column.count
    means = np.array([one.mean for one in described])
    mean = float(weights @ means)
    variance = weights @ (np.array([one.std for one in described]) ** 2 + (means - mean) ** 2)
    return column.model_copy(
        update={"mean": mean, "std": float(np.sqrt(variance)), "quantiles": _quantiles(described)}
    )


def _quantiles(columns: Sequence[ColumnSummary]) -> dict[float, float]:
    groups = sorted(group for column in columns for group in column.groups)
    uncovered = sum(
        abs(column.count - sum(group.rows for group in column.groups)) for column in columns
    )
    if not groups or uncovered > max(
        _UNCOVERED_SHARE * sum(column.count for column in columns), _UNCOVERED_ROWS
    ):
        return {}
    means, rows, tied = np.array(groups).T
    # The quantile function is flat over records that share a value, and interpolated elsewhere.
    ends, slope = np.cumsum(rows), np.maximum(rows - tied, 1) / 2
    ranks = np.column_stack([ends - rows + slope, ends - slope]).ravel() / ends[-1]
    return {
        quantile: float(np.interp(quantile, ranks, np.repeat(means, 2))) for quantile in QUANTILES
    }
