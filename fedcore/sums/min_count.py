"""Apply a site's ``minCount`` to the columns that it adds to a scaler or an imputer.

The total of a column describes few people in two cases: if few have a value, and if all but a few
have the same one. The second covers a rare diagnosis, and a column that an imputer has filled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.sums import SumThreshold


class _CommonValue(NamedTuple):
    """The value that the most people have in all of their rows."""

    value: float
    holders: int
    others: int
    """The number of people who have any other value."""


def apply_min_count(columns: Array, people: Any, threshold: SumThreshold) -> Array:
    """Return the columns without the values that would describe too few people.

    Parameters
    ----------
    columns : float64 ndarray of shape (n_features, n_samples)
        Missing values are NaN. The result has the same form.
    people : array-like of shape (n_samples,), or None
        The person of each row.
    threshold : SumThreshold
        The site's ``minCount``.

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

    # 2. Change each column in which too few people differ from the rest.
    admitted = columns.copy()
    for column in admitted:
        is_present = ~np.isnan(column)
        common = _find_common_value(column[is_present], person_of_row[is_present])
        if common.others >= needed:
            continue
        # Leaving the column out would lower the pooled count by this site's known size, and so
        # show where those few are. With the common value, the site looks like one without them.
        column[is_present] = common.value if common.holders >= needed else np.nan
    return admitted


def _find_common_value(values: Array, person_of_row: Array) -> _CommonValue:
    """Take float64 values and the numbers of their people, both of shape (n_values,)."""
    # 1. Find the people who have only one value.
    distinct_people, person_of_value = np.unique(person_of_row, return_inverse=True)
    people = len(distinct_people)
    lowest = np.full(people, np.inf)
    highest = np.full(people, -np.inf)
    np.minimum.at(lowest, person_of_value, values)
    np.maximum.at(highest, person_of_value, values)
    only_values = lowest[lowest == highest]
    if not len(only_values):
        return _CommonValue(np.nan, holders=0, others=people)

    # 2. Take the most frequent of their values.
    candidates, counts = np.unique(only_values, return_counts=True)
    holders = int(counts.max())
    return _CommonValue(candidates[counts.argmax()], holders, others=people - holders)
