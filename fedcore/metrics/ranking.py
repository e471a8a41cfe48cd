"""Metrics of how scores rank the samples: the area under the ROC curve and the average precision.

Both come from a histogram of the logits. Each bin has two entries: its negatives, then its
positives. With more than two classes, the histograms of each class against the rest follow one
another. Bins widen with the size of the logit; bins of probabilities would tie confident scores.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics import interval_formulas
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.gain_interval import with_terms
from fedcore.metrics.inputs import class_logits, flatten, scored_classes
from fedcore.metrics.patients import with_labeled_patients
from fedcore.metrics.registry import KINDS, StatisticKind, read_reals
from fedcore.metrics.statistic import FAILED, Statistic, from_occurrences
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Entries, Resampler, SampleTerms
    from fedcore.protocol.interval_types import Uncertainty

NOISY_BINS = 24
"""Bins of the histogram from which an AUC with differential privacy is computed."""
_MIN_DEVIATIONS = 4
"""A noisy count is trusted if it exceeds this many standard deviations of its noise."""
_CENTRAL_BINS = 16384
"""Bins for logits within ±64. The classes share them."""
_TAIL_BINS = 1536
"""Bins for the logits beyond that, at each end. The classes share them."""
_BIN_RANGES = np.arcsinh([0.0, 64.0, 2.0**20, np.finfo(np.float64).max])
"""Between two of these, the bins of a histogram are evenly spaced in asinh(|logit|)."""
_MAX_CLASSES = 64
_CURVE_POINTS = 60


def roc_auc(
    y_true: ArrayLike,
    y_score: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the area under the ROC curve; for 3 to 64 classes, its one-vs-rest macro average.

    Scores are counted in a histogram of their logits. For two classes, its bins are 0.0012 wide
    around 0, 0.036 at a logit of 30, and 1.5% of the logit from 64 to a million. Coarser ones cover
    all larger values. Records in one bin count as ties. In a secure job with sites, the bins are
    much coarser, and suit only real logits or probabilities (docs/reference/evaluation.md).

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_score : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the score of class 1 in a binary problem.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        The histogram. `Statistic.detail` returns the curve. It fails if a score is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    Each site ranks its own records perfectly, but the pooled ranking has an error:

    >>> from fedcore.metrics import roc_auc
    >>> first = roc_auc([0, 1], [0.1, 0.3], from_logits=False)
    >>> second = roc_auc([0, 1], [0.6, 0.9], from_logits=False)
    >>> first.value(), second.value(), (first + second).value()
    (1.0, 1.0, 0.75)
    """
    statistic = _count_in_bins("roc_auc", y_true, y_score, from_logits=from_logits)
    return with_labeled_patients(statistic, patients, y_true)


def average_precision(
    y_true: ArrayLike,
    y_score: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the average precision, without interpolation.

    For 3 to 64 classes, it is the one-vs-rest macro average.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_score : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the score of class 1 in a binary problem.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        A histogram with the bins of `roc_auc`. It fails if a score is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import average_precision
    >>> average_precision([0, 1], [0.8, 0.4], from_logits=False).value()
    0.5
    """
    statistic = _count_in_bins("average_precision", y_true, y_score, from_logits=from_logits)
    return with_labeled_patients(statistic, patients, y_true)


def labeled_logits(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> NDArray[np.float64]:
    """Return the label and the logit of each sample of a binary problem.

    The result is float64 of shape (n, 2), and has no rows if a score is NaN. A private task returns
    it as ``roc_auc`` from ``evaluate_records``. Arguments and errors are those of `roc_auc`.
    """
    labels, scores = flatten(y_true, y_score)
    logits = class_logits(labels, scores, from_logits=from_logits)
    if logits is None:
        return np.zeros((0, 2))
    if logits.shape[1] > 1:
        raise MetricInputError("a private AUC needs two classes")
    return np.column_stack([labels, logits])


# Entries


def score_bins(classes: int) -> int:
    """Return the number of bins in the histogram of each class. Two classes share one histogram."""
    return _CENTRAL_BINS // classes + 2 * (_TAIL_BINS // classes)


def find_score_bins(logits: NDArray[np.float64], classes: int) -> NDArray[np.int64]:
    """Return the bins of float64 logits, as int64 of the same shape."""
    size = score_bins(classes)
    middle = size / 2
    tail = _TAIL_BINS // classes
    # How many bins from the middle each of `_BIN_RANGES` lies. Logits above a million get the last
    # eighth of a tail.
    range_distances = [0, middle - tail, middle - tail / 8, middle]
    distances = np.interp(np.arcsinh(np.abs(logits)), _BIN_RANGES, range_distances)
    positions: NDArray[np.float64] = np.minimum(middle + np.copysign(distances, logits), size - 1)
    return positions.astype(np.int64)


def _count_entries(classes: int) -> int:
    return 2 * score_bins(classes) * len(scored_classes(classes))


def _count_in_bins(
    kind: str, y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None
) -> Statistic:
    """Count the negatives and the positives in each bin of each class's histogram."""
    labels, scores = flatten(y_true, y_score)
    logits = class_logits(labels, scores, from_logits=from_logits)
    if logits is None:
        return FAILED
    histograms = logits.shape[1]
    classes = max(histograms, 2)

    # These have a row for each sample, and a column for each histogram.
    bins = np.arange(histograms) * score_bins(classes) + find_score_bins(logits, classes)
    is_positive = labels[:, None] == np.array(scored_classes(classes))
    indexes = 2 * bins + is_positive.astype(np.int64)

    return with_terms(from_occurrences(kind, classes, indexes), lambda: (indexes, 1), labels)


class _Histogram(NamedTuple):
    """The counts in the occupied bins of one class, highest scores first."""

    negatives: NDArray[np.float64]
    positives: NDArray[np.float64]

    @property
    def has_both_labels(self) -> bool:
        return bool(self.negatives.any() and self.positives.any())


def _read_histograms(entries: Entries, classes: int) -> list[_Histogram]:
    """Return the histogram of each class; a single one for two classes."""
    indexes = np.fromiter(entries, np.int64, len(entries))
    occupied_bins, rows = np.unique(indexes // 2, return_inverse=True)
    counts = np.zeros((len(occupied_bins), 2))
    counts[rows, indexes % 2] = np.fromiter(entries.values(), np.float64, len(entries))

    histogram_of_bin = occupied_bins // score_bins(classes)
    histograms = []
    for number in range(len(scored_classes(classes))):
        descending = counts[histogram_of_bin == number][::-1]
        histograms.append(_Histogram(negatives=descending[:, 0], positives=descending[:, 1]))
    return histograms


def _macro_average(measure: Callable[[_Histogram], float], entries: Entries, classes: int) -> float:
    """Return the mean of a measure over the classes that have both negatives and positives."""
    histograms = _read_histograms(entries, classes)
    values = [measure(histogram) for histogram in histograms if histogram.has_both_labels]
    return math.fsum(values) / len(values)


def _support(entries: Entries, classes: int) -> float:
    """Return the negatives or the positives, whichever are fewer, of the best-supported class."""
    histograms = _read_histograms(entries, classes)
    return float(max(min(negatives.sum(), positives.sum()) for negatives, positives in histograms))


def _count_samples(entries: Entries, classes: int) -> float:
    """Return the number of samples. Each is counted once in every histogram."""
    return sum(entries.values()) / len(scored_classes(classes))


def _curve(kind: str, entries: Entries, classes: int) -> dict[str, Any] | None:
    """Return the points of the ``roc`` or ``precision_recall`` curve of a binary problem."""
    histogram = _read_histograms(entries, classes)[0]
    if classes > 2 or not histogram.has_both_labels:
        return None
    # The highest scores come first, so these sums count the samples down to each bin.
    false_positives = np.cumsum(histogram.negatives)
    true_positives = np.cumsum(histogram.positives)
    fpr = false_positives / false_positives[-1]
    tpr = true_positives / true_positives[-1]

    # Choose thresholds that are evenly spaced along the ROC curve, where fpr + tpr rises to 2.
    # Each is given by the index of the last bin that counts as positive.
    last_bins = np.unique(np.searchsorted(fpr + tpr, np.linspace(0, 2, _CURVE_POINTS)))
    if kind == "roc":
        x = np.append(0, fpr[last_bins])
        y = np.append(0, tpr[last_bins])
    else:
        precisions = true_positives / (true_positives + false_positives)
        x = tpr[last_bins]
        y = precisions[last_bins]
    return {"kind": kind, "x": x.round(4).tolist(), "y": y.round(4).tolist()}


# The area under the ROC curve


def _roc_area(histogram: _Histogram) -> float:
    """Return the fraction of pairs whose positive has the higher score; NaN without pairs."""
    negatives, positives = histogram
    pairs = float(negatives.sum() * positives.sum())
    if not pairs:
        return math.nan
    # A pair within one bin is a tie, and counts half.
    positives_above = positives.cumsum() - positives / 2
    return float(negatives @ positives_above) / pairs


def _roc_area_resolution(histogram: _Histogram) -> float:
    """Return the largest error of the AUC: a tied pair counts as 1/2, but may be 0 or 1."""
    negatives, positives = histogram
    return float(positives @ negatives / (2 * negatives.sum() * positives.sum()))


def _roc_auc_interval(entries: Entries, classes: int) -> Uncertainty:
    if classes > 2:
        return NoInterval.MACRO_AVERAGE
    [histogram] = _read_histograms(entries, classes)
    # Many rows may be worth only a few patients, too few to estimate a variance. It is at most that
    # of a proportion among them (Birnbaum and Klose, Annals of Mathematical Statistics 28, 1957).
    rarer_label = _support(entries, classes)
    if rarer_label < interval_formulas.MIN_PER_CLASS:
        return interval_formulas.wilson(_roc_area(histogram) * rarer_label, rarer_label)
    return interval_formulas.delong(histogram.negatives, histogram.positives)


def _roc_auc_resampler(terms: SampleTerms, classes: int) -> Resampler | None:
    """Return a fast way to the AUC of a binary problem in a bootstrap."""
    if classes > 2:
        return None
    # Find each sample's cell in a table with a row for each label, and a column for each occupied
    # bin, highest scores first.
    bins, labels = np.divmod(terms.indexes[:, 0], 2)
    occupied_bins, columns = np.unique(-bins, return_inverse=True)
    cells = labels * len(occupied_bins) + columns

    def resampled_auc(draws: NDArray[np.intp]) -> float:
        table = np.bincount(cells, weights=draws, minlength=2 * len(occupied_bins))
        return _roc_area(_Histogram(*table.reshape(2, -1)))

    return resampled_auc


def _noisy_roc_auc(entries: Entries, _classes: int) -> float:
    """Return the AUC of noisy counts; NaN if the size of a class is mostly noise.

    The counts are in the order of rising scores. The last entry is the variance of each count.
    """
    *counts, variance = read_reals(entries, 2 * NOISY_BINS + 1)
    negatives = np.array(counts[0::2])
    positives = np.array(counts[1::2])
    noise_of_sum = math.sqrt(NOISY_BINS * variance)
    if min(negatives.sum(), positives.sum()) <= _MIN_DEVIATIONS * noise_of_sum:
        return math.nan
    negatives_below = np.cumsum(negatives) - negatives / 2
    pairs = float(negatives.sum() * positives.sum())
    return float(positives @ negatives_below) / pairs


KINDS["roc_auc"] = StatisticKind(
    size=_count_entries,
    value=partial(_macro_average, _roc_area),
    max_classes=_MAX_CLASSES,
    detail=partial(_curve, "roc"),
    support=_support,
    resolution=partial(_macro_average, _roc_area_resolution),
    reveals_scores=True,
    interval=_roc_auc_interval,
    observations=_count_samples,
    resampler=_roc_auc_resampler,
)
KINDS["noisy_roc_auc"] = StatisticKind(
    size=lambda _: 2 * NOISY_BINS + 1, value=_noisy_roc_auc, is_real=True, interval=NoInterval.NOISY
)


# The average precision


def _precision_area(histogram: _Histogram) -> float:
    """Return the mean, over all positives, of the precision at the lower edge of their bin."""
    negatives, positives = histogram
    precisions = np.cumsum(positives) / np.cumsum(positives + negatives)
    return float(positives @ precisions) / float(positives.sum())


def _precision_area_resolution(histogram: _Histogram) -> float:
    """Bound the error of the average precision that the unknown order within bins causes."""
    # The arrays have an element for each bin, highest scores first. Only bins with positives add to
    # the average precision.
    has_positives = histogram.positives > 0
    positives = histogram.positives[has_positives]
    negatives = histogram.negatives[has_positives]
    true_positives = np.cumsum(histogram.positives)[has_positives]
    false_positives = np.cumsum(histogram.negatives)[has_positives]
    last_rank = true_positives + false_positives
    reported = positives @ (true_positives / last_rank)

    # At best, the positives of a bin all precede its negatives.
    best = positives @ (true_positives / (last_rank - negatives))

    # At worst, they follow the negatives one by one, each with the precision
    # 1 - false_positives / rank. An integral bounds the sum of 1 / rank.
    first_rank = last_rank - positives + 1
    inverse_rank_sum = 1 / first_rank + np.log(last_rank / first_rank)
    worst = (positives - false_positives * inverse_rank_sum).sum()

    return float(max(best - reported, reported - worst) / positives.sum())


def _average_precision_interval(entries: Entries, classes: int) -> Uncertainty:
    """Return the logit interval of the average precision.

    See Boyd, Eng and Page, Area Under the Precision-Recall Curve, ECML PKDD 2013.
    """
    if classes > 2:
        return NoInterval.MACRO_AVERAGE
    [histogram] = _read_histograms(entries, classes)
    area = _precision_area(histogram)
    variance = area * (1 - area) / histogram.positives.sum()
    return interval_formulas.on_logit_scale(area, variance, "logit")


KINDS["average_precision"] = StatisticKind(
    size=_count_entries,
    value=partial(_macro_average, _precision_area),
    max_classes=_MAX_CLASSES,
    detail=partial(_curve, "precision_recall"),
    support=_support,
    resolution=partial(_macro_average, _precision_area_resolution),
    reveals_scores=True,
    interval=_average_precision_interval,
    observations=_count_samples,
)
