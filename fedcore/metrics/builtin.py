"""The built-in metrics.

Arguments are in scikit-learn's order, and may be arrays, lists or PyTorch tensors.

Whether scores are logits or probabilities is never guessed: a function that needs ``from_logits``
raises an error without it.

A statistic *fails* if the predictions are not numbers. The job then has no value of that metric for
this model, whatever other sites find.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics.bootstrap import with_terms
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.kinds import (
    CALIBRATION_BINS,
    KINDS,
    MAX_SQUARES,
    ONE,
    find_score_bins,
    score_bins,
)
from fedcore.metrics.recalibration import sum_logits
from fedcore.metrics.statistic import FAILED, Statistic

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

IGNORED_LABEL = -100


# Means and sums


def mean(values: ArrayLike) -> Statistic:
    """Compute the mean of per-sample values, such as losses.

    Parameters
    ----------
    values : array-like
        Floats, integers or bools of any shape.

    Returns
    -------
    Statistic
        Their sum, their number and the sum of their squares. It fails if a value is not finite.

    Raises
    ------
    MetricInputError
        The values are not numbers.

    Examples
    --------
    >>> from fedcore.metrics import mean
    >>> (mean([1.0, 2.0]) + mean([6.0])).value()
    3.0
    """
    return average("mean", values)


def ratio(numerator: float, denominator: float) -> Statistic:
    """Compute the sum of all numerators divided by the sum of all denominators, such as errors per
    word.

    Parameters
    ----------
    numerator, denominator : float
        The two terms for this batch or site.

    Returns
    -------
    Statistic
        Both terms. It fails if one is not finite.

    Examples
    --------
    >>> from fedcore.metrics import ratio
    >>> (ratio(1, 2) + ratio(0, 8)).value()
    0.1
    """
    return from_numbers("ratio", float(numerator), float(denominator))


def total(value: float) -> Statistic:
    """Compute the sum of a number over all batches and sites, such as a count of events.

    Parameters
    ----------
    value : float
        The number for this batch or site.

    Returns
    -------
    Statistic
        The number. It fails if it is not finite.

    Examples
    --------
    >>> from fedcore.metrics import total
    >>> (total(2) + total(3)).value()
    5.0
    """
    return from_numbers("total", float(value))


# Classification


def accuracy(y_true: ArrayLike, y_pred: ArrayLike, *, from_logits: bool | None = None) -> Statistic:
    """Compute the fraction of correct predictions.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.

    Returns
    -------
    Statistic
        The numbers of correct predictions and of samples. It fails if a prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import accuracy
    >>> accuracy([0, 1, 1, 0], [-2.0, 0.5, -0.1, -1.0], from_logits=True).value()
    0.75
    """
    decided = _decide(y_true, y_pred, from_logits=from_logits)
    return (
        FAILED
        if decided is None
        else average("proportion", decided.labels == decided.predicted, decided.labels)
    )


def precision(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
) -> Statistic:
    """Compute the precision of class 1, or its macro average if there are more than two classes.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.
    num_classes : int, optional
        Required for predicted labels of more than two classes, because a site may lack some of
        them.

    Returns
    -------
    Statistic
        The true positives, false positives and false negatives of each class. It fails if a
        prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import precision
    >>> precision([0, 1, 0], [1, 1, 0]).value()
    0.5
    """
    return _count_by_class(
        "precision", _decide(y_true, y_pred, from_logits=from_logits), num_classes
    )


def recall(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
) -> Statistic:
    """Compute the recall (sensitivity) of class 1, or its macro average if there are more than two
    classes.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.
    num_classes : int, optional
        Required for predicted labels of more than two classes, because a site may lack some of
        them.

    Returns
    -------
    Statistic
        The true positives, false positives and false negatives of each class. It fails if a
        prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import recall
    >>> recall([0, 1, 0], [1, 1, 0]).value()
    1.0
    """
    return _count_by_class("recall", _decide(y_true, y_pred, from_logits=from_logits), num_classes)


def f1(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
) -> Statistic:
    """Compute the F1 score of class 1, or its macro average if there are more than two classes.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.
    num_classes : int, optional
        Required for predicted labels of more than two classes, because a site may lack some of
        them.

    Returns
    -------
    Statistic
        The true positives, false positives and false negatives of each class. It fails if a
        prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import f1
    >>> round(f1([0, 1, 0], [1, 1, 0]).value(), 3)
    0.667
    """
    return _count_by_class("f1", _decide(y_true, y_pred, from_logits=from_logits), num_classes)


def confusion_matrix(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
) -> Statistic:
    """Compute the confusion matrix of up to 128 classes, with a row for each true class.

    Parameters
    ----------
    y_true : array-like of shape (n,) or (n, d1, ...)
        Class labels, integers from 0. Labels of -100 are ignored, as by PyTorch's losses.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.
    num_classes : int, optional
        Required for predicted labels of more than two classes, because a site may lack some of
        them.

    Returns
    -------
    Statistic
        The counts. `Statistic.detail` returns the matrix; there is no single value. It fails if a
        prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import confusion_matrix
    >>> confusion_matrix([0, 1, 0], [1, 1, 0]).detail()["matrix"]
    [[1, 1], [0, 1]]
    """
    if (decided := _decide(y_true, y_pred, from_logits=from_logits)) is None:
        return FAILED
    classes = _count_classes("confusion_matrix", decided, num_classes)
    return _counts("confusion_matrix", classes, decided.labels * classes + decided.predicted)


def roc_auc(y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None) -> Statistic:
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
    return _histogram("roc_auc", y_true, y_score, from_logits=from_logits)


def average_precision(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the average precision without interpolation; for 3 to 64 classes, its one-vs-rest
    macro average.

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
    return _histogram("average_precision", y_true, y_score, from_logits=from_logits)


def calibration(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the expected calibration error over ten bins of equal width, and the calibration
    curve.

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
    labels, scores = _flatten(y_true, y_score)
    if (logits := _class_logits(labels, scores, from_logits=from_logits)) is None:
        return FAILED
    is_binary = logits.shape[1] == 1
    outcomes = labels == (1 if is_binary else logits.argmax(1))
    if from_logits:
        probabilities = np.exp(-np.logaddexp(0, -logits.max(1)))
    else:  # as given, because rounding could move a value such as 0.3 into the next bin
        probabilities = (
            scores if scores.ndim == 1 else scores[:, 1] if is_binary else scores.max(1)
        ).astype(np.float64)
    bins = np.searchsorted(np.linspace(0, 1, CALIBRATION_BINS + 1)[1:-1], probabilities)
    sums = [
        np.bincount(bins, weights, CALIBRATION_BINS) for weights in (None, outcomes, probabilities)
    ]
    return from_numbers("calibration", *np.stack(sums, axis=1).ravel())


def brier_score(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the mean squared difference between the predicted probability and the label of a
    binary problem.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        Labels, the integers 0 and 1. Labels of -100 are ignored.
    y_score : array-like of shape (n,) or (n, 2)
        The float score of class 1, or of each class.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.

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
    return (
        FAILED
        if logits is None
        else average("bounded_mean", np.square(np.exp(-np.logaddexp(0, -logits)) - labels), labels)
    )


def calibration_slope(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the slope of a logistic regression of the labels on the logits. 1 is ideal; below it,
    predictions are too extreme.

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
    labels, logits = _binary_logits("calibration_slope", y_true, y_score, from_logits=from_logits)
    return (
        FAILED if logits is None else from_numbers("calibration_slope", *sum_logits(labels, logits))
    )


def calibration_intercept(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> Statistic:
    """Compute the calibration-in-the-large, in log-odds. 0 is ideal; above it, predicted risks are
    too low.

    It is the intercept of the regression of `calibration_slope` with the slope fixed at 1.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        Labels, the integers 0 and 1. Labels of -100 are ignored.
    y_score : array-like of shape (n,) or (n, 2)
        The float score of class 1, or of each class.
    from_logits : bool
        Whether the scores are logits or probabilities. Required.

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
    labels, logits = _binary_logits(
        "calibration_intercept", y_true, y_score, from_logits=from_logits
    )
    return (
        FAILED
        if logits is None
        else from_numbers("calibration_intercept", *sum_logits(labels, logits)[:-1])
    )


def labeled_logits(
    y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None = None
) -> NDArray[np.float64]:
    """Return the label and the logit of each sample of a binary problem, as float64 of shape (n,
    2); no rows if a score is NaN.

    A private task returns this as ``roc_auc`` from ``evaluate_records``. Arguments and errors are
    those of `roc_auc`.
    """
    labels, scores = _flatten(y_true, y_score)
    if (logits := _class_logits(labels, scores, from_logits=from_logits)) is None:
        return np.zeros((0, 2))
    if logits.shape[1] > 1:
        raise MetricInputError("a private AUC needs two classes")
    return np.column_stack([labels, logits])


def dice(y_true: ArrayLike, y_pred: ArrayLike, *, from_logits: bool | None = None) -> Statistic:
    """Compute the mean Dice score over all images and foreground classes.

    Empty true masks are left out, as in MONAI.

    Parameters
    ----------
    y_true : array-like of shape (n, d1, ...)
        The class of each pixel as an integer, with 0 for the background. Labels of -100 are
        ignored.
    y_pred : array-like
        A score for each class, of shape (n, classes, d1, ...) or (n, d1, ..., classes); or, in the
        shape of ``y_true``, the float score of class 1 in a binary problem, or the predicted label
        as an integer or bool.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for a single score per sample, whose
        threshold is then 0 or 0.5.

    Returns
    -------
    Statistic
        The sum of the scores, their number and the sum of their squares. It fails if a prediction
        is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or ``from_logits`` is
        missing.

    Examples
    --------
    >>> from fedcore.metrics import dice
    >>> dice([[0, 1, 1, 0]], [[0, 0, 1, 1]]).value()
    0.5
    """
    if (decided := _decide(y_true, y_pred, from_logits=from_logits)) is None:
        return FAILED
    truth = _array(y_true)
    images = np.flatnonzero(truth != IGNORED_LABEL) // max(math.prod(truth.shape[1:]), 1)
    classes = int(max(decided.labels.max(initial=0), decided.predicted.max(initial=0))) + 1
    true, predicted, both = (
        np.bincount(images * classes + labels, minlength=len(truth) * classes).reshape(-1, classes)[
            :, 1:
        ]
        for labels in (
            decided.labels,
            decided.predicted,
            np.where(decided.labels == decided.predicted, decided.labels, 0),
        )
    )
    return average("bounded_mean", 2 * both[true > 0] / (true + predicted)[true > 0])


def perplexity(y_true: ArrayLike, logits: ArrayLike) -> Statistic:
    """Compute the exponential of the mean cross-entropy per token.

    For a causal language model, pass ``labels[:, 1:]`` and ``logits[:, :-1]``.

    Parameters
    ----------
    y_true : array-like of shape (n, tokens)
        Token IDs, integers from 0. Labels of -100 are ignored.
    logits : array-like of shape (n, tokens, vocabulary)
        Unnormalized log-probabilities, as floats.

    Returns
    -------
    Statistic
        The sum of the cross-entropies and the number of tokens. It fails if that sum is not finite.

    Raises
    ------
    MetricInputError
        The shapes do not match, or a label is out of range.

    Examples
    --------
    >>> from fedcore.metrics import perplexity
    >>> round(perplexity([[3]], [[[0.0, 0.0, 0.0, 0.0]]]).value(), 6)
    4.0
    """
    truth, scores = _array(y_true), _array(logits)
    if scores.shape[:-1] != truth.shape:
        raise _mismatch(truth, scores)
    labels, scores = _flatten(truth.reshape(-1), scores.reshape(-1, scores.shape[-1]))
    _check_labels(labels, scores.shape[-1])
    scores = scores.astype(np.float64)
    return from_numbers(
        "perplexity",
        (_logsumexp(scores) - scores[np.arange(len(labels)), labels]).sum(),
        len(labels),
    )


# Regression


def rmse(y_true: ArrayLike, y_pred: ArrayLike) -> Statistic:
    """Compute the root mean squared error, in the unit of the targets.

    Parameters
    ----------
    y_true, y_pred : array-like
        Targets and predictions, as floats of the same shape apart from axes of length 1.

    Returns
    -------
    Statistic
        The sum of the squared errors, their number and the sum of their squares. It fails if a
        value is not finite.

    Raises
    ------
    MetricInputError
        The shapes do not match.

    Examples
    --------
    >>> from fedcore.metrics import rmse
    >>> rmse([1.0, 2.0], [4.0, 5.0]).value()
    3.0
    """
    truth, predicted = _pair(y_true, y_pred)
    return average("rmse", np.square(truth - predicted), truth)


def r2(y_true: ArrayLike, y_pred: ArrayLike) -> Statistic:
    """Compute the coefficient of determination of one output.

    Parameters
    ----------
    y_true, y_pred : array-like of shape (n,) or (n, 1)
        Targets and predictions, as floats.

    Returns
    -------
    Statistic
        The first and second moments of the targets and the errors. It fails if a value is not
        finite.

    Raises
    ------
    MetricInputError
        The shapes do not match, or there are several outputs.

    Examples
    --------
    >>> from fedcore.metrics import r2
    >>> r2([1.0, 2.0, 3.0], [1.0, 2.0, 4.0]).value()
    0.5
    """
    truth, predicted = _pair(y_true, y_pred)
    if truth.size != len(truth):
        raise MetricInputError(
            f"r2 takes one output, not the shape {truth.shape}; call it for each column"
        )
    if not np.isfinite(truth).all():
        return FAILED
    # Sums of deviations stay accurate if the values are far from 0.
    origin = truth.flat[0] if truth.size else 0.0
    shift, first, second = Fraction(origin), (truth - origin).sum(), np.square(truth - origin).sum()
    errors = truth - predicted
    if not math.isfinite(second + np.square(errors).sum()):
        return FAILED
    squares = Fraction(second) + 2 * shift * Fraction(first) + truth.size * shift**2
    products = Fraction((errors * (truth - origin)).sum()) + shift * Fraction(errors.sum())
    sums = (
        np.square(errors).sum(),
        truth.size,
        Fraction(first) + truth.size * shift,
        squares,
        errors.sum(),
        products,
    )
    statistic, errors, truth = from_numbers("r2", *sums), errors.ravel(), truth.ravel()
    return with_terms(
        statistic,
        lambda: (range(4), np.column_stack([errors**2, np.ones_like(truth), truth, truth**2])),
        truth,
    )


# Inputs


class _Decisions(NamedTuple):
    labels: NDArray[np.int64]
    predicted: NDArray[np.int64]
    classes: int | None
    """Known if there was a score for each class."""


def _array(values: Any) -> NDArray[Any]:
    # A PyTorch tensor, which may be on a GPU or have a dtype that numpy lacks.
    if hasattr(values, "detach"):
        values = values.detach().cpu()
        values = (
            values.float() if values.is_floating_point() and values.element_size() < 4 else values
        ).numpy()
    array = np.asarray(values)
    if array.dtype.kind not in "biuf":
        raise MetricInputError(
            f"metrics need numbers, not values of dtype {array.dtype}; encode classes as 0, 1, ..."
        )
    return array


def _mismatch(truth: NDArray[Any], predicted: NDArray[Any]) -> MetricInputError:
    return MetricInputError(
        f"predictions of shape {predicted.shape} do not match targets of shape {truth.shape}"
    )


def _pair(y_true: ArrayLike, y_pred: ArrayLike) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    truth, predicted = (
        np.atleast_1d(_array(values)).astype(np.float64) for values in (y_true, y_pred)
    )
    if truth.squeeze().shape != predicted.squeeze().shape:
        raise _mismatch(truth, predicted)
    return truth, predicted.reshape(truth.shape)


def _flatten(y_true: ArrayLike, y_pred: ArrayLike) -> tuple[NDArray[np.int64], NDArray[Any]]:
    """Return labels of shape (m,), without the ignored ones, and predictions of shape (m,) or (m,
    classes).
    """
    given = truth, predicted = np.atleast_1d(_array(y_true)), np.atleast_1d(_array(y_pred))
    truth, predicted = (
        array[:, 0] if array.ndim > 1 and array.shape[1] == 1 else array for array in given
    )
    if predicted.shape == truth.shape:
        if truth.ndim == given[0].ndim == 2 and predicted.dtype.kind == "f":
            raise MetricInputError(
                f"targets of shape {truth.shape} are one-hot or multilabel; pass class labels, or "
                "one column at a time"
            )
        predicted = predicted.reshape(-1)
    elif predicted.ndim > 1 and (predicted.shape[0], *predicted.shape[2:]) == truth.shape:
        predicted = np.moveaxis(predicted, 1, -1).reshape(-1, predicted.shape[1])
    elif predicted.shape[:-1] == truth.shape:
        predicted = predicted.reshape(
            -1, *(predicted.shape[-1:] if predicted.shape[-1] > 1 else ())
        )
    else:
        raise _mismatch(*given)
    truth = truth.reshape(-1)
    kept = truth != IGNORED_LABEL
    truth = truth[kept]
    if (truth < 0).any() or (truth.dtype.kind == "f" and (truth != np.rint(truth)).any()):
        raise MetricInputError("class labels must be whole numbers from 0")
    return truth.astype(np.int64), predicted[kept]


def _check_labels(labels: NDArray[np.int64], classes: int, advice: str = "") -> None:
    if labels.size and not 0 <= labels.min() <= labels.max() < classes:
        raise MetricInputError(f"class labels must be from 0 to {classes - 1}{advice}")


def _check_scores(scores: NDArray[Any], *, from_logits: bool | None) -> None:
    if from_logits is None:
        raise MetricInputError(
            "pass from_logits=True if the scores are logits, or from_logits=False if they are "
            "probabilities"
        )
    if not from_logits and ((scores < 0) | (scores > 1)).any():
        raise MetricInputError(
            "probabilities must be from 0 to 1; pass from_logits=True for logits"
        )


def _decide(y_true: ArrayLike, y_pred: ArrayLike, *, from_logits: bool | None) -> _Decisions | None:
    """Return true and predicted labels; None if a score is NaN."""
    labels, scores = _flatten(y_true, y_pred)
    if np.isnan(scores).any():
        return None
    if scores.ndim == 2:
        _check_labels(labels, scores.shape[1])
        return _Decisions(labels, scores.argmax(1), scores.shape[1])
    if scores.dtype.kind != "f":
        return _Decisions(labels, scores.astype(np.int64), None)
    _check_scores(scores, from_logits=from_logits)
    _check_labels(labels, 2, ", because there is one score for each sample")
    return _Decisions(labels, (scores > (0 if from_logits else 0.5)).astype(np.int64), 2)


def _logsumexp(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    largest = np.nan_to_num(scores.max(1), neginf=0.0, posinf=0.0)
    with np.errstate(divide="ignore", over="ignore"):
        return largest + np.log(np.exp(scores - largest[:, None]).sum(1))  # type: ignore[no-any-return]


def _class_logits(
    labels: NDArray[np.int64], scores: NDArray[Any], *, from_logits: bool | None
) -> NDArray[np.float64] | None:
    """Return the log-odds of each class, with a single column if there are two classes; None if one
    is NaN.
    """
    _check_scores(scores, from_logits=from_logits)
    _check_labels(labels, scores.shape[1] if scores.ndim == 2 else 2)
    scores = scores.astype(np.float64)
    with np.errstate(divide="ignore", invalid="ignore"):
        if scores.ndim == 1:
            logits = (scores if from_logits else np.log(scores) - np.log1p(-scores))[:, None]
        else:
            scores = scores if from_logits else np.log(scores)
            columns = [1] if scores.shape[1] == 2 else range(scores.shape[1])
            logits = np.stack(
                [
                    scores[:, column] - _logsumexp(np.delete(scores, column, 1))
                    for column in columns
                ],
                axis=1,
            )
    return None if np.isnan(logits).any() else logits


def _binary_logits(
    name: str, y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None
) -> tuple[NDArray[np.int64], NDArray[np.float64] | None]:
    labels, scores = _flatten(y_true, y_score)
    if scores.ndim == 2 and scores.shape[1] > 2:
        raise MetricInputError(
            f"{name} needs two classes, not {scores.shape[1]}; call it for one class against the "
            "rest"
        )
    logits = _class_logits(labels, scores, from_logits=from_logits)
    return labels, None if logits is None else logits[:, 0]


# Statistics


def average(kind: str, values: ArrayLike, targets: NDArray[Any] | None = None) -> Statistic:
    """Return the sum and the number of values, and the sum of their squares unless they form a
    proportion.

    ``values`` are float or bool, of any shape. ``targets`` have that shape and any dtype, and serve
    only to pair samples in a bootstrap.
    """
    array = _array(values).ravel()
    with np.errstate(over="ignore"):
        squares = (
            []
            if kind == "proportion"
            else [min(float(np.square(array, dtype=np.float64).sum()), MAX_SQUARES)]
        )
    statistic = from_numbers(kind, array.sum(dtype=np.float64), array.size, *squares)
    return with_terms(
        statistic, lambda: (range(2), np.column_stack([array, np.ones(array.size)])), targets
    )


def from_numbers(kind: str, *numbers: float | Fraction) -> Statistic:
    """Return a statistic whose entries are these real numbers; a failed one if any is
    not finite.
    """
    try:
        entries = [
            round(number * ONE) if isinstance(number, Fraction) else round(math.ldexp(number, 192))
            for number in numbers
        ]
    except (OverflowError, ValueError):  # infinity or NaN
        return FAILED
    return Statistic(kind, 0, {index: entry for index, entry in enumerate(entries) if entry})


def _counts(kind: str, classes: int, indexes: NDArray[np.int64]) -> Statistic:
    if not 2 <= classes <= KINDS[kind].max_classes:
        raise MetricInputError(
            f"{kind} supports 2 to {KINDS[kind].max_classes} classes, not {classes}"
        )
    found, counts = np.unique(indexes, return_counts=True)
    return Statistic(kind, classes, dict(zip(found.tolist(), counts.tolist(), strict=True)))


def _count_classes(kind: str, decided: _Decisions, given: int | None) -> int:
    if given is not None and decided.classes not in {None, given}:
        raise MetricInputError(
            f"{kind} got scores for {decided.classes} classes, but num_classes={given}"
        )
    classes = decided.classes or given or 2
    for labels in (decided.labels, decided.predicted):
        _check_labels(labels, classes, "; pass num_classes if there are more")
    return classes


def _count_by_class(kind: str, decided: _Decisions | None, num_classes: int | None) -> Statistic:
    """Count true positives, false positives and false negatives."""
    if decided is None:
        return FAILED
    labels, predicted, _ = decided
    wrong = labels != predicted
    indexes = np.concatenate([3 * labels[~wrong], 3 * predicted[wrong] + 1, 3 * labels[wrong] + 2])
    return with_terms(
        _counts(kind, _count_classes(kind, decided, num_classes), indexes),
        lambda: (
            np.column_stack([3 * labels, 3 * predicted + 1, 3 * labels + 2]),
            np.column_stack([~wrong, wrong, wrong]),
        ),
        labels,
    )


def _histogram(
    kind: str, y_true: ArrayLike, y_score: ArrayLike, *, from_logits: bool | None
) -> Statistic:
    """Count negatives and positives in bins that widen with the size of the logit.

    Bins of probabilities would tie confident scores.
    """
    labels, scores = _flatten(y_true, y_score)
    if (logits := _class_logits(labels, scores, from_logits=from_logits)) is None:
        return FAILED
    columns = np.arange(logits.shape[1])
    classes = max(len(columns), 2)
    bins = columns * score_bins(classes) + find_score_bins(logits, classes)
    indexes = 2 * bins + (labels[:, None] == (1 if classes == 2 else columns))
    return with_terms(_counts(kind, classes, indexes), lambda: (indexes, 1), labels)
