"""Which counts and means are withheld. These are rules against known attacks, and no guarantee.

See Hundepool et al., Statistical Disclosure Control, Wiley 2012, chapters 4 and 5. All thresholds
count people. ``values`` are float64 and ``people`` int64, both of shape (rows,).
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

Array: TypeAlias = NDArray[Any]

_SOLVABLE = 2
"""A mean and a standard deviation give this many values, if all others can be guessed."""
_FEW_VALUES = 3
"""With the count, they also give how often each of this many known values occurs."""
_DOMINANCE = 0.9
"""Largest share of a total that `_SOLVABLE` people may contribute."""


def is_small(people: Any, threshold: int) -> Any:
    """Return whether each number of people is neither zero nor enough."""
    return (people > 0) & (people < threshold)


def choose_hidden_cells(people: Array, threshold: int, is_unsafe: Array) -> Array:
    """Return the small cells and their complements, as bool of shape (columns, categories).

    ``people`` has that shape, with the overall column before the groups. ``is_unsafe`` says for
    each column whether all of it has to be hidden.
    """
    is_hidden: Array = is_small(people, threshold) | is_unsafe[:, None]
    occurs = people[0] > 0
    is_hidden[0] = _add_complements(people[:1], is_hidden[0], threshold)

    # A category is hidden in all groups or in none, since they add up to the overall column.
    in_groups = _add_complements(people, is_hidden.max(axis=0), threshold)
    is_hidden[1:] = in_groups & occurs

    # Zeros would show which category everybody, or almost everybody, has.
    if is_hidden[0, occurs].all() or np.sum(in_groups & occurs) == 1:
        is_hidden[:] = True
    is_hidden[~people.any(axis=1)] = False
    return is_hidden


def _add_complements(people: Array, is_hidden: Array, threshold: int) -> Array:
    """Hide the rarest categories too, until the total of no column gives a small number away."""
    is_hidden = is_hidden.copy()
    if not is_hidden.any():
        return is_hidden
    is_empty = ~people.any(axis=1)
    for category in np.argsort(people[0], kind="stable"):
        has_large_cell = people[:, is_hidden].max(axis=1) >= threshold
        if is_hidden.sum() > 1 and (has_large_cell | is_empty).all():
            break
        is_hidden[category] |= people[0, category] > 0
    return is_hidden


def mean_reveals_someone(values: Array, people: Array, min_count: int) -> bool:
    """Return whether the mean and the standard deviation of these values must be withheld.

    ``values`` is float64 and ``people`` int64, both of shape (rows,).
    """
    if min_count == 1 or not len(values):
        return False
    if count_distinct(people) < min_count:
        return True

    # The variable is constant, or almost.
    codes, holders = count_holders(values, people)
    if holders.max() > 1 and count_distinct(people[codes != holders.argmax()]) < min_count:
        return True

    # All but one or two people have one of a few values.
    is_common = holders >= min_count
    unusual_people = count_distinct(people[~is_common[codes]])
    if is_small(unusual_people, min(min_count, _SOLVABLE + 1)) and is_common.sum() <= _FEW_VALUES:
        return True

    squares = (values - np.median(values)) ** 2
    return is_dominated(people, min_count) or is_dominated(people, min_count, squares)


def is_dominated(people: Array, min_count: int, amounts: Array | None = None) -> bool:
    """Return whether one or two people have almost all rows, or almost all of their amounts.

    ``amounts`` is float64 and ``people`` int64, both of shape (rows,).
    """
    totals = np.sort(np.bincount(people, amounts))
    return bool(min_count > _SOLVABLE and totals[-_SOLVABLE:].sum() > _DOMINANCE * totals.sum())


def count_distinct(people: Array) -> int:
    """Return the number of different people in int64 of shape (rows,)."""
    return int(np.count_nonzero(np.bincount(people)))


def count_holders(values: Array, people: Array) -> tuple[Array, Array]:
    """Return each row's position among the distinct values, and how many people have each.

    ``values`` is float64 and ``people`` int64, both of shape (rows,).
    """
    _, codes = np.unique(values, return_inverse=True)
    stride = people.max(initial=0) + 1
    return codes, np.bincount(np.unique(codes * stride + people) // stride)
