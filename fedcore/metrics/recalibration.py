"""Calibration slope and intercept from sums: a logistic regression of the labels on the logits.

Its likelihood depends on the labels only through the number of positives and the sum of their
logits. The rest is a smooth function of the logits, so two points can stand for each bin of a
histogram without labels, if they have the bin's mean and variance.

References
----------
Van Calster et al., A Calibration Hierarchy for Risk Models Was Defined, Journal of Clinical
Epidemiology 74, 2016.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

_TEMPERATURE = 1.5
"""Bins have equal width in sigmoid(logit / temperature). With 1, all risks of a rare outcome would
fall into a few bins."""
_MAX_LOGIT = 64
_STEP = 2.0**-10
"""Logits are rounded to this, so that a bin with one record does not give its exact score."""
_MAX_ITERATIONS = 50


def coarse_edges(bins: int) -> NDArray[np.float64]:
    """Return the logits between coarse bins, as float64 of shape (bins - 1,)."""
    steps = np.arange(1, bins)
    return np.asarray(_TEMPERATURE * np.log(steps / (bins - steps)))


_TAIL = np.array([8, 9, 10, 12, 14, 16, 20, 24, 28, 32, 40, 48])
EDGES = np.concatenate([-_TAIL[::-1], coarse_edges(128), _TAIL])
BINS = len(EDGES) + 1
SIZE = 3 * BINS + 2


class Recalibration(NamedTuple):
    """A slope or an intercept, with its standard error."""

    estimate: float
    error: float


def sum_logits(labels: NDArray[np.int64], logits: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the sums of int64 labels and float64 logits of shape (n,), as float64 of shape
    (SIZE,).

    See docs/reference/protocol.md.
    """
    logits = np.rint(np.clip(logits, -_MAX_LOGIT, _MAX_LOGIT) / _STEP) * _STEP
    bins = np.searchsorted(EDGES, logits, side="right")
    moments = np.column_stack([np.bincount(bins, logits**power, BINS) for power in range(3)])
    return np.append(moments, [labels.sum(), labels @ logits])


def recalibrate(sums: NDArray[np.float64], parameters: int) -> Recalibration:
    """Fit the intercept at a slope of 1 (one parameter) or the slope (two) to `sum_logits`, which
    is float64 of shape (SIZE,).

    Raise `ArithmeticError` or `ValueError` if there is no finite estimate, or if the bins are too
    wide to determine it.
    """
    moments = sums[:-2].reshape(-1, 3)
    counts, totals, squares = moments[moments[:, 0] > 0].T
    if not 0 < sums[-2] < counts.sum():
        raise ArithmeticError("only one class")
    means = totals / counts
    spreads = np.sqrt(np.maximum(squares / counts - means**2, 0))

    def fit(upper: NDArray[np.float64]) -> Recalibration:
        """Put this share of each bin above its mean."""
        odds = np.sqrt(upper / (1 - upper))
        logits, weights = (
            np.append(means - spreads * odds, means + spreads / odds),
            np.append(counts * (1 - upper), counts * upper),
        )
        return _fit(logits, weights, sums[-2:][:parameters])

    with np.errstate(all="raise", under="ignore"):
        symmetric = fit(np.full_like(means, 0.5))
        # One tail at a time, since errors can cancel.
        skewed = fit(np.where(means > 0, 0.2, 0.5)), fit(np.where(means > 0, 0.5, 0.8))
    if sum(abs(one.estimate - symmetric.estimate) for one in skewed) > max(
        symmetric.error / 4, 0.005
    ):
        raise ArithmeticError("the estimate depends on the distribution within the bins")
    return symmetric


def _fit(
    logits: NDArray[np.float64], weights: NDArray[np.float64], observed: NDArray[np.float64]
) -> Recalibration:
    """Maximize the likelihood by Newton's method, and return the last coefficient."""
    design = np.vander(logits, len(observed), increasing=True)
    offset = logits if len(observed) == 1 else 0.0
    if len(observed) == 2 and np.ptp(logits) < 16 * _STEP:
        raise ArithmeticError("the logits hardly vary")

    def likelihood(coefficients: NDArray[np.float64]) -> float:
        return float(
            observed @ coefficients - weights @ np.logaddexp(0, design @ coefficients + offset)
        )

    coefficients = np.zeros(len(observed))
    for _ in range(_MAX_ITERATIONS):
        risks = np.exp(-np.logaddexp(0, -(design @ coefficients + offset)))
        variances = weights * risks * (1 - risks)
        covariance = np.linalg.inv(design.T * variances @ design)
        step = covariance @ (observed - design.T @ (weights * risks))
        if np.abs(step).max() < 1e-7 and variances.sum() > 1e-6:
            return Recalibration(float(coefficients[-1] + step[-1]), math.sqrt(covariance[-1, -1]))
        while np.abs(step).max() > 1e-3 and likelihood(coefficients + step) < likelihood(
            coefficients
        ):
            step /= 2
        coefficients += step
    raise ArithmeticError("the logits separate the classes")
