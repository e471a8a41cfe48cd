"""Metrics of how well predicted probabilities agree with observed frequencies.

The calibration error has three entries for each bin of probabilities: the samples, the positives,
and the sum of the probabilities. `fedcore.metrics.recalibration` has the entries of the slope and
the intercept, and fits them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics import interval_formulas, recalibration
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.inputs import class_logits, flatten, sigmoid
from fedcore.metrics.means import average
from fedcore.metrics.patients import with_labeled_patients, with_patients
from fedcore.metrics.registry import FIXED_POINT_ONE, KINDS, StatisticKind, read_entries, read_reals
from fedcore.metrics.statistic import FAILED, Statistic, from_numbers
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import Uncertainty

CALIBRATION_BINS = 10
SUMS_PER_BIN = 3


def calibration(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the expected calibration error and the calibration curve, in ten equally wide bins.

    With more than two classes, it is that of the most probable class (Guo, Pleiss, Sun and
    Weinberger, On Calibration of Modern Neural Networks, ICML 2017, arXiv:1706.04599).

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_score : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the score of class 1 in a binary problem.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.

    Returns
    -------
    Statistic
        Sums for each bin. `Statistic.detail` returns the curve. It fails if a score is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import calibration
    >>> calibration([0, 1], [0.75, 0.75], from_logits=False).value()
    0.25
    """
    labels, scores = flatten(y_true, y_score)
    logits = class_logits(labels, scores, from_logits=from_logits)
    if logits is None:
        return FAILED

    # Compare the probability of one class per sample with whether that class is the true one.
    # `logits` has the shape (samples, classes), or only the column of class 1 if there are two.
    is_binary = logits.shape[1] == 1
    judged_class = 1 if is_binary else logits.argmax(1)
    is_positive = labels == judged_class

    # Probabilities are taken as given: rounding on the way through the logits could move a value
    # such as 0.3 into the next bin.
    if from_logits:
        # Each column is the log-odds of one class against the rest, so no softmax is needed.
        judged_logits = logits.max(1)  # in a binary problem, the only column
        probabilities = sigmoid(judged_logits)
    elif scores.ndim == 1:  # only the probability of class 1 was given
        probabilities = scores.astype(np.float64)
    elif is_binary:
        probabilities = scores[:, 1].astype(np.float64)
    else:
        probabilities = scores.max(1).astype(np.float64)

    inner_edges = np.linspace(0, 1, CALIBRATION_BINS + 1)[1:-1]
    bins = np.searchsorted(inner_edges, probabilities)
    counts = np.bincount(bins, minlength=CALIBRATION_BINS)
    positives = np.bincount(bins, weights=is_positive, minlength=CALIBRATION_BINS)
    predicted = np.bincount(bins, weights=probabilities, minlength=CALIBRATION_BINS)
    return from_numbers("calibration", *np.column_stack([counts, positives, predicted]).ravel())


def brier_score(
    y_true: ArrayLike,
    y_score: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the mean squared difference between the probability of class 1 and a binary label.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        Labels, the integers 0 and 1. Labels of -100 are ignored.
    y_score : array-like of shape (n,) or (n, 2)
        The float score of class 1, or of each class.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        The sum of these values, their number and the sum of their squares. It fails if a score is
        NaN.

    Raises
    ------
    MetricInputError
        There are more than two classes, the shapes do not match, a probability is out of range, or
        ``from_logits`` is missing.

    Examples
    --------
    >>> from fedcore.metrics import brier_score
    >>> round(brier_score([0, 1], [0.2, 0.6], from_logits=False).value(), 2)
    0.1
    """
    labels, logits = _binary_logits("brier_score", y_true, y_score, from_logits=from_logits)
    if logits is None:
        return FAILED
    statistic = average("bounded_mean", np.square(sigmoid(logits) - labels), targets=labels)
    return with_patients(statistic, patients, y_true)


def calibration_slope(
    y_true: ArrayLike,
    y_score: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the slope of a logistic regression of the labels on the logits.

    The ideal is 1. A smaller slope means that the predictions are too extreme.

    Logits are clipped to ±64 and rounded to about 0.001. The slope is undefined if they hardly vary
    or separate the classes. See Van Calster et al., A Calibration Hierarchy for Risk Models Was
    Defined, Journal of Clinical Epidemiology 74, 2016.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        Labels, the integers 0 and 1. Labels of -100 are ignored.
    y_score : array-like of shape (n,) or (n, 2)
        The float score of class 1, or of each class.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        A histogram of the logits without labels, the number of positives and the sum of their
        logits. It fails if a score is NaN.

    Raises
    ------
    MetricInputError
        There are more than two classes, the shapes do not match, a probability is out of range, or
        ``from_logits`` is missing.

    Examples
    --------
    >>> from fedcore.metrics import calibration_slope
    >>> labels = [0, 0, 0, 1, 0, 1, 1, 1]
    >>> round(calibration_slope(labels, [0.1] * 4 + [0.9] * 4, from_logits=False).value(), 2)
    0.5
    """
    kind = "calibration_slope"
    labels, logits = _binary_logits(kind, y_true, y_score, from_logits=from_logits)
    if logits is None:
        return FAILED
    statistic = from_numbers(kind, *recalibration.sum_logits(labels, logits))
    return with_labeled_patients(statistic, patients, y_true)


def calibration_intercept(
    y_true: ArrayLike,
    y_score: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the calibration-in-the-large, in log-odds.

    The ideal is 0. A positive value means that the predicted risks are too low.

    It is the intercept of the regression of `calibration_slope` with the slope fixed at 1.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        Labels, the integers 0 and 1. Labels of -100 are ignored.
    y_score : array-like of shape (n,) or (n, 2)
        The float score of class 1, or of each class.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

    Returns
    -------
    Statistic
        A histogram of the logits without labels, and the number of positives. It fails if a score
        is NaN.

    Raises
    ------
    MetricInputError
        There are more than two classes, the shapes do not match, a probability is out of range, or
        ``from_logits`` is missing.

    Examples
    --------
    >>> from fedcore.metrics import calibration_intercept
    >>> round(calibration_intercept([0, 1, 1, 1], [0.5] * 4, from_logits=False).value(), 2)
    1.1
    """
    kind = "calibration_intercept"
    labels, logits = _binary_logits(kind, y_true, y_score, from_logits=from_logits)
    if logits is None:
        return FAILED
    sums = recalibration.sum_logits(labels, logits)
    # Only the slope needs the last sum, that of the positives' logits, so it is not sent.
    statistic = from_numbers(kind, *sums[:-1])
    return with_labeled_patients(statistic, patients, y_true)


def _binary_logits(
    name: str, y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None
) -> tuple[NDArray[np.int64], NDArray[np.float64] | None]:
    """Return the labels, and the logits of class 1 or None if any is NaN."""
    labels, scores = flatten(y_true, y_score)
    if scores.ndim == 2 and scores.shape[1] > 2:
        raise MetricInputError(
            f"{name} needs two classes, not {scores.shape[1]}; call it for one class against the "
            "rest"
        )
    logits = class_logits(labels, scores, from_logits=from_logits)
    if logits is None:
        return labels, None
    return labels, logits[:, 0]


# The calibration error and its curve


class _CalibrationBin(NamedTuple):
    """The entries of one bin, in fixed point."""

    samples: int
    positives: int
    probability_sum: int


def _occupied_bins(entries: Entries) -> list[_CalibrationBin]:
    rows = [
        _CalibrationBin(*read_entries(entries, SUMS_PER_BIN * number, SUMS_PER_BIN))
        for number in range(CALIBRATION_BINS)
    ]
    return [row for row in rows if row.samples]


def _calibration_error(entries: Entries, _classes: int) -> float:
    rows = _occupied_bins(entries)
    gaps = sum(abs(row.positives - row.probability_sum) for row in rows)
    return gaps / sum(row.samples for row in rows)


def _calibration_curve(entries: Entries, _classes: int) -> dict[str, Any] | None:
    rows = _occupied_bins(entries)
    if not rows:
        return None
    return {
        "kind": "calibration",
        "x": [round(row.probability_sum / row.samples, 4) for row in rows],
        "y": [round(row.positives / row.samples, 4) for row in rows],
        "counts": [row.samples // FIXED_POINT_ONE for row in rows],
    }


KINDS["calibration"] = StatisticKind(
    size=lambda _: SUMS_PER_BIN * CALIBRATION_BINS,
    value=_calibration_error,
    is_real=True,
    detail=_calibration_curve,
    reveals_scores=True,
    interval=NoInterval.BIASED,
)


# The slope and the intercept


def _count_logits(entries: Entries, _classes: int) -> float:
    count_indexes = range(0, recalibration.POSITIVES, recalibration.MOMENTS)
    return sum(entries.get(index, 0) for index in count_indexes) / FIXED_POINT_ONE


def _count_rarer_label(entries: Entries, classes: int) -> float:
    positives = entries.get(recalibration.POSITIVES, 0) / FIXED_POINT_ONE
    negatives = _count_logits(entries, classes) - positives
    return min(positives, negatives)


def _recalibration_kind(*, estimate_slope: bool) -> StatisticKind:
    """Return the kind of statistic for the calibration slope, or else for the intercept.

    Both have the same entries, to which a logistic regression is fitted. Its estimate is the value
    of the metric, and its standard error gives the confidence interval.
    """

    def fit(entries: Entries) -> recalibration.Recalibration:
        sums = np.array(read_reals(entries, recalibration.SIZE))
        return recalibration.recalibrate(sums, estimate_slope=estimate_slope)

    def interval(entries: Entries, _classes: int) -> Uncertainty:
        fitted = fit(entries)
        return interval_formulas.wald(fitted.estimate, fitted.error)

    return StatisticKind(
        size=lambda _classes: recalibration.SIZE,
        value=lambda entries, _classes: fit(entries).estimate,
        is_real=True,
        support=_count_rarer_label,
        reveals_scores=True,
        interval=interval,
        observations=_count_logits,
    )


KINDS["calibration_intercept"] = _recalibration_kind(estimate_slope=False)
KINDS["calibration_slope"] = _recalibration_kind(estimate_slope=True)
