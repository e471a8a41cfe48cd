"""Bounds on what pooling the records would have given, where sites have suppressed some.

They use only what the sites have released.
"""

from __future__ import annotations

import math

from fedcore._util.text import count
from fedcore.analyses.statistics.column import Bounds, Column
from fedcore.analyses.statistics.summary import OTHERS

SMALL_SITES = "omits any site with too few people"


def with_bounds(column: Column, records: int) -> Column:
    """Return the column with its ``bounds`` and ``caveat``, unless it describes all sites'
    ``records`` exactly.
    """
    omitted = records - column.count - column.missing
    others = column.categories.get(OTHERS, 0)  # each may be in any category, or be missing
    unknown = omitted + others
    if not unknown:
        is_partial = column.suppressed or column.absent
        return (
            column.model_copy(update={"caveat": f"{SMALL_SITES}: counts can be too low"})
            if is_partial
            else column
        )
    known = column.categories | {OTHERS: 0} if column.categories else {}
    bounds = Bounds(
        count=(column.count - others, column.count + omitted),
        missing=(column.missing, column.missing + unknown),
        categories={name: (number, number + unknown) for name, number in known.items()},
        mean=_bound_proportion(column, omitted),
    )
    caveat = f"omits {count(omitted, 'record')}"
    if column.categories:
        caveat = f"really {span(bounds.count)} values, {span(bounds.missing)} missing"
    elif bounds.mean is not None:
        caveat += f"; if they are 0 or 1 too, the mean is {span(bounds.mean)}"
    elif column.count:
        caveat += ": counts are too low, the rest can err either way"
    return column.model_copy(update={"bounds": bounds, "caveat": caveat})


def percentages(bounds: tuple[int, int], records: int) -> tuple[float, float]:
    """Return the bounds of a count as percentages of the records, rounded outward."""
    low, high = _per_mille(*bounds, records)
    return low / 10, high / 10


def span(bounds: tuple[float, float]) -> str:
    """Return bounds as text."""
    return f"{bounds[0]} to {bounds[1]}"


def _per_mille(low: int, high: int, total: int) -> tuple[int, int]:
    return 1000 * low // total, -(-1000 * high // total)


def _bound_proportion(column: Column, omitted: int) -> tuple[float, float] | None:
    if (
        column.mean is None
        or column.std is None
        or not math.isclose(column.std**2, column.mean * (1 - column.mean), rel_tol=1e-9)
    ):
        return None
    ones = round(column.mean * column.count)
    low, high = _per_mille(ones, ones + omitted, column.count + omitted)
    return low / 1000, high / 1000
