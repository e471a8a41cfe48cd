"""Metrics of predicted numbers: the root mean squared error and R².

The RMSE has the entries of a mean of the squared errors. `_R2Sums` lists those of R².
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore.metrics import interval_formulas
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.gain_interval import with_terms
from fedcore.metrics.inputs import shape_mismatch, to_array
from fedcore.metrics.means import average, count_values, mean_and_error, quotient
from fedcore.metrics.patients import with_patients
from fedcore.metrics.registry import KINDS, StatisticKind, read_entries
from fedcore.metrics.statistic import FAILED, Statistic, from_numbers
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import Uncertainty

_MIN_VARIATION = 2**32
"""In fixed point. A smaller variation of the targets comes from the rounding of the entries."""


class _R2Sums(NamedTuple):
    """The entries of R²: sums over all samples, where an error is target minus prediction."""

    squared_errors: Fraction
    samples: Fraction
    targets: Fraction
    squared_targets: Fraction
    errors: Fraction
    errors_times_targets: Fraction


def rmse(
    y_true: ArrayLike, y_pred: ArrayLike, *, patients: Iterable[Hashable] | None = None
) -> Statistic:
    """Compute the root mean squared error, in the unit of the targets.

    Parameters
    ----------
    y_true, y_pred : array-like
        Targets and predictions, as floats of the same shape apart from axes of length 1.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        The sum of the squared errors, their number and the sum of their squares. It fails if a
        value is not finite.

    Raises
    ------
    MetricInputError
        The shapes do not match.

    Examples
    --------
    >>> from fedcore.metrics import rmse
    >>> rmse([1.0, 2.0], [4.0, 5.0]).value()
    3.0
    """
    truth, predicted = _align(y_true, y_pred)
    statistic = average("rmse", np.square(truth - predicted), targets=truth)
    return with_patients(statistic, patients, y_true)


def r2(
    y_true: ArrayLike, y_pred: ArrayLike, *, patients: Iterable[Hashable] | None = None
) -> Statistic:
    """Compute the coefficient of determination of one output.

    Parameters
    ----------
    y_true, y_pred : array-like of shape (n,) or (n, 1)
        Targets and predictions, as floats.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        The first and second moments of the targets and the errors. It fails if a value is not
        finite.

    Raises
    ------
    MetricInputError
        The shapes do not match, or there are several outputs.

    Examples
    --------
    >>> from fedcore.metrics import r2
    >>> r2([1.0, 2.0, 3.0], [1.0, 2.0, 4.0]).value()
    0.5
    """
    truth, predicted = _align(y_true, y_pred)
    if truth.size != len(truth):
        raise MetricInputError(
            f"r2 takes one output, not the shape {truth.shape}; call it for each column"
        )
    if not np.isfinite(truth).all():
        return FAILED
    truth = truth.ravel()
    errors = truth - predicted.ravel()
    sums = _sum_for_r2(truth, errors)
    if sums is None:
        return FAILED

    def sample_terms() -> tuple[ArrayLike, ArrayLike]:
        # The value needs only the entries 0 to 3 of `_R2Sums`. Each sample has a row with what it
        # adds to them: the squared errors, the samples, the targets and the squared targets.
        return range(4), np.column_stack([errors**2, np.ones_like(truth), truth, truth**2])

    statistic = with_terms(from_numbers("r2", *sums), sample_terms, truth)
    return with_patients(statistic, patients, y_true)


# Entries


def _align(y_true: ArrayLike, y_pred: ArrayLike) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the targets and the predictions as float64, both in the shape of the targets."""
    truth = np.atleast_1d(to_array(y_true)).astype(np.float64)
    predicted = np.atleast_1d(to_array(y_pred)).astype(np.float64)
    if truth.squeeze().shape != predicted.squeeze().shape:
        raise shape_mismatch(truth, predicted)
    return truth, predicted.reshape(truth.shape)


def _sum_for_r2(truth: NDArray[np.float64], errors: NDArray[np.float64]) -> _R2Sums | None:
    """Return the sums of flat targets and errors; None if they are not finite."""
    # Floats would lose the variation of targets that are far from 0. So sum their deviations from
    # the first target, and then shift the sums back in exact arithmetic.
    origin = truth[0] if truth.size else 0.0
    deviations = truth - origin
    squared_deviations = np.square(deviations).sum()
    squared_errors = np.square(errors).sum()
    if not math.isfinite(squared_deviations + squared_errors):
        return None

    samples = truth.size
    shift = Fraction(origin)
    deviation_sum = Fraction(deviations.sum())
    error_sum = Fraction(errors.sum())
    squared_targets = Fraction(squared_deviations) + 2 * shift * deviation_sum + samples * shift**2
    return _R2Sums(
        squared_errors=Fraction(squared_errors),
        samples=Fraction(samples),
        targets=deviation_sum + samples * shift,
        squared_targets=squared_targets,
        errors=error_sum,
        errors_times_targets=Fraction((errors * deviations).sum()) + shift * error_sum,
    )


def _read_r2_sums(entries: Entries) -> _R2Sums:
    """Return the entries, still in fixed point."""
    return _R2Sums(*map(Fraction, read_entries(entries, 0, len(_R2Sums._fields))))


# Values and intervals


def _rmse_interval(entries: Entries, _classes: int) -> Uncertainty:
    """Apply the delta method to the logarithm of the mean squared error."""
    mse, error = mean_and_error(entries)
    log_interval = interval_formulas.wald(math.log(mse), error / mse, "delta method")
    return interval_formulas.transform(log_interval, lambda log: math.exp(log / 2))


def _r2_value(entries: Entries, _classes: int) -> float:
    sums = _read_r2_sums(entries)
    variation = sums.squared_targets - sums.targets**2 / sums.samples
    if variation <= _MIN_VARIATION:
        return math.nan
    return float(1 - sums.squared_errors / variation)


def _r2_interval(entries: Entries, classes: int) -> Uncertainty:
    """Apply the delta method to log(1 - R²).

    This assumes normal targets and errors, because their fourth moments would reveal extreme
    targets.
    """
    samples = count_values(entries, classes)
    if samples < interval_formulas.MIN_SAMPLES:
        return NoInterval.TOO_FEW
    sums = _read_r2_sums(entries)
    mse = sums.squared_errors / sums.samples
    bias = sums.errors / sums.samples
    mean = sums.targets / sums.samples
    variance = sums.squared_targets / sums.samples - mean**2
    covariance = sums.errors_times_targets / sums.samples - bias * mean

    # The asymptotic variance of log(mse / variance), times the number of samples.
    log_variance = 4 - 2 * (bias**2 / mse) ** 2 - 4 * covariance**2 / (mse * variance)
    error = math.sqrt(log_variance / samples)
    log_interval = interval_formulas.wald(math.log(mse / variance), error, "delta method")
    return interval_formulas.transform(log_interval, lambda log: 1 - math.exp(log))


KINDS["rmse"] = StatisticKind(
    size=lambda _: 3,
    value=lambda entries, classes: math.sqrt(quotient(entries, classes)),
    is_real=True,
    interval=_rmse_interval,
    observations=count_values,
)
KINDS["r2"] = StatisticKind(
    size=lambda _: len(_R2Sums._fields),
    value=_r2_value,
    is_real=True,
    interval=_r2_interval,
    observations=count_values,
)
