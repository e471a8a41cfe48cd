"""The mean by class of a measure that has a value for each case and class, such as a distance.

The value of the metric is the mean of the classes' means, so a rare class counts as much as a
common one. The constants below continue the block of a class in `fedcore.metrics.classes`.
"""

from __future__ import annotations

import math
from fractions import Fraction
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore.metrics import interval_formulas
from fedcore.metrics.classes import (
    CASES,
    COMMON_ENTRIES,
    MAX_CLASSES,
    PEOPLE,
    PREDICTED_PEOPLE,
    add_cases,
    count_cases,
    count_people_once,
    empty_statistic,
    read_blocks,
)
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.gain_interval import with_terms
from fedcore.metrics.inputs import to_array
from fedcore.metrics.interval_formulas import PatientMoments
from fedcore.metrics.registry import FIXED_POINT_ONE, KINDS, ClassLayout, StatisticKind
from fedcore.metrics.statistic import Statistic, to_fixed_point
from fedcore.protocol.interval_types import ClassResult, ConfidenceInterval, NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import Uncertainty

PREDICTED = COMMON_ENTRIES
"""The cases in which the model has found the class, if that is known."""
DETECTED = COMMON_ENTRIES + 1
"""Those of them that have the class. This is the first entry that depends on the labels."""
_FINITE = COMMON_ENTRIES + 2
_INFINITE = COMMON_ENTRIES + 3
_UNBOUNDED = COMMON_ENTRIES + 4
"""The finite values that are not between 0 and 1."""
_SUM = COMMON_ENTRIES + 5
# Sums over patients of products of each patient's `_FINITE` and `_SUM`.
_SQUARED_COUNTS = COMMON_ENTRIES + 6
_PRODUCTS = COMMON_ENTRIES + 7
_SQUARED_SUMS = COMMON_ENTRIES + 8
_BLOCK_SIZE = COMMON_ENTRIES + 9

_ONE = FIXED_POINT_ONE
_MIN_PATIENTS_UNBOUNDED = 30
"""Distances are skewed, so their mean needs more patients for an interval than a score does."""


class CaseValues(NamedTuple):
    """What is known about each case and class, as arrays of shape (cases, classes)."""

    values: NDArray[np.float64]
    is_present: NDArray[np.bool_]
    is_predicted: NDArray[np.bool_]


def by_class(
    values: ArrayLike,
    names: Iterable[str],
    *,
    present: ArrayLike | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the mean of a measure for each class, and the mean of these over the classes.

    It pools any measure with a value for each case and class, such as MONAI's Hausdorff distance
    or surface Dice. The report has a row for each class. It counts as one metric.

    Parameters
    ----------
    values : array-like of shape (n, classes)
        Floats. NaN means that the case lacks the class. Infinite values, such as the distance to a
        missed organ, are counted and reported, and the mean is that of the others. Such a mean
        chooses no best model.
    names : sequence of str
        The name of each column, up to 256. Write them into the code: they must be the same at all
        sites, and leave a site unmasked.
    present : array-like of shape (n, classes), optional
        Bools that say which cases have the class. Pass it if other cases have a value too, as a
        false alarm does in nnU-Net's Dice, so that a site's threshold counts the right people.
    patients : array-like of shape (n,), optional
        An ID for the patient of each case. By default, each case is another patient.

    Returns
    -------
    Statistic
        Counts and sums for each class.

    Raises
    ------
    MetricInputError
        The shape of ``values`` does not match the names or the patients, or a name is not valid.

    Examples
    --------
    >>> from fedcore.metrics import by_class
    >>> nan = float("nan")
    >>> first = by_class([[2.0, nan], [4.0, nan]], ["liver", "tumor"])
    >>> second = by_class([[3.0, 9.0]], ["liver", "tumor"])
    >>> (first + second).value()
    6.0
    """
    empty = empty_statistic("by_class", names)
    table = to_array(values).astype(np.float64)
    if table.shape == (0,):  # an empty list
        table = table.reshape(0, empty.classes)
    if table.ndim != 2 or table.shape[1] != empty.classes:
        raise MetricInputError(
            f"values must have a row for each case and a column for each of the {empty.classes} "
            f"names, but have the shape {table.shape}"
        )
    is_present = ~np.isnan(table)
    if present is not None:
        marks = to_array(present).astype(bool)
        if marks.size != table.size or (marks.size and marks.shape != table.shape):
            raise MetricInputError(f"present must have the shape {table.shape}, not {marks.shape}")
        is_present &= marks.reshape(table.shape)
    return add_values(empty, CaseValues(table, is_present, np.zeros(table.shape, bool)), patients)


def add_values(
    empty: Statistic, table: CaseValues, patients: Iterable[Hashable] | None
) -> Statistic:
    """Return the statistic of these cases."""
    cases = []
    for row in zip(*(array.tolist() for array in table), strict=True):
        case: dict[int, int] = {}
        for number, (value, is_present, is_predicted) in enumerate(zip(*row, strict=True)):
            block = _block_of_case(value, is_present=is_present, is_predicted=is_predicted)
            case |= {number * _BLOCK_SIZE + position: entry for position, entry in block.items()}
        cases.append(case)

    def sample_terms() -> tuple[ArrayLike, ArrayLike]:
        is_finite = np.isfinite(table.values)
        starts = np.arange(empty.classes) * _BLOCK_SIZE
        indexes = np.concatenate([starts + _FINITE, starts + _SUM])
        return indexes, np.hstack([is_finite, np.where(is_finite, table.values, 0)])

    return with_terms(add_cases(empty, cases, patients), sample_terms)


def _block_of_case(value: float, *, is_present: bool, is_predicted: bool) -> Entries:
    """Return what one case adds to the block of a class."""
    block = {CASES: _ONE}
    if is_predicted:
        block |= {PREDICTED_PEOPLE: _ONE, PREDICTED: _ONE}
    if math.isnan(value):
        return block

    if is_present:
        block[PEOPLE] = _ONE
    if is_present and is_predicted:
        block[DETECTED] = _ONE
    if math.isinf(value):
        return block | {_INFINITE: _ONE}
    if not 0 <= value <= 1:
        block[_UNBOUNDED] = _ONE
    return block | {_FINITE: _ONE, _SUM: to_fixed_point(Fraction(value))}


def _of_patient(layout: ClassLayout, sums: Entries) -> Entries:
    """Return the entries of one patient, given the sums over the patient's cases."""
    entries = count_people_once(sums, layout, _ONE)
    starts = [index - _FINITE for index in sums if index % _BLOCK_SIZE == _FINITE]
    for start in starts:
        count = sums[start + _FINITE]
        total = sums.get(start + _SUM, 0)
        entries[start + _SQUARED_COUNTS] = count * count // _ONE
        entries[start + _PRODUCTS] = count * total // _ONE
        entries[start + _SQUARED_SUMS] = total * total // _ONE
    return entries


# Values and intervals


def read_count(block: Entries, position: int) -> int:
    """Return an entry of a block that counts cases or people."""
    return block.get(position, 0) // _ONE


def class_result(name: str, block: Entries) -> ClassResult:
    """Return the mean of one class, and the cases behind it."""
    infinite = read_count(block, _INFINITE)
    return ClassResult(
        name=name,
        patients=read_count(block, PEOPLE),
        value=_class_mean(block) if _FINITE in block else None,
        interval=_class_interval(block),
        infinite=infinite,
        columns={"cases": read_count(block, _FINITE) + infinite},
    )


def _class_mean(block: Entries) -> float:
    return block.get(_SUM, 0) / block[_FINITE]


def _class_interval(block: Entries) -> Uncertainty:
    positions = (_FINITE, _SUM, _SQUARED_COUNTS, _PRODUCTS, _SQUARED_SUMS)
    moments = PatientMoments(*(Fraction(block.get(position, 0), _ONE) for position in positions))
    patients = read_count(block, PEOPLE)
    is_score = _UNBOUNDED not in block
    try:
        if is_score and patients >= interval_formulas.MIN_SAMPLES:
            return interval_formulas.score_by_patient(moments)
        if not is_score and patients >= _MIN_PATIENTS_UNBOUNDED:
            return interval_formulas.unbounded_by_patient(moments)
    except (ArithmeticError, ValueError):
        pass
    return NoInterval.TOO_FEW


def _present_blocks(entries: Entries, classes: int) -> list[Entries]:
    """Return the blocks of the classes that have a mean."""
    blocks = read_blocks(entries, classes, KINDS["by_class"])
    return [block for block in blocks if _FINITE in block]


def _mean_of_classes(entries: Entries, classes: int) -> float:
    return fmean(_class_mean(block) for block in _present_blocks(entries, classes))


def _interval_of_mean(entries: Entries, classes: int) -> Uncertainty:
    """Return the mean of the classes' limits.

    That is wide enough however the classes are correlated: the standard error of a mean is at most
    the mean of the standard errors.
    """
    intervals = []
    for block in _present_blocks(entries, classes):
        interval = _class_interval(block)
        if isinstance(interval, NoInterval):
            return interval
        intervals.append(interval)
    low = fmean(interval.low for interval in intervals)
    high = fmean(interval.high for interval in intervals)
    return ConfidenceInterval(low=low, high=high, method="by patient")


def class_means_kind(result: Callable[[str, Entries], ClassResult]) -> StatisticKind:
    """Return a kind with these entries, whose rows in the report come from ``result``."""
    layout = ClassLayout(_BLOCK_SIZE, first_label_entry=DETECTED, result=result)
    return StatisticKind(
        size=lambda classes: classes * _BLOCK_SIZE,
        value=_mean_of_classes,
        is_real=True,
        max_classes=MAX_CLASSES,
        interval=_interval_of_mean,
        observations=lambda entries, _classes: count_cases(entries, _ONE),
        layout=layout,
        of_patient=partial(_of_patient, layout),
    )


KINDS["by_class"] = class_means_kind(class_result)
