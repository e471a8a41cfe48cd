"""Validation metrics with differential privacy: noisy means of bounded values
(``privacy.metrics``).

The job declares the names and ranges, because both would otherwise depend on the data. Each record
or patient contributes two numbers per metric: its value, scaled to [-1, 1], and a count of 1. A
metric is the ratio of the two noisy sums, so neither the exact number of records nor the number of
those without a value is revealed.

``roc_auc`` is not a mean. Each record or patient contributes a total weight of one to a coarse
histogram of labels and logits instead. The noisy histograms of all workers are pooled.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.metrics.pooling import ClientMetrics
from fedcore.metrics.ranking import NOISY_BINS
from fedcore.metrics.statistic import from_numbers
from fedcore.privacy.noise import add_noise

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

ROC_AUC = "roc_auc"
_LOGIT_RANGE = 6.0
_MIN_COUNT_DEVIATIONS = 4
"""A metric is withheld if its noisy count is less than this many standard deviations of the noise:
it would be mostly noise."""


def noisy_metrics(
    values: Mapping[str, NDArray[Any]],
    patients: NDArray[np.intp] | None,
    ranges: Mapping[str, tuple[float, float]],
    noise: float,
) -> dict[str, float]:
    """Return the noisy mean of each declared metric that has enough values.

    This is one release of the Gaussian mechanism.

    Parameters
    ----------
    values : mapping of float ndarray of shape (records,)
        The metrics of each record. NaN means that the record has no such value, as does a missing
        name. ``roc_auc`` has the shape (records, 2), with label and logit. Its result is a list of
        numbers named ``roc_auc[0]`` and so on, see `as_evaluation`.
    patients : integer ndarray of shape (records,), or None
        The patient of each record, numbered from 0. If given, the result is the mean of the
        patients' means.
    ranges : mapping of (minimum, maximum)
        The declared metrics. Values are clipped to these ranges. Results are not, because that
        would bias their mean over workers.
    noise : float
        The noise multiplier.
    """
    means = {name: limits for name, limits in ranges.items() if name != ROC_AUC}
    sums = np.zeros((len(means), 2))
    for row, (name, (low, high)) in zip(sums, means.items(), strict=True):
        if name in values:
            scaled = (np.clip(np.asarray(values[name], np.float64), low, high) - low) / (
                high - low
            ) * 2 - 1
            known = ~np.isnan(scaled)
            scaled = scaled[known]
            if patients is not None:
                counts = np.bincount(patients[known])
                scaled = np.bincount(patients[known], scaled)[counts > 0] / counts[counts > 0]
            row[:] = math.fsum(scaled), len(scaled)
    bins = _histogram(values.get(ROC_AUC), patients) if ROC_AUC in ranges else np.zeros(0)
    clip = math.sqrt(2 * len(ranges))
    deviation = noise * clip
    noisy = add_noise(np.append(sums, math.sqrt(2) * bins), clip, noise)
    histogram = [*noisy[sums.size :] / math.sqrt(2), deviation**2 / 2] if bins.size else []
    # Dividing by a noisy count overestimates by (deviation / count)^2 on average, which the second
    # term of the divisor cancels.
    return {
        name: float(low + (total / (count + deviation**2 / count) + 1) / 2 * (high - low))
        for (name, (low, high)), (total, count) in zip(
            means.items(), noisy[: sums.size].reshape(-1, 2), strict=True
        )
        if count > _MIN_COUNT_DEVIATIONS * deviation
    } | {f"{ROC_AUC}[{index}]": float(entry) for index, entry in enumerate(histogram)}


def _histogram(
    pairs: NDArray[Any] | None, patients: NDArray[np.intp] | None
) -> NDArray[np.float64]:
    """Return the weight of negatives and positives in each bin of logits, interleaved.

    A patient's records share the weight 1.
    """
    if pairs is None:
        return np.zeros(2 * NOISY_BINS)
    known = np.isin(pairs[:, 0], (0, 1)) & ~np.isnan(pairs[:, 1])
    labels, logits = pairs[known].T
    bins = np.clip(
        (np.clip(logits, -_LOGIT_RANGE, _LOGIT_RANGE) / _LOGIT_RANGE + 1) * NOISY_BINS / 2,
        0,
        NOISY_BINS - 1,
    ).astype(np.intp)
    weights = None if patients is None else 1 / np.bincount(patients[known])[patients[known]]
    return np.bincount(2 * bins + labels.astype(np.intp), weights, 2 * NOISY_BINS).astype(
        np.float64
    )


def as_evaluation(samples: int, released: Mapping[str, float]) -> ClientMetrics:
    """Return the result of `noisy_metrics` as it is reported, with the histogram as a statistic."""
    names = [f"{ROC_AUC}[{index}]" for index in range(2 * NOISY_BINS + 1)]
    if not released.keys() >= set(names):
        return ClientMetrics(samples, dict(released))
    statistic = from_numbers("noisy_roc_auc", *(released[name] for name in names))
    own = {} if (value := statistic.value()) is None else {ROC_AUC: value}
    means = {name: mean for name, mean in released.items() if name not in names}
    return ClientMetrics(samples, means | own, statistics={ROC_AUC: statistic.to_text()})
