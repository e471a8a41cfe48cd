"""Summarize a table so that no statistic singles out a person.

All thresholds count people, not rows.

A summary has no minimum, maximum or histogram of the values. For quantiles it has the means of
groups of adjacent values, a method known as microaggregation. The rules are heuristics against
known attacks, and not a formal guarantee.

References
----------
Domingo-Ferrer and Mateo-Sanz, Practical data-oriented microaggregation for statistical disclosure
control, 2002, doi:10.1109/69.979982. Hundepool et al., Statistical Disclosure Control, Wiley 2012,
chapters 4 and 5: the threshold rule, the dominance rule and secondary suppression.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
from pydantic import BaseModel, ConfigDict

from fedcore.analyses.tables.categories import as_categories, as_text, stored_name

if TYPE_CHECKING:
    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.statistics.question import Kind, Question

MIN_COUNT = 10
"""Default threshold: statistics of fewer people are suppressed."""
GROUPS = 100
"""Number of groups that a large column is divided into."""
CATEGORIES = 100
"""Without a question, a text column with more distinct values than this is treated as free text."""
OTHERS = ""
"""Name of the category into which rare ones are merged."""
_SOLVABLE = 2
"""A mean and a standard deviation are two equations, which give the values of this many people if
all other values can be guessed."""
_FEW_VALUES = 3
"""The count, the mean and the standard deviation determine how often each of this many known values
occurs."""
_DOMINANCE = 0.9
"""Largest share of a total that `_SOLVABLE` people may contribute."""
_DILUTION = 3
"""A group has at least this many times as many rows as any one person has in it. Otherwise its mean
would be about that person's value."""
_COARSE = 0.04
"""Share of a large column from which a group is too coarse for quantiles."""
_TAIL = 0.03
"""Share of a column from which its outermost group affects the 5 % or 95 % quantile."""
_STRETCH = 3
"""How far outliers may pull a group's mean from its innermost value, relative to that value's
distance from the median plus the IQR."""
_LARGEST = 1e100
"""Larger values count as missing, like infinity, so that sums of squares stay finite."""


class Group(NamedTuple):
    """Records with adjacent values."""

    mean: float
    rows: int
    tied: int
    """Number of these records whose value is shared by so many people that it was not averaged with
    others."""


class ColumnSummary(BaseModel):
    """Statistics of a column at one site, or their totals over the sites of a job."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    kind: Literal["number", "date", "category", "text", "suppressed"] = "suppressed"
    """Dates are in seconds since 1970."""
    count: int = 0
    """Number of values."""
    missing: int = 0
    """Number of missing values."""
    mean: float | None = None
    std: float | None = None
    """Population standard deviation."""
    groups: tuple[Group, ...] = ()
    """For quantiles. They may not cover all values."""
    categories: dict[str, int] = {}
    """Number of records per category, including `OTHERS`."""
    absent: int = 0
    """Number of sites that do not have the column."""
    suppressed: int = 0
    """Number of sites that suppress it."""
    mismatched: int = 0
    """Number of sites at which it is not of the kind in the question."""
    reason: str = ""
    """Why the site suppresses it. This never leaves the site."""


class Summary(BaseModel):
    """Statistics of one site's table, or their totals over the sites of a job."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    sites: int = 1
    rows: int
    """Number of records, without those of sites that have too few people."""
    people: int
    columns: dict[str, ColumnSummary]
    by: dict[str, Summary] = {}
    """The summary of each arm or outcome, if the job asks for that. The other fields then cover
    only their records."""
    excluded: int = 0
    """Number of records that are in none of them."""
    hiding: int = 0
    """Number of sites that have too few such people to count them. In the summary of a group: those
    that leave the group out."""


def summarize(
    table: pl.DataFrame,
    person: str | None = None,
    min_count: int = MIN_COUNT,
    question: Question | None = None,
) -> Summary:
    """Return what a site reveals about a table.

    The result does not depend on the order of the rows.

    Parameters
    ----------
    table : polars.DataFrame
    person : str or None
        Column that identifies a person, or None if each row is a different person. Rows without a
        value in it count as one person.
    min_count : int
        Statistics of fewer people are suppressed. With 1, nothing is.
    question : Question or None
        Columns to describe. By default all except ``person``, with the kinds and categories that
        the table has.

    Raises
    ------
    ValueError
        The table has no column ``person``.
    """
    people = identify_people(table, person)
    columns = {}
    for name in question or [name for name in table.columns if name != person]:
        if name in table.columns:
            columns[name] = _summarize_column(
                table[name], people, min_count, None if question is None else question[name]
            )
        else:
            columns[name] = ColumnSummary(absent=1)
    count = _distinct(people)
    return (
        Summary(rows=table.height, people=count, columns=columns)
        if count >= min_count
        else Summary(rows=0, people=0, columns=columns)
    )


def identify_people(table: pl.DataFrame, person: str | None) -> NDArray[np.int64]:
    """Return the number of each row's person, as an int64 array of shape (rows,).

    Raise ValueError if there is no column ``person``.
    """
    if person is None:
        return np.arange(table.height)
    if person not in table.columns:
        raise ValueError(
            f'the table has no person column "{person}"; its first line must contain the column '
            "names"
        )
    return as_text(table[person]).rank("dense").fill_null(0).to_numpy().astype(np.int64)


def has_value(column: pl.Series) -> NDArray[np.bool_]:
    """Return which rows a summary uses, as bool of shape (rows,)."""
    is_used = (
        column.cast(float).abs() <= _LARGEST if column.dtype.is_float() else column.is_not_null()
    )
    if column.dtype.to_python() is str:
        is_used = as_text(column) != ""
    return is_used.fill_null(value=False).to_numpy()


def _summarize_column(
    column: pl.Series, people: NDArray[np.int64], min_count: int, asked: Kind | None
) -> ColumnSummary:
    import polars as pl

    dtype = column.dtype
    kind: Literal["number", "date", "category", "text"] = "text"
    is_present = has_value(column)
    present, owners = column.filter(is_present), people[is_present]
    if _distinct(owners) < min_count:
        return _suppressed(f"fewer than {min_count} people have a value")
    if _is_dominated(owners, np.ones(len(owners)), min_count):
        return _suppressed("one or two people have almost all records")

    if isinstance(asked, tuple) and not dtype.is_nested():
        kind = "category"
    elif dtype.is_numeric():
        kind = "number"
    elif isinstance(dtype, pl.Date | pl.Datetime):
        kind, present = "date", present.dt.epoch("s")
    elif (
        isinstance(dtype, pl.String | pl.Boolean | pl.Categorical | pl.Enum)
        and present.n_unique() <= CATEGORIES
    ):
        kind = "category"
    if asked is not None and kind != ("category" if isinstance(asked, tuple) else asked):
        return ColumnSummary(mismatched=1)
    declared = (
        {stored_name(category, dtype): category for category in asked}
        if isinstance(asked, tuple)
        else None
    )
    # Such as 01 and 1, in a column of numbers.
    if declared is not None and len(declared) < len(asked or ()):
        return ColumnSummary(mismatched=1)

    if kind == "category":
        return _summarize_categories(
            as_categories(present), owners, people[~is_present], min_count, declared
        )
    counts = ColumnSummary(kind=kind, count=len(present), missing=len(column) - len(present))
    return (
        counts
        if kind == "text"
        else _summarize_numbers(counts, present.cast(pl.Float64).to_numpy(), owners, min_count)
    )


def _summarize_numbers(
    counts: ColumnSummary, values: NDArray[np.float64], people: NDArray[np.int64], min_count: int
) -> ColumnSummary:
    order = np.lexsort((people, values))
    values, people = values[order] + 0.0, people[order]  # adding zero turns -0.0 into 0.0
    levels, codes, rows = np.unique(values, return_inverse=True, return_counts=True)
    holders = count_holders(codes, people)
    is_common = holders >= min_count
    is_rare = ~is_common[codes]
    if _is_almost_constant(codes, people, min_count):
        return _suppressed("it is constant or almost constant")
    if (
        0 < _distinct(people[is_rare]) < min(min_count, _SOLVABLE + 1)
        and is_common.sum() <= _FEW_VALUES
    ):
        return _suppressed("only one or two people have an unusual value")
    if _is_dominated(people, (values - np.median(values)) ** 2, min_count):
        return _suppressed("one or two people account for almost all of its variance")

    # A common value forms its own group: the mean of nine zeros and one other value would reveal
    # that value.
    groups = [
        Group(float(level), int(count), int(count))
        for level, count in zip(levels[is_common], rows[is_common], strict=True)
    ]
    rare = values[is_rare]
    if starts := _group_starts(people[is_rare], min_count, len(values) // GROUPS):
        parts = np.split(rare, starts[1:])
        groups += [Group(math.fsum(part) / len(part), len(part), 0) for part in parts]
        if _would_mislead(parts, values, min_count * len(values) / _distinct(people)):
            groups = []  # all, or the total would give the mean of the one that is left out
    elif len(rare):
        # Too few for a group; the other sizes are rounded, or subtracting those groups from the
        # total would isolate them.
        sizes = [round(group.rows / min_count) * min_count for group in groups]
        groups = [Group(group.mean, size, size) for group, size in zip(groups, sizes, strict=True)]
    mean = math.fsum(values) / len(values)
    std = math.sqrt(math.fsum((values - mean) ** 2) / len(values))
    return counts.model_copy(update={"mean": mean, "std": std, "groups": tuple(sorted(groups))})


def _would_mislead(
    parts: list[NDArray[np.float64]], values: NDArray[np.float64], usual: float
) -> bool:
    """Return whether a group would distort the quantiles of all values: it has far more rows than
    ``usual``, or mixes in outliers.
    """
    if max(map(len, parts)) > max(_COARSE * len(values), _DILUTION * usual):
        return True
    median = np.median(values)
    # That of all values may be 0.
    iqr = max(np.ptp(np.quantile(some, [0.25, 0.75])) for some in (values, np.concatenate(parts)))
    for part in parts:
        inner = np.clip(median, part[0], part[-1])
        if len(part) > _TAIL * len(values) and abs(part.mean() - inner) > _STRETCH * (
            abs(inner - median) + iqr
        ):
            return True
    return False


def _group_starts(people: NDArray[np.int64], min_count: int, min_rows: int) -> list[int]:
    """Return the first row of each group of consecutive rows with enough people and rows; none if
    not even all rows make a group.
    """
    starts, rows, most = [0], Counter[int](), 0
    dilution = min(_DILUTION, min_count)
    for end, person in enumerate(people.tolist(), 1):
        rows[person] += 1
        most = max(most, rows[person])
        if len(rows) >= min_count and end - starts[-1] >= max(min_rows, dilution * most):
            starts.append(end)
            rows, most = Counter(), 0
    # The remainder joins the last group, or as many groups as it takes to dilute it.
    starts = starts[:-1] or starts
    while starts:
        counts = np.bincount(people[starts[-1] :], minlength=1)
        if np.count_nonzero(counts) >= min_count and counts.sum() >= dilution * counts.max():
            break
        starts.pop()
    return starts


def _summarize_categories(
    texts: pl.Series,
    people: NDArray[np.int64],
    without_value: NDArray[np.int64],
    min_count: int,
    declared: dict[str, str] | None,
) -> ColumnSummary:
    """Count the categories.

    ``declared`` maps those that the job asks for from their names in the table to their names in
    the job.
    """
    names, codes = (
        texts.unique().sort().to_list(),
        texts.rank("dense").to_numpy().astype(np.int64) - 1,
    )
    if _is_almost_constant(codes, people, min_count):
        return _suppressed("it is constant or almost constant")
    holders, rows = count_holders(codes, people), np.bincount(codes)
    is_shown = (holders >= min_count) & np.array([name != OTHERS for name in names])
    hidden = without_value if _distinct(without_value) < min_count else without_value[:0]
    # Secondary suppression: the total would reveal a small remainder, so the smallest category
    # joins it. Which categories the job asks for plays no part in this, or two questions could
    # differ by a rare one.
    if (
        is_shown.any()
        and 0 < _distinct(np.concatenate([people[~is_shown[codes]], hidden])) < min_count
    ):
        is_shown[np.argmin(np.where(is_shown, holders, len(people) + 1))] = False
    shown = {names[code]: int(rows[code]) for code in np.flatnonzero(is_shown)}
    if declared is not None:
        shown = {declared[name]: number for name, number in shown.items() if name in declared}
    count = len(texts) + len(hidden)
    others = count - sum(shown.values())
    categories = {**shown, OTHERS: others} if others else shown
    return ColumnSummary(
        kind="category",
        count=count,
        missing=len(without_value) - len(hidden),
        categories=categories,
    )


def _suppressed(reason: str) -> ColumnSummary:
    return ColumnSummary(suppressed=1, reason=reason)


def _distinct(people: NDArray[np.int64]) -> int:
    return int(np.count_nonzero(np.bincount(people)))


def count_holders(codes: NDArray[Any], people: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the number of people who have each code, as int64 of shape (codes,).

    Both arguments are integers of shape (rows,).
    """
    stride = people.max() + 1
    return np.bincount(np.unique(codes * stride + people) // stride)


def _is_almost_constant(codes: NDArray[Any], people: NDArray[np.int64], min_count: int) -> bool:
    """Return whether too few people differ from the most common value.

    If none does, the column reveals everyone's value.
    """
    holders = count_holders(codes, people)
    return bool(
        min_count > 1
        and holders.max() > 1
        and _distinct(people[codes != holders.argmax()]) < min_count
    )


def _is_dominated(
    people: NDArray[np.int64], contributions: NDArray[np.float64], min_count: int
) -> bool:
    totals = np.sort(np.bincount(people, contributions))
    return bool(min_count > _SOLVABLE and totals[-_SOLVABLE:].sum() > _DOMINANCE * totals.sum())
