"""Table 1 of a paper: the characteristics of each arm or outcome, with standardized mean
differences (SMD).

References
----------
Austin, Balance diagnostics for comparing the distribution of baseline covariates between treatment
groups, 2009, doi:10.1002/sim.3697. Yang and Dalton, A unified approach to measuring the effect size
between two groups using SAS, SAS Global Forum 2012, paper 335.
"""

from __future__ import annotations

import math
from datetime import UTC, datetime
from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from fedcore.analyses.statistics.bounds import percentages, span
from fedcore.analyses.statistics.schema import Schema
from fedcore.analyses.statistics.summary import OTHERS
from fedcore.analyses.tables.categories import sort_categories

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.analyses.statistics.column import Column
    from fedcore.analyses.statistics.summary import Summary

_UNKNOWN = "-"


def table_one(summary: Summary) -> list[list[str]]:
    """Return the cells for a summary that has groups. The first row is the header."""
    parts = [summary, *summary.by.values()]
    schemas, sizes = [Schema.combine([one]) for one in parts], [one.rows for one in parts]
    excluded = f"more than {summary.excluded}" if summary.hiding else str(summary.excluded)
    rows = [
        ["characteristic", "overall", *summary.by, "SMD"],
        ["records, n (%)", str(summary.rows), *(_share(size, summary.rows) for size in sizes[1:])],
        ["records excluded, n", "a few" if summary.hiding and not summary.excluded else excluded],
    ]
    if any(one.hiding for one in parts[1:]):
        rows.append(
            [
                "sites left out for too few people",
                "",
                *(f"{one.hiding} of {one.sites}" for one in parts[1:]),
            ]
        )
    for name in summary.columns:
        columns = [schema.columns[name] for schema in schemas]
        first, *others = (_category_rows if columns[0].kind == "category" else _number_rows)(
            name, columns, sizes
        )
        difference = standardized_difference(columns[1:])
        rows += [[*first, _UNKNOWN if difference is None else f"{difference:.3f}"], *others]
        withheld = [
            size - one.count - one.missing + one.categories.get(OTHERS, 0)
            for one, size in zip(columns, sizes, strict=True)
        ]
        unlisted = (
            "withheld or not listed" if columns[0].kind == "category" else "withheld by sites"
        )
        if any(one.missing for one in columns):
            rows.append(
                [
                    f"{name}: missing, n (%)",
                    *(
                        _count(one.missing, one, size)
                        for one, size in zip(columns, sizes, strict=True)
                    ),
                ]
            )
        if any(withheld):
            rows.append([f"{name}: {unlisted}, n (%)", *map(_share, withheld, sizes)])
    return [row + [""] * (len(rows[0]) - len(row)) for row in rows]


def standardized_difference(groups: Sequence[Column]) -> float | None:
    """Return the absolute SMD of two groups, or its mean over all pairs.

    It is None if it is undefined, or if records were withheld.
    """
    if any(one.count <= 1 or one.bounds is not None for one in groups):
        return None
    measure = _category_difference if groups[0].kind == "category" else _mean_difference
    value = float(np.mean([measure(one, other) for one, other in combinations(groups, 2)]))
    return value if math.isfinite(value) else None


def _sample_std(column: Column) -> float:
    return (column.std or 0.0) * math.sqrt(column.count / max(column.count - 1, 1))


def _mean_difference(one: Column, other: Column) -> float:
    spread = math.sqrt((_sample_std(one) ** 2 + _sample_std(other) ** 2) / 2)
    return abs((one.mean or 0.0) - (other.mean or 0.0)) / spread if spread else math.nan


def _category_difference(one: Column, other: Column) -> float:
    """Return the Mahalanobis distance of the proportions, under the mean of both multinomial
    covariances.
    """
    if one.categories.keys().isdisjoint(other.categories):
        return math.inf
    names = sorted(one.categories | other.categories)[1:]
    p, q = (
        np.array([column.categories.get(name, 0) / column.count for name in names])
        for column in (one, other)
    )
    covariance = (np.diag(p + q) - np.outer(p, p) - np.outer(q, q)) / 2
    return math.sqrt((p - q) @ np.linalg.solve(covariance, p - q))


def _number_rows(
    name: str, columns: Sequence[Column], _sizes: Sequence[int]
) -> Iterator[list[str]]:
    is_date = columns[0].kind == "date"
    decimals = max(0, 2 - math.floor(math.log10(columns[0].std or 1)))

    def show(value: float) -> str:
        return (
            f"{datetime.fromtimestamp(value, UTC):%Y-%m-%d}" if is_date else f"{value:.{decimals}f}"
        )

    def mean(one: Column) -> str:
        spread = f"{_sample_std(one) / 86_400:.0f} days" if is_date else show(_sample_std(one))
        return _UNKNOWN if one.mean is None else f"{show(one.mean)} ({spread})"

    def median(one: Column) -> str:
        return (
            "{} [{}, {}]".format(*(show(one.quantiles[share]) for share in (0.5, 0.25, 0.75)))
            if one.quantiles
            else _UNKNOWN
        )

    yield [f"{name}, mean (SD)", *map(mean, columns)]
    if any(one.quantiles for one in columns):
        yield [f"{name}, approximate median [IQR]", *map(median, columns)]


def _category_rows(
    name: str, columns: Sequence[Column], sizes: Sequence[int]
) -> Iterator[list[str]]:
    yield [f"{name}, n (%)", *[""] * len(columns)]
    for category in sort_categories(columns[0].categories.keys() - {OTHERS}):
        yield [
            f"{name}: {category}",
            *(
                _count(one.categories.get(category, 0), one, size)
                for one, size in zip(columns, sizes, strict=True)
            ),
        ]


def _count(known: int, column: Column, size: int) -> str:
    """Return a count with its percentage, or their ranges if records were withheld, since any of
    those may count too.
    """
    if column.bounds is None:
        return _share(known, size)
    bounds = known, known + column.bounds.missing[1] - column.missing
    return f"{span(bounds)} ({span(percentages(bounds, size))})"


def _share(number: int, total: int) -> str:
    return f"{number} ({100 * number / total:.1f})" if total else _UNKNOWN
