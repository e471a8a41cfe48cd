"""Formulas of 95% confidence intervals, for independent samples or patients.

Each raises `ArithmeticError` or `ValueError` where it does not apply.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore.protocol.interval_types import ConfidenceInterval

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from fedcore.protocol.interval_types import IntervalMethod

MIN_SAMPLES = 10
"""Approximations are not trusted below this."""
MIN_PER_CLASS = 5
"""The same for the positives, and for the negatives."""
_ROUNDING = 1e-30
"""A variance below this fraction of the squared mean is nothing but rounding errors."""
_FAR_DEVIATIONS = 4
"""How many standard deviations from the mean an unusual patient is assumed to be."""
_Z = 1.959963984540054
"""The 97.5% quantile of the standard normal distribution."""


def wald(estimate: float, error: float, method: IntervalMethod = "Wald") -> ConfidenceInterval:
    """Return the interval of a normally distributed estimate with this standard error."""
    if not error > 0:
        raise ArithmeticError("no variation")
    return ConfidenceInterval(low=estimate - _Z * error, high=estimate + _Z * error, method=method)


def transform(
    interval: ConfidenceInterval, function: Callable[[float], float]
) -> ConfidenceInterval:
    """Apply a monotonic function to both limits."""
    low, high = sorted((function(interval.low), function(interval.high)))
    return ConfidenceInterval(low=low, high=high, method=interval.method)


def wilson(successes: float, trials: float) -> ConfidenceInterval:
    """Return the score interval of a proportion (Wilson, JASA 22, 1927).

    It has no continuity correction.
    """
    center = successes + _Z**2 / 2
    error = math.sqrt(successes * (trials - successes) / trials + _Z**2 / 4)

    def to_proportion(count: float) -> float:
        # Rounding may put a limit just outside of [0, 1].
        return min(max(count / (trials + _Z**2), 0), 1)

    return transform(wald(center, error, "Wilson"), to_proportion)


def student(mean: float, error: float, samples: float) -> ConfidenceInterval:
    """Return the t interval of a mean.

    The quantile is formula 26.7.5 of Abramowitz and Stegun, since scipy is optional.
    """
    # The ratio of the t quantile to the normal one, as a series in 1 / degrees of freedom.
    coefficients = (
        1,
        (_Z**2 + 1) / 4,
        (5 * _Z**4 + 16 * _Z**2 + 3) / 96,
        (3 * _Z**6 + 19 * _Z**4 + 17 * _Z**2 - 15) / 384,
    )
    degrees = samples - 1
    widening = sum(coefficient / degrees**power for power, coefficient in enumerate(coefficients))
    return wald(mean, error * widening, "Student's t")


def on_logit_scale(estimate: float, variance: float, method: IntervalMethod) -> ConfidenceInterval:
    """Return an interval that is symmetric in the estimate's logit, and so stays within (0, 1)."""
    center = math.log(estimate / (1 - estimate))
    error = math.sqrt(variance) / (estimate * (1 - estimate))  # by the delta method
    return transform(wald(center, error, method), lambda logit: 1 / (1 + math.exp(-logit)))


def delong(negatives: NDArray[np.float64], positives: NDArray[np.float64]) -> ConfidenceInterval:
    """Return the interval of an AUC from float64 counts of shape (bins,), highest scores first.

    The variance is that of DeLong, DeLong and Clarke-Pearson (Biometrics 44, 1988).
    """
    # The placement of a sample is the fraction of the other class against which it is ranked
    # correctly. Ties count half. The AUC is the mean placement of either class.
    negative_placements = (np.cumsum(positives) - positives / 2) / positives.sum()
    positive_placements = 1 - (np.cumsum(negatives) - negatives / 2) / negatives.sum()
    area = float(negatives @ negative_placements / negatives.sum())

    def variance_of_mean(counts: NDArray[np.float64], placements: NDArray[np.float64]) -> float:
        samples = counts.sum()
        return float(counts @ (placements - area) ** 2 / (samples * (samples - 1)))

    variance = variance_of_mean(negatives, negative_placements)
    variance += variance_of_mean(positives, positive_placements)
    return on_logit_scale(area, variance, "DeLong")


# Means of cases that are grouped by patient


class PatientMoments(NamedTuple):
    """Sums over patients, each of whom has a *count* of cases and a *total* of their values."""

    counts: Fraction
    totals: Fraction
    squared_counts: Fraction
    products: Fraction
    squared_totals: Fraction

    def with_patient(self, value: Fraction | int) -> PatientMoments:
        """Return the sums with one more patient of typical size, whose cases have this value."""
        count = self.squared_counts / self.counts
        total = count * value
        added = (count, total, count * count, count * total, total * total)
        return PatientMoments(*(old + new for old, new in zip(self, added, strict=True)))


def _estimate_by_patient(moments: PatientMoments) -> tuple[Fraction, Fraction, Fraction]:
    """Return the mean over cases, its variance, and the effective number of patients.

    The variance is that of a ratio of sums; see Cochran, Sampling Techniques, 1977, section 9A.1.
    """
    mean = moments.totals / moments.counts
    # The sum over patients of (total - mean * count)².
    residual_squares = (
        moments.squared_totals - 2 * mean * moments.products + mean**2 * moments.squared_counts
    )
    # Patients with unequal numbers of cases are worth fewer equal ones.
    patients = moments.counts**2 / moments.squared_counts
    variance = residual_squares / moments.counts**2 * patients / (patients - 1)
    return mean, variance, patients


def _student_by_patient(moments: PatientMoments) -> ConfidenceInterval:
    mean, variance, patients = _estimate_by_patient(moments)
    if variance <= _ROUNDING * mean**2:  # all values are the same
        return ConfidenceInterval(low=float(mean), high=float(mean), method="Student's t")
    return student(float(mean), math.sqrt(variance), float(patients))


def score_by_patient(moments: PatientMoments) -> ConfidenceInterval:
    """Return an interval for the mean of scores from 0 to 1.

    A small sample often lacks the rare failures, such as missed lesions, and then looks precise. So
    the lower limit assumes one more patient with the score 0, and the upper limit one with the
    score 1. Agresti and Coull (The American Statistician 52, 1998) pad a proportion similarly.
    """
    low = _student_by_patient(moments.with_patient(0)).low
    high = _student_by_patient(moments.with_patient(1)).high
    return ConfidenceInterval(low=max(low, 0), high=min(high, 1), method="by patient")


def unbounded_by_patient(moments: PatientMoments) -> ConfidenceInterval:
    """Return an interval for the mean of values without an upper bound, such as distances.

    Those have a long tail, which a small sample understates. So the upper limit assumes one more
    patient far above the mean, and the lower limit one at 0, or far below a negative mean.
    """
    mean, variance, patients = _estimate_by_patient(moments)
    if variance <= _ROUNDING * mean**2:
        raise ArithmeticError("no variation")
    far = Fraction(_FAR_DEVIATIONS * math.sqrt(variance * patients))
    low = _student_by_patient(moments.with_patient(0 if mean > 0 else mean - far)).low
    high = _student_by_patient(moments.with_patient(mean + far)).high
    return ConfidenceInterval(low=low, high=high, method="by patient")
