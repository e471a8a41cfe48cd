"""Formulas of 95% confidence intervals for independent samples.

Each raises `ArithmeticError` or `ValueError` where it does not apply.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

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
