"""Statistics by arm or outcome.

Each group is summarized as if it were a table of its own, so every threshold applies to it. The
site's overall statistics are merged from those of its groups. Computing them from the rows would
reveal, by subtraction, what a group has suppressed.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np

from fedcore.analyses.errors import missing_column
from fedcore.analyses.statistics.summary import ColumnSummary, Summary, identify_people, summarize
from fedcore.analyses.tables import as_categories, stored_name
from fedcore.analyses.tables.categories import find_lookalikes
from fedcore.tasks.errors import TableError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.statistics.question import Grouping, Question


def find_members(
    table: pl.DataFrame, grouping: Grouping, person: str | None, min_count: int
) -> dict[str, NDArray[np.bool_]]:
    """Return the rows of each group, as bool of shape (rows,).

    A group with fewer than ``min_count`` people has none. Neither has a site's only remaining
    group, which would reveal everyone's value.

    Raises
    ------
    TableError
        The table lacks the column, or spells one of the listed values differently.
    """
    if (name := grouping.column) not in table.columns:
        cause = missing_column(name)
        raise TableError(str(cause), f'the table has no column "{name}"') from cause
    texts, people = as_categories(table[name]), identify_people(table, person)
    values = {
        label: [stored_name(one, table[name].dtype) for one in listed]
        for label, listed in grouping.groups.items()
    }
    known = [one for listed in values.values() for one in listed]
    if len(set(known)) < len(known):
        raise TableError(
            f"the parameter by lists a value of {name} twice",
            f'"{name}" has numbers, and two listed values are equal',
        )
    for text in set(texts.drop_nulls().unique()).difference(known):
        # A rare spelling is left out like any other rare value: failing would tell the organizer
        # that somebody has it.
        is_similar = any(find_lookalikes([text, one]) for one in known)
        if is_similar and _count(people[texts.eq_missing(text).to_numpy()]) >= min_count:
            raise TableError(
                f"{name} has another spelling of a listed value",
                f'"{name}" has "{text}"; correct it, or list it under by',
            )
    members = {
        label: texts.is_in(listed).fill_null(value=False).to_numpy()
        for label, listed in values.items()
    }
    large = {label for label, rows in members.items() if _count(people[rows]) >= min_count}
    return {
        label: rows & (label in large and (len(large) > 1 or min_count == 1))
        for label, rows in members.items()
    }


def summarize_groups(
    table: pl.DataFrame,
    members: Mapping[str, NDArray[np.bool_]],
    person: str | None,
    min_count: int,
    question: Question,
) -> Summary:
    """Return what a site reveals about the groups from `find_members`, whose rows are bool of shape
    (rows,).
    """
    people, is_included = identify_people(table, person), np.any(list(members.values()), axis=0)
    # A group's people are not counted: with the total, that would give the few who have rows in
    # several.
    by = {
        label: summarize(table.filter(rows), person, min_count, question).model_copy(
            update={"people": 0, "hiding": int(not rows.any())}
        )
        for label, rows in members.items()
    }
    is_hidden = 0 < _count(people[~is_included]) < min_count
    return Summary(
        rows=int(is_included.sum()),
        people=_count(people[is_included]),
        columns={name: _merge([one.columns[name] for one in by.values()]) for name in question},
        by=by,
        excluded=0 if is_hidden else int((~is_included).sum()),
        hiding=int(is_hidden),
    )


def _count(people: NDArray[np.int64]) -> int:
    return len(np.unique(people))


def _merge(parts: Sequence[ColumnSummary]) -> ColumnSummary:
    if not (described := [one for one in parts if one.count]):
        return max(parts, key=lambda one: one.mismatched)
    count = sum(one.count for one in described)
    merged = ColumnSummary(
        kind=described[0].kind,
        count=count,
        missing=sum(one.missing for one in described),
        groups=tuple(sorted(group for one in described for group in one.groups)),
        categories=sum((Counter(one.categories) for one in described), Counter[str]()),
    )
    if not (
        moments := [
            (one.count / count, one.mean, one.std or 0.0)
            for one in described
            if one.mean is not None
        ]
    ):
        return merged
    mean = math.fsum(share * own for share, own, _ in moments)
    variance = math.fsum(share * (std**2 + (own - mean) ** 2) for share, own, std in moments)
    return merged.model_copy(update={"mean": mean, "std": math.sqrt(variance)})
