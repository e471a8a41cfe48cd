"""The kinds of statistic: what each entry holds, and how the entries become a value.
docs/reference/protocol.md has the same table.

Entries are integers, so their sum does not depend on the order of batches or sites. Real numbers
are multiples of ``1 / ONE``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore.metrics import intervals, recalibration
from fedcore.protocol.intervals import NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from numpy.typing import NDArray

    from fedcore.protocol.intervals import Uncertainty

Entries: TypeAlias = "Mapping[int, int]"
"""The entries that are not zero, by index."""
_Floats: TypeAlias = "NDArray[np.float64]"

ONE = 2**192
MAX_SQUARES = 2**280
"""A sum of squares is capped at this, so that huge values cost a metric only its interval."""
CALIBRATION_BINS = 10
NOISY_BINS = 24
_MIN_DEVIATIONS = 4
_CURVE_POINTS = 60
_BIN_RANGES = np.arcsinh([0.0, 64.0, 2.0**20, np.finfo(np.float64).max])
"""Between two of these, the bins of a histogram are evenly spaced in asinh(|logit|)."""


def tail_bins(classes: int) -> int:
    """Return the number of bins at each end of a class's histogram that are for logits
    beyond ±64.
    """
    return 1536 // classes


def score_bins(classes: int) -> int:
    """Return the number of bins in the histogram of each class. Two classes share one histogram."""
    return 16384 // classes + 2 * tail_bins(classes)


def find_score_bins(logits: _Floats, classes: int) -> NDArray[np.int64]:
    """Return the bins of float64 logits of any shape, as int64 of the same shape."""
    size, tail = score_bins(classes), tail_bins(classes)
    distances = np.interp(
        np.arcsinh(np.abs(logits)), _BIN_RANGES, [0, size / 2 - tail, size / 2 - tail / 8, size / 2]
    )
    bins: NDArray[np.int64] = np.minimum(
        size / 2 + np.copysign(distances, logits), size - 1
    ).astype(np.int64)
    return bins


def _quotient(entries: Entries, _classes: int) -> float:
    return entries.get(0, 0) / entries.get(1, 0)


def _r2(entries: Entries, _classes: int) -> float:
    errors, count, total, squares = (entries.get(index, 0) for index in range(4))
    variation = squares - Fraction(total * total, count)
    # Anything less is the rounding of the entries.
    return float(1 - errors / variation) if variation > 2**32 else math.nan


def _per_class(false_positives: int, false_negatives: int, entries: Entries, classes: int) -> float:
    """Return tp / (tp + errors) with the errors weighted as given: of class 1 if there are two,
    otherwise the mean of those that occur.
    """
    scores = []
    for label in [1] if classes == 2 else range(classes):
        tp, fp, fn = (entries.get(3 * label + offset, 0) for offset in range(3))
        hits = (false_positives + false_negatives) * tp
        if (denominator := hits + false_positives * fp + false_negatives * fn) or classes == 2:
            scores.append(hits / denominator)
        elif fp or fn:
            scores.append(0.0)
    return math.fsum(scores) / len(scores)


def _histograms(entries: Entries, classes: int) -> Iterator[tuple[_Floats, _Floats]]:
    """Yield the negatives and positives in the occupied bins of each class, highest
    scores first.
    """
    indexes = np.fromiter(entries, np.int64, len(entries))
    bins, position = np.unique(indexes // 2, return_inverse=True)
    counts = np.zeros((len(bins), 2))
    counts[position, indexes % 2] = np.fromiter(entries.values(), np.float64, len(entries))
    for label in range(1 if classes == 2 else classes):
        own = counts[bins // score_bins(classes) == label][::-1]
        yield own[:, 0], own[:, 1]


def roc_area(negatives: _Floats, positives: _Floats) -> float:
    """Return the AUC of float64 counts of shape (bins,), highest scores first; NaN if a class is
    absent.
    """
    pairs = float(negatives.sum() * positives.sum())
    return float(negatives @ (positives.cumsum() - positives / 2)) / pairs if pairs else math.nan


def _roc_auc(entries: Entries, classes: int) -> float:
    areas = [
        roc_area(negatives, positives)
        for negatives, positives in _histograms(entries, classes)
        if negatives.any() and positives.any()
    ]
    return math.fsum(areas) / len(areas)


def _average_precision(entries: Entries, classes: int) -> float:
    areas = [
        float(positives @ (np.cumsum(positives) / np.cumsum(positives + negatives)))
        / float(positives.sum())
        for negatives, positives in _histograms(entries, classes)
        if negatives.any() and positives.any()
    ]
    return math.fsum(areas) / len(areas)


def _tied_area(negatives: _Floats, positives: _Floats) -> float:
    """Return the largest error of the AUC: a tied pair counts as 1/2, but may be 0 or 1."""
    return float(positives @ negatives / (2 * negatives.sum() * positives.sum()))


def _tied_precision(negatives: _Floats, positives: _Floats) -> float:
    """Bound the error of the average precision.

    At best, a bin's positives all precede its negatives; at worst, they follow one by one.
    """
    true, false, own, tied = (
        counts[positives > 0]
        for counts in (np.cumsum(positives), np.cumsum(negatives), positives, negatives)
    )
    last = true + false
    first = last - own + 1
    value, best = own @ (true / last), own @ (true / (last - tied))
    # The integral bounds the sum of 1 / rank.
    worst = (own - false * (1 / first + np.log(last / first))).sum()
    return float(max(best - value, value - worst) / own.sum())


def _resolution(
    error: Callable[[_Floats, _Floats], float], entries: Entries, classes: int
) -> float:
    errors = [
        error(negatives, positives)
        for negatives, positives in _histograms(entries, classes)
        if negatives.any() and positives.any()
    ]
    return math.fsum(errors) / len(errors)


def _noisy_roc_auc(entries: Entries, _classes: int) -> float:
    """Return the AUC of noisy counts, unless the size of a class is mostly noise.

    The last entry is the variance of each count.
    """
    *counts, variance = (entries.get(index, 0) / ONE for index in range(2 * NOISY_BINS + 1))
    negatives, positives = np.array(counts[0::2]), np.array(counts[1::2])
    if min(negatives.sum(), positives.sum()) <= _MIN_DEVIATIONS * math.sqrt(NOISY_BINS * variance):
        return math.nan
    return float(positives @ (np.cumsum(negatives) - negatives / 2)) / float(
        negatives.sum() * positives.sum()
    )


def _rarest_class(entries: Entries, classes: int) -> float:
    """Return the size of the smaller side of the best-supported class."""
    return max(
        min(negatives.sum(), positives.sum())
        for negatives, positives in _histograms(entries, classes)
    )  # type: ignore[no-any-return]


def _curve(kind: str, entries: Entries, classes: int) -> dict[str, Any] | None:
    negatives, positives = next(_histograms(entries, classes))
    if classes > 2 or not (negatives.any() and positives.any()):
        return None
    false, true = np.cumsum(negatives), np.cumsum(positives)
    fpr, tpr = false / false[-1], true / true[-1]
    kept = np.unique(np.searchsorted(fpr + tpr, np.linspace(0, 2, _CURVE_POINTS)))
    x, y = (
        (np.append(0, fpr[kept]), np.append(0, tpr[kept]))
        if kind == "roc"
        else (tpr[kept], (true / (true + false))[kept])
    )
    return {"kind": kind, "x": x.round(4).tolist(), "y": y.round(4).tolist()}


def _calibration_bins(entries: Entries) -> list[tuple[int, ...]]:
    """Return the count, the positives and the sum of the probabilities of each occupied bin."""
    rows = (
        tuple(entries.get(3 * index + offset, 0) for offset in range(3))
        for index in range(CALIBRATION_BINS)
    )
    return [row for row in rows if row[0]]


def _calibration_error(entries: Entries, _classes: int) -> float:
    rows = _calibration_bins(entries)
    return sum(abs(positives - predicted) for _, positives, predicted in rows) / sum(
        count for count, _, _ in rows
    )


def _calibration_curve(entries: Entries, _classes: int) -> dict[str, Any] | None:
    rows = _calibration_bins(entries)
    x, y = ([round(row[column] / row[0], 4) for row in rows] for column in (2, 1))
    return (
        {"kind": "calibration", "x": x, "y": y, "counts": [row[0] // ONE for row in rows]}
        if rows
        else None
    )


def _confusion_matrix(entries: Entries, classes: int) -> dict[str, Any]:
    return {
        "kind": "confusion_matrix",
        "matrix": [
            [entries.get(row * classes + i, 0) for i in range(classes)] for row in range(classes)
        ],
    }


def _recalibrate(parameters: int, entries: Entries) -> recalibration.Recalibration:
    return recalibration.recalibrate(
        np.array([entries.get(index, 0) / ONE for index in range(recalibration.SIZE)]), parameters
    )


def _recalibration_support(entries: Entries, classes: int) -> float:
    positives = entries.get(3 * recalibration.BINS, 0) / ONE
    return min(positives, _count_logits(entries, classes) - positives)


# Numbers of observations


def _count_terms(entries: Entries, _classes: int) -> float:
    return entries.get(1, 0) / ONE


def _count_decisions(entries: Entries, _classes: int) -> float:
    return sum(count for index, count in entries.items() if index % 3 < 2)


def _count_scores(entries: Entries, classes: int) -> float:
    return sum(entries.values()) / (1 if classes == 2 else classes)


def _count_logits(entries: Entries, _classes: int) -> float:
    return sum(entries.get(3 * index, 0) for index in range(recalibration.BINS)) / ONE


# Confidence intervals


def _mean_and_error(entries: Entries) -> tuple[float, float]:
    total, count, squares = (Fraction(entries.get(index, 0), ONE) for index in range(3))
    variation = squares - total**2 / count
    # The last is rounding.
    if count < intervals.MIN_SAMPLES or squares >= MAX_SQUARES or variation < 1e-12 * squares:
        raise ArithmeticError("the variance is unknown")
    return float(total / count), math.sqrt(variation / (count * (count - 1)))


def _mean_interval(entries: Entries, classes: int) -> Uncertainty:
    return intervals.student(*_mean_and_error(entries), _count_terms(entries, classes))


def _proportion_interval(entries: Entries, classes: int) -> Uncertainty:
    return intervals.wilson(entries.get(0, 0) / ONE, _count_terms(entries, classes))


def _bounded_mean_interval(entries: Entries, _classes: int) -> Uncertainty:
    mean, error = _mean_and_error(entries)
    return intervals.on_logit_scale(mean, error**2, "logit")


def _rmse_interval(entries: Entries, _classes: int) -> Uncertainty:
    mean, error = _mean_and_error(entries)
    return intervals.transform(
        intervals.wald(math.log(mean), error / mean, "delta method"), lambda log: math.exp(log / 2)
    )


def _r2_interval(entries: Entries, classes: int) -> Uncertainty:
    """Apply the delta method to log(1 - R²), assuming normal targets and errors: their fourth
    moments would reveal extreme targets.
    """
    if (count := _count_terms(entries, classes)) < intervals.MIN_SAMPLES:
        return NoInterval.TOO_FEW
    mse, _, mean, square, bias, product = (
        Fraction(entries.get(index, 0), entries[1]) for index in range(6)
    )
    variance, covariance = square - mean**2, product - bias * mean
    error = math.sqrt((4 - 2 * (bias**2 / mse) ** 2 - 4 * covariance**2 / (mse * variance)) / count)
    return intervals.transform(
        intervals.wald(math.log(mse / variance), error, "delta method"),
        lambda log: 1 - math.exp(log),
    )


def _per_class_interval(
    false_positives: int, false_negatives: int, entries: Entries, classes: int
) -> Uncertainty:
    """Return Wilson's interval of tp / (tp + errors), of which F1 is a monotonic function."""
    if classes > 2:
        return NoInterval.MACRO_AVERAGE
    tp, fp, fn = (entries.get(index, 0) for index in (3, 4, 5))
    interval = intervals.wilson(tp, tp + false_positives * fp + false_negatives * fn)
    return (
        intervals.transform(interval, lambda share: 2 * share / (1 + share))
        if false_positives and false_negatives
        else interval
    )


def _roc_auc_interval(entries: Entries, classes: int) -> Uncertainty:
    return (
        NoInterval.MACRO_AVERAGE
        if classes > 2
        else intervals.delong(*next(_histograms(entries, classes)))
    )


def _average_precision_interval(entries: Entries, classes: int) -> Uncertainty:
    """Return the logit interval of Boyd, Eng and Page (Area Under the Precision-Recall Curve, ECML
    PKDD 2013).
    """
    if classes > 2:
        return NoInterval.MACRO_AVERAGE
    area, (_, positives) = _average_precision(entries, classes), next(_histograms(entries, classes))
    return intervals.on_logit_scale(area, area * (1 - area) / positives.sum(), "logit")


@dataclass(frozen=True, slots=True)
class StatisticKind:
    """A kind of statistic.

    Its functions take the entries and the number of classes, and may raise `ArithmeticError` or
    `ValueError`.
    """

    size: Callable[[int], int]
    """Number of entries, given the number of classes."""
    value: Callable[[Entries, int], float] | None
    is_real: bool = False
    """Whether the entries are real numbers rather than counts."""
    max_classes: int = 0
    detail: Callable[[Entries, int], dict[str, Any] | None] | None = None
    support: Callable[[Entries, int], float] | None = None
    """Number of records on which the value rests, if that can be far less than all of them."""
    resolution: Callable[[Entries, int], float] | None = None
    """Upper bound on the error that ties within bins cause."""
    reveals_scores: bool = False
    """Whether an entry may describe the score and label of a single record."""
    interval: Callable[[Entries, int], Uncertainty] | NoInterval = NoInterval.ONLY_VALUE
    """The 95% confidence interval if the observations are independent, or why this kind has
    none."""
    observations: Callable[[Entries, int], float] | None = None
    """Number of observations that the interval takes to be independent."""

    @property
    def entry_bytes(self) -> int:
        """Bytes that hold the sum of an entry over a secure aggregation group."""
        return 64 if self.is_real else 6


def _histogram_size(classes: int) -> int:
    return 2 * score_bins(classes) * (1 if classes == 2 else classes)


def _by_class(false_positives: int, false_negatives: int) -> StatisticKind:
    return StatisticKind(
        lambda classes: 3 * classes,
        partial(_per_class, false_positives, false_negatives),
        max_classes=4096,
        interval=partial(_per_class_interval, false_positives, false_negatives),
        observations=_count_decisions,
    )


def _recalibrated(parameters: int) -> StatisticKind:
    return StatisticKind(
        lambda _: recalibration.SIZE,
        lambda entries, _: _recalibrate(parameters, entries).estimate,
        is_real=True,
        support=_recalibration_support,
        reveals_scores=True,
        interval=lambda entries, _: intervals.wald(*_recalibrate(parameters, entries)),
        observations=_count_logits,
    )


_real = partial(StatisticKind, is_real=True)
_averaged = partial(StatisticKind, is_real=True, observations=_count_terms)
_ranked = partial(
    StatisticKind,
    _histogram_size,
    max_classes=64,
    support=_rarest_class,
    reveals_scores=True,
    observations=_count_scores,
)
MEANS = ("ratio", "proportion", "mean", "bounded_mean")
"""The kinds whose value is a sum divided by a count."""
KINDS = {
    "ratio": _real(lambda _: 2, _quotient),
    "proportion": _averaged(lambda _: 2, _quotient, interval=_proportion_interval),
    "mean": _averaged(lambda _: 3, _quotient, interval=_mean_interval),
    "bounded_mean": _averaged(lambda _: 3, _quotient, interval=_bounded_mean_interval),
    "total": _real(lambda _: 1, lambda entries, _: entries.get(0, 0) / ONE),
    "rmse": _averaged(
        lambda _: 3, lambda *arguments: math.sqrt(_quotient(*arguments)), interval=_rmse_interval
    ),
    "perplexity": _real(
        lambda _: 2,
        lambda *arguments: math.exp(_quotient(*arguments)),
        interval=NoInterval.DEPENDENT,
    ),
    "r2": _averaged(lambda _: 6, _r2, interval=_r2_interval),
    "calibration": _real(
        lambda _: 3 * CALIBRATION_BINS,
        _calibration_error,
        detail=_calibration_curve,
        reveals_scores=True,
        interval=NoInterval.BIASED,
    ),
    "calibration_intercept": _recalibrated(1),
    "calibration_slope": _recalibrated(2),
    "noisy_roc_auc": _real(lambda _: 2 * NOISY_BINS + 1, _noisy_roc_auc, interval=NoInterval.NOISY),
    "precision": _by_class(1, 0),
    "recall": _by_class(0, 1),
    "f1": _by_class(1, 1),
    "confusion_matrix": StatisticKind(
        lambda classes: classes**2, None, max_classes=128, detail=_confusion_matrix
    ),
    "roc_auc": _ranked(
        _roc_auc,
        detail=partial(_curve, "roc"),
        resolution=partial(_resolution, _tied_area),
        interval=_roc_auc_interval,
    ),
    "average_precision": _ranked(
        _average_precision,
        detail=partial(_curve, "precision_recall"),
        resolution=partial(_resolution, _tied_precision),
        interval=_average_precision_interval,
    ),
    "failed": StatisticKind(lambda _: 0, None),
}
"""``failed`` stands for predictions that are not numbers. Any sum that includes it is ``failed``
too."""
