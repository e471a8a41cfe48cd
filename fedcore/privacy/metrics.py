"""``privacy.metrics``: validation metrics with differential privacy, as means of bounded values.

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
    # 1. Compute the exact sums: a total and a count for each mean, and the bins of the histogram.
    mean_ranges = {name: limits for name, limits in ranges.items() if name != ROC_AUC}
    sums = np.zeros((len(mean_ranges), 2))
    for row, (name, (low, high)) in enumerate(mean_ranges.items()):
        if name in values:
            contributions = _scaled_contributions(values[name], patients, low, high)
            sums[row] = math.fsum(contributions), len(contributions)
    bins = np.zeros(0)
    if ROC_AUC in ranges:
        bins = _histogram(values.get(ROC_AUC), patients)

    # 2. Add the noise. One unit changes the total and the count of a mean by a vector of length
    # at most sqrt(2). The histogram is scaled to the same sensitivity.
    clip = math.sqrt(2 * len(ranges))
    deviation = noise * clip
    noisy = add_noise(np.append(sums, math.sqrt(2) * bins), clip, noise)
    noisy_sums = noisy[: sums.size].reshape(-1, 2)
    noisy_bins = noisy[sums.size :] / math.sqrt(2)

    # 3. Turn the noisy sums into means in the declared ranges.
    released = {}
    for row, (name, (low, high)) in enumerate(mean_ranges.items()):
        total, count = noisy_sums[row]
        if count > _MIN_COUNT_DEVIATIONS * deviation:
            # Dividing by a noisy count overestimates by (deviation / count)^2 on average, which the
            # second term of the divisor cancels.
            scaled_mean = total / (count + deviation**2 / count)
            released[name] = float(low + (scaled_mean + 1) / 2 * (high - low))

    # 4. Release the bins, followed by the variance of the noise in each.
    if ROC_AUC in ranges:
        for index, entry in enumerate([*noisy_bins, deviation**2 / 2]):
            released[f"{ROC_AUC}[{index}]"] = float(entry)
    return released


def _scaled_contributions(
    values: NDArray[Any], patients: NDArray[np.intp] | None, low: float, high: float
) -> NDArray[Any]:
    """Return one number from -1 to 1 for each record or patient that has a value."""
    clipped = np.clip(np.asarray(values, np.float64), low, high)
    scaled: NDArray[Any] = (clipped - low) / (high - low) * 2 - 1
    has_value = ~np.isnan(scaled)
    scaled = scaled[has_value]
    if patients is None:
        return np.asarray(scaled)
    counts = np.bincount(patients[has_value])
    totals = np.bincount(patients[has_value], weights=scaled)
    patient_means: NDArray[Any] = totals[counts > 0] / counts[counts > 0]
    return patient_means


def _histogram(
    pairs: NDArray[Any] | None, patients: NDArray[np.intp] | None
) -> NDArray[np.float64]:
    """Return the weight of negatives and positives in each bin of logits, interleaved.

    ``pairs`` has the label and the logit of each record. A patient's records share the weight 1.
    """
    if pairs is None:
        return np.zeros(2 * NOISY_BINS)
    is_valid = np.isin(pairs[:, 0], (0, 1)) & ~np.isnan(pairs[:, 1])
    labels, logits = pairs[is_valid].T

    # The bins have equal widths. The outermost two also take the logits beyond the range.
    scaled = np.clip(logits, -_LOGIT_RANGE, _LOGIT_RANGE) / _LOGIT_RANGE
    bins = np.clip((scaled + 1) * NOISY_BINS / 2, 0, NOISY_BINS - 1).astype(np.intp)
    cells = 2 * bins + labels.astype(np.intp)

    weights = None
    if patients is not None:
        valid_patients = patients[is_valid]
        records_per_patient = np.bincount(valid_patients)
        weights = 1 / records_per_patient[valid_patients]
    return np.bincount(cells, weights, minlength=2 * NOISY_BINS).astype(np.float64)


def as_evaluation(samples: int, released: Mapping[str, float]) -> ClientMetrics:
    """Return the result of `noisy_metrics` as it is reported, with the histogram as a statistic."""
    names = [f"{ROC_AUC}[{index}]" for index in range(2 * NOISY_BINS + 1)]
    if not released.keys() >= set(names):
        return ClientMetrics(samples, dict(released))
    statistic = from_numbers("noisy_roc_auc", *(released[name] for name in names))
    metrics = {name: mean for name, mean in released.items() if name not in names}
    auc = statistic.value()
    if auc is not None:
        metrics[ROC_AUC] = auc
    return ClientMetrics(samples, metrics, statistics={ROC_AUC: statistic.to_text()})
