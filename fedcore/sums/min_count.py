"""Apply a site's ``minCount`` to the columns that it adds to a scaler or an imputer.

A value is *common* if at least ``minCount`` people have it, and otherwise *rare*. Common values can
be guessed and subtracted from a total, such as the zeros of a flag. What is left is the sum of the
rare ones, so these must together belong to enough people too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.sums import SumThreshold


def apply_min_count(
    columns: Array, people: Any, threshold: SumThreshold, fills: Sequence[float]
) -> Array:
    """Return the columns without the values that would describe too few people.

    Parameters
    ----------
    columns : float64 ndarray of shape (n_features, n_samples)
        Missing values are NaN. The result has the same form.
    people : array-like of shape (n_samples,), or None
        The person of each row.
    threshold : SumThreshold
        The site's ``minCount``.
    fills : sequence of float
        The results of `list_fills` for the earlier imputers.

    Raises
    ------
    TaskRefusedError
        ``people`` is None, and the site cannot tell how many rows a person has.
    """
    # 1. Number the people. If they are unknown, count rows instead, and require more of them.
    if people is not None:
        _, person_of_row = np.unique(np.asarray(people).astype(str), return_inverse=True)
        needed = threshold.people
    elif threshold.rows is not None:
        person_of_row = np.arange(columns.shape[1])
        needed = threshold.rows
    else:
        raise TaskRefusedError(
            "a person may have several rows in this dataset, and minCount counts people; pass the "
            "person of each row to fit_across_sites, as people"
        )
    if needed <= 1:
        return columns

    # 2. Replace the rare values of each column in which too few people have one.
    admitted = columns.copy()
    for column in admitted:
        common = _find_common_values(column, person_of_row, needed)
        is_rare = ~np.isnan(column) & ~np.isin(column, common)
        # Everybody knows what an imputer has filled in, so that hides nobody.
        is_fill = _is_among(column, fills)
        if len(np.unique(person_of_row[is_rare & ~is_fill])) < needed:
            column[is_rare] = _choose_substitute(common[~_is_among(common, fills)], column[is_fill])
    return admitted


def list_fills(columns: Array, admitted: Array, means: Array) -> list[float]:
    """Return the values that an imputer will bring into a site's columns.

    ``columns`` and ``admitted`` are the argument and the result of `apply_min_count`, and ``means``
    has the shape (n_features,). All are float64.
    """
    fills = []
    for column, sent, mean in zip(columns, admitted, means, strict=True):
        is_new_value = not np.isnan(mean) and not _is_among(sent, [mean]).any()
        if np.isnan(column).any() and is_new_value:
            fills.append(float(mean))
    return fills


def _find_common_values(column: Array, person_of_row: Array, needed: int) -> Array:
    """Return the sorted values of enough people. Both arrays have the shape (n_samples,)."""
    is_present = ~np.isnan(column)
    values, value_of_row = np.unique(column[is_present], return_inverse=True)
    # Number each pair of a person and a value, so that it counts once.
    pairs = np.unique(person_of_row[is_present] * len(values) + value_of_row)
    holders = np.bincount(pairs % max(len(values), 1), minlength=len(values))
    return values[holders >= needed]


def _choose_substitute(common: Array, fills: Array) -> float:
    """Return what stands in for a column's rare values, given two float64 vectors of its others."""
    # Leaving the values out would lower the pooled count, and so show that they exist. The choice
    # must be the same before and after an imputer, or the two totals would differ by their number.
    if len(common):
        return float(common[(len(common) - 1) // 2])
    if len(fills):
        return float(fills[0])
    return np.nan


def _is_among(values: Array, fills: Sequence[float]) -> Array:
    """Return which entries of a float64 vector are fills, even after a conversion to float32."""
    with np.errstate(over="ignore"):
        return np.isin(values.astype(np.float32), np.array(fills, np.float32))
