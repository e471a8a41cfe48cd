"""Formulas of 95% confidence intervals for independent samples.

Each raises `ArithmeticError` or `ValueError` where it does not apply.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.protocol.intervals import ConfidenceInterval

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from fedcore.protocol.intervals import IntervalMethod

MIN_SAMPLES = 10
"""Approximations are not trusted below this."""
MIN_PER_CLASS = 5
_Z = 1.959963984540054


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
    """Return the score interval of a proportion, without continuity correction (Wilson, JASA 22,
    1927).
    """
    error = math.sqrt(successes * (trials - successes) / trials + _Z**2 / 4)
    return transform(
        wald(successes + _Z**2 / 2, error, "Wilson"),
        lambda count: min(max(count / (trials + _Z**2), 0), 1),
    )


def student(mean: float, error: float, samples: float) -> ConfidenceInterval:
    """Return the t interval of a mean.

    The quantile is formula 26.7.5 of Abramowitz and Stegun, since scipy is optional.
    """
    terms = (
        1,
        (_Z**2 + 1) / 4,
        (5 * _Z**4 + 16 * _Z**2 + 3) / 96,
        (3 * _Z**6 + 19 * _Z**4 + 17 * _Z**2 - 15) / 384,
    )
    return wald(
        mean,
        error * sum(term / (samples - 1) ** power for power, term in enumerate(terms)),
        "Student's t",
    )


def on_logit_scale(estimate: float, variance: float, method: IntervalMethod) -> ConfidenceInterval:
    """Return an interval that is symmetric in the logit of the estimate, and so stays between 0 and
    1.
    """
    logits = wald(
        math.log(estimate / (1 - estimate)),
        math.sqrt(variance) / (estimate * (1 - estimate)),
        method,
    )
    return transform(logits, lambda logit: 1 / (1 + math.exp(-logit)))


def delong(negatives: NDArray[np.float64], positives: NDArray[np.float64]) -> ConfidenceInterval:
    """Return the interval of an AUC from float64 counts of shape (bins,), highest scores first.

    The variance is that of DeLong, DeLong and Clarke-Pearson (Biometrics 44, 1988).
    """
    of_negatives = (np.cumsum(positives) - positives / 2) / positives.sum()
    of_positives = 1 - (np.cumsum(negatives) - negatives / 2) / negatives.sum()
    area = float(negatives @ of_negatives / negatives.sum())
    variance = sum(
        float(counts @ (placements - area) ** 2 / (counts.sum() * (counts.sum() - 1)))
        for counts, placements in ((negatives, of_negatives), (positives, of_positives))
    )
    return on_logit_scale(area, variance, "DeLong")
