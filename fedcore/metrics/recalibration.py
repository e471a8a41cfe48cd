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

from fedcore.metrics.inputs import sigmoid

if TYPE_CHECKING:
    from numpy.typing import NDArray

_TEMPERATURE = 1.5
"""Bins have equal width in sigmoid(logit / temperature). With 1, all risks of a rare outcome would
fall into a few bins."""
_MAX_LOGIT = 64
_LOGIT_STEP = 2.0**-10
"""Logits are rounded to this, so that a bin with one record does not give its exact score."""
_MIN_LOGIT_RANGE = 16 * _LOGIT_STEP
"""A slope needs logits that vary by more than their rounding."""
_MAX_ITERATIONS = 50
_CONVERGED_STEP = 1e-7
_SAFE_STEP = 1e-3
"""A Newton step of at most this size is taken without a look at the likelihood."""
_MIN_INFORMATION = 1e-6
"""Below this sum of variances, all risks are 0 or 1: the fit diverges, however small its step."""
_NEGLIGIBLE_BIAS = 0.005


def coarse_edges(bins: int) -> NDArray[np.float64]:
    """Return the logits between coarse bins, as float64 of shape (bins - 1,)."""
    steps = np.arange(1, bins)
    return np.asarray(_TEMPERATURE * np.log(steps / (bins - steps)))


_TAIL = np.array([8, 9, 10, 12, 14, 16, 20, 24, 28, 32, 40, 48])
EDGES = np.concatenate([-_TAIL[::-1], coarse_edges(128), _TAIL])
BINS = len(EDGES) + 1
MOMENTS = 3
"""Sums for each bin: the number of its logits, their sum, and the sum of their squares."""
POSITIVES = MOMENTS * BINS
"""Position of the number of positives, after all bins. The sum of their logits comes last."""
SIZE = POSITIVES + 2


class Recalibration(NamedTuple):
    """A slope or an intercept, with its standard error."""

    estimate: float
    error: float


def sum_logits(labels: NDArray[np.int64], logits: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the moments of each bin, the number of positives, and the sum of their logits.

    It takes int64 labels and float64 logits of shape (n,), and returns float64 of shape (SIZE,).
    """
    logits = np.rint(np.clip(logits, -_MAX_LOGIT, _MAX_LOGIT) / _LOGIT_STEP) * _LOGIT_STEP
    bins = np.searchsorted(EDGES, logits, side="right")
    moments = [np.bincount(bins, weights=logits**power, minlength=BINS) for power in range(MOMENTS)]
    return np.append(np.column_stack(moments), [labels.sum(), labels @ logits])


def recalibrate(sums: NDArray[np.float64], *, estimate_slope: bool) -> Recalibration:
    """Estimate the slope, or else the intercept at a slope of 1.

    ``sums`` is a result of `sum_logits`: float64 of shape (SIZE,). Raise `ArithmeticError` or
    `ValueError` if there is no finite estimate, or if the bins are too wide to determine it.
    """
    moments = sums[:POSITIVES].reshape(BINS, MOMENTS)
    label_sums = sums[POSITIVES:]  # the number of positives, and the sum of their logits
    is_occupied = moments[:, 0] > 0
    # For each occupied bin: the number of its logits, their sum, and the sum of their squares.
    counts, totals, squares = moments[is_occupied].T
    if not 0 < label_sums[0] < counts.sum():
        raise ArithmeticError("only one class")
    means = totals / counts
    spreads = np.sqrt(np.maximum(squares / counts - means**2, 0))

    def fit_two_points(upper_share: NDArray[np.float64]) -> Recalibration:
        """Fit to two points per bin with its mean and variance; the upper one has this share."""
        # With the share p, the points lie sqrt(p / (1 - p)) standard deviations below the mean,
        # and sqrt((1 - p) / p) above it.
        skew = np.sqrt(upper_share / (1 - upper_share))
        logits = np.append(means - spreads * skew, means + spreads / skew)
        weights = np.append(counts * (1 - upper_share), counts * upper_share)
        return _fit(logits, weights, label_sums, estimate_slope=estimate_slope)

    # The distribution within the bins is unknown. Assume that it is symmetric, and see how much the
    # estimate moves if it is skewed outwards. Skew one tail at a time, since errors can cancel.
    with np.errstate(all="raise", under="ignore"):
        symmetric = fit_two_points(np.full_like(means, 0.5))
        upper_skewed = fit_two_points(np.where(means > 0, 0.2, 0.5))
        lower_skewed = fit_two_points(np.where(means > 0, 0.5, 0.8))
    bias = abs(upper_skewed.estimate - symmetric.estimate)
    bias += abs(lower_skewed.estimate - symmetric.estimate)
    if bias > max(symmetric.error / 4, _NEGLIGIBLE_BIAS):
        raise ArithmeticError("the estimate depends on the distribution within the bins")
    return symmetric


def _fit(
    logits: NDArray[np.float64],
    weights: NDArray[np.float64],
    label_sums: NDArray[np.float64],
    *,
    estimate_slope: bool,
) -> Recalibration:
    """Maximize the likelihood by Newton's method, and return the slope or else the intercept.

    ``logits`` and ``weights`` have the shape (points,), and a weight is the number of samples at a
    point. ``label_sums`` are the number of positives and the sum of their logits.
    """
    if estimate_slope and np.ptp(logits) < _MIN_LOGIT_RANGE:
        raise ArithmeticError("the logits hardly vary")

    # The design has a column of ones and, for a slope, one of the logits. Without a slope, the
    # logits are an offset, which fixes their coefficient at 1.
    parameters = 2 if estimate_slope else 1
    design = np.vander(logits, parameters, increasing=True)
    offset = 0.0 if estimate_slope else logits
    observed = label_sums[:parameters]

    def log_likelihood(coefficients: NDArray[np.float64]) -> float:
        # The sum of label * predictor - ln(1 + exp(predictor)) over the samples, up to a constant.
        predictors = design @ coefficients + offset
        return float(observed @ coefficients - weights @ np.logaddexp(0, predictors))

    coefficients = np.zeros(parameters)
    for _ in range(_MAX_ITERATIONS):
        # 1. The Newton step.
        risks = sigmoid(design @ coefficients + offset)
        variances = weights * risks * (1 - risks)
        information = (design.T * variances) @ design  # of shape (parameters, parameters)
        covariance = np.linalg.inv(information)
        gradient = observed - design.T @ (weights * risks)
        step = covariance @ gradient

        # 2. Stop if the step is tiny, unless all risks are near 0 or 1, where the fit diverges.
        # The coefficient that was asked for is the last one.
        if np.abs(step).max() < _CONVERGED_STEP and variances.sum() > _MIN_INFORMATION:
            return Recalibration(float(coefficients[-1] + step[-1]), math.sqrt(covariance[-1, -1]))

        # 3. Halve the step while it overshoots.
        while np.abs(step).max() > _SAFE_STEP:
            overshoots = log_likelihood(coefficients + step) < log_likelihood(coefficients)
            if not overshoots:
                break
            step /= 2
        coefficients += step
    raise ArithmeticError("the logits separate the classes")
