"""Means, ratios and totals. Several metrics of other families are means, too.

The entries of a mean are the sum of the values, their number, and the sum of their squares. A
proportion and a ratio have only the first two.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.metrics import interval_formulas
from fedcore.metrics.gain_interval import with_terms
from fedcore.metrics.inputs import to_array
from fedcore.metrics.patients import with_patients
from fedcore.metrics.registry import FIXED_POINT_ONE, KINDS, StatisticKind, read_entries
from fedcore.metrics.statistic import Statistic, from_numbers

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import Uncertainty

_MAX_SQUARES = 2**280
"""A sum of squares is capped at this, so that huge values cost a metric only its interval."""
_ROUNDING = 1e-12
"""A variation below this fraction of the sum of squares may be nothing but rounding errors."""


def mean(values: ArrayLike, *, patients: Iterable[Hashable] | None = None) -> Statistic:
    """Compute the mean of per-sample values, such as losses.

    Parameters
    ----------
    values : array-like
        Floats, integers or bools of any shape.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        Their sum, their number and the sum of their squares. It fails if a value is not finite.

    Raises
    ------
    MetricInputError
        The values are not numbers.

    Examples
    --------
    >>> from fedcore.metrics import mean
    >>> (mean([1.0, 2.0]) + mean([6.0])).value()
    3.0
    """
    statistic = average("mean", values)
    return with_patients(statistic, patients, values)


def ratio(numerator: float, denominator: float) -> Statistic:
    """Compute the ratio of two sums over all batches and sites, such as errors per word.

    Parameters
    ----------
    numerator, denominator : float
        The two terms for this batch or site.

    Returns
    -------
    Statistic
        Both terms. It fails if one is not finite.

    Examples
    --------
    >>> from fedcore.metrics import ratio
    >>> (ratio(1, 2) + ratio(0, 8)).value()
    0.1
    """
    return from_numbers("ratio", float(numerator), float(denominator))


def total(value: float) -> Statistic:
    """Compute the sum of a number over all batches and sites, such as a count of events.

    Parameters
    ----------
    value : float
        The number for this batch or site.

    Returns
    -------
    Statistic
        The number. It fails if it is not finite.

    Examples
    --------
    >>> from fedcore.metrics import total
    >>> (total(2) + total(3)).value()
    5.0
    """
    return from_numbers("total", float(value))


def average(kind: str, values: ArrayLike, targets: NDArray[Any] | None = None) -> Statistic:
    """Return a statistic of this kind with the entries of a mean.

    ``values`` are float or bool. ``targets`` have the same shape, and serve only to pair samples in
    a bootstrap.
    """
    array = to_array(values).ravel()
    sums = [array.sum(dtype=np.float64), array.size]
    # The variance of a proportion follows from its value.
    if kind != "proportion":
        with np.errstate(over="ignore"):
            squares = float(np.square(array, dtype=np.float64).sum())
        sums.append(min(squares, _MAX_SQUARES))

    def sample_terms() -> tuple[ArrayLike, ArrayLike]:
        return range(2), np.column_stack([array, np.ones(array.size)])

    return with_terms(from_numbers(kind, *sums), sample_terms, targets)


# Values and intervals


def quotient(entries: Entries, _classes: int) -> float:
    """Return the first entry divided by the second: the value of a mean or a ratio."""
    return entries.get(0, 0) / entries.get(1, 0)


def count_values(entries: Entries, _classes: int) -> float:
    """Return the number of values in a mean."""
    return entries.get(1, 0) / FIXED_POINT_ONE


def mean_and_error(entries: Entries) -> tuple[float, float]:
    """Return a mean and its standard error. Raise `ArithmeticError` if the error is unknown."""
    value_sum, count, squares = (
        Fraction(entry, FIXED_POINT_ONE) for entry in read_entries(entries, 0, 3)
    )
    variation = squares - value_sum**2 / count
    is_capped = squares >= _MAX_SQUARES
    is_constant = variation < _ROUNDING * squares
    if count < interval_formulas.MIN_SAMPLES or is_capped or is_constant:
        raise ArithmeticError("the variance is unknown")
    return float(value_sum / count), math.sqrt(variation / (count * (count - 1)))


def _first_entry(entries: Entries, _classes: int) -> float:
    return entries.get(0, 0) / FIXED_POINT_ONE


def _mean_interval(entries: Entries, classes: int) -> Uncertainty:
    estimate, error = mean_and_error(entries)
    return interval_formulas.student(estimate, error, count_values(entries, classes))


def _proportion_interval(entries: Entries, classes: int) -> Uncertainty:
    return interval_formulas.wilson(_first_entry(entries, classes), count_values(entries, classes))


def _bounded_mean_interval(entries: Entries, _classes: int) -> Uncertainty:
    estimate, error = mean_and_error(entries)
    return interval_formulas.on_logit_scale(estimate, error**2, "logit")


KINDS["total"] = StatisticKind(size=lambda _: 1, value=_first_entry, is_real=True)
KINDS["ratio"] = StatisticKind(size=lambda _: 2, value=quotient, is_real=True)
KINDS["mean"] = StatisticKind(
    size=lambda _: 3,
    value=quotient,
    is_real=True,
    interval=_mean_interval,
    observations=count_values,
)
# The mean of values that are 0 or 1, such as the accuracy.
KINDS["proportion"] = StatisticKind(
    size=lambda _: 2,
    value=quotient,
    is_real=True,
    interval=_proportion_interval,
    observations=count_values,
)
# The mean of values from 0 to 1, such as the Brier score.
KINDS["bounded_mean"] = StatisticKind(
    size=lambda _: 3,
    value=quotient,
    is_real=True,
    interval=_bounded_mean_interval,
    observations=count_values,
)
