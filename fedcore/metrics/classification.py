"""Metrics of predicted labels: accuracy, precision, recall, F1 and the confusion matrix.

Precision, recall and F1 have three entries for each class: its true positives (tp), false positives
(fp) and false negatives (fn). The entries of a confusion matrix are its cells, row by row.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.metrics import interval_formulas
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.gain_interval import with_terms
from fedcore.metrics.inputs import check_labels, decide, scored_classes
from fedcore.metrics.means import average
from fedcore.metrics.patients import with_labeled_patients, with_patients
from fedcore.metrics.registry import KINDS, StatisticKind, read_entries
from fedcore.metrics.statistic import FAILED, Statistic, from_occurrences
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from numpy.typing import ArrayLike

    from fedcore.metrics.inputs import LabelDecisions
    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import Uncertainty

# The positions of the counts of a class.
_TP = 0
_FP = 1
_FN = 2
_PER_CLASS = 3


def accuracy(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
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
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    if decisions is None:
        return FAILED
    is_correct = decisions.labels == decisions.predicted
    statistic = average("proportion", is_correct, targets=decisions.labels)
    return with_patients(statistic, patients, y_true)


def precision(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
    patients: Iterable[Hashable] | None = None,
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
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    statistic = _count_by_class("precision", decisions, num_classes)
    return with_labeled_patients(statistic, patients, y_true)


def recall(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the recall (sensitivity) of class 1, or its macro average for more than two classes.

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
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    statistic = _count_by_class("recall", decisions, num_classes)
    return with_labeled_patients(statistic, patients, y_true)


def f1(
    y_true: ArrayLike,
    y_pred: ArrayLike,
    *,
    from_logits: bool | None = None,
    num_classes: int | None = None,
    patients: Iterable[Hashable] | None = None,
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
    patients : array-like of shape (n,), optional
        An ID for the patient of each row. It widens the confidence interval to allow for patients
        with several rows.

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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    statistic = _count_by_class("f1", decisions, num_classes)
    return with_labeled_patients(statistic, patients, y_true)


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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    if decisions is None:
        return FAILED
    classes = _find_class_count("confusion_matrix", decisions, num_classes)
    cells = decisions.labels * classes + decisions.predicted
    return from_occurrences("confusion_matrix", classes, cells)


# Entries


def _find_class_count(kind: str, decisions: LabelDecisions, num_classes: int | None) -> int:
    """Return the number of classes: that of the scores, else ``num_classes``, else 2."""
    has_both_counts = num_classes is not None and decisions.classes is not None
    if has_both_counts and decisions.classes != num_classes:
        raise MetricInputError(
            f"{kind} got scores for {decisions.classes} classes, but num_classes={num_classes}"
        )
    classes = decisions.classes or num_classes or 2
    for labels in (decisions.labels, decisions.predicted):
        check_labels(labels, classes, "; pass num_classes if there are more")
    return classes


def _count_by_class(
    kind: str, decisions: LabelDecisions | None, num_classes: int | None
) -> Statistic:
    """Count the true positives, false positives and false negatives of each class."""
    if decisions is None:
        return FAILED
    classes = _find_class_count(kind, decisions, num_classes)

    # A correct prediction is a true positive of its class. A wrong one is a false positive of the
    # predicted class, and a false negative of the true class.
    is_wrong = decisions.labels != decisions.predicted
    tp_index = _PER_CLASS * decisions.labels + _TP
    fp_index = _PER_CLASS * decisions.predicted + _FP
    fn_index = _PER_CLASS * decisions.labels + _FN
    indexes = np.concatenate([tp_index[~is_wrong], fp_index[is_wrong], fn_index[is_wrong]])

    def sample_terms() -> tuple[ArrayLike, ArrayLike]:
        """Return each sample's three entries, and whether it adds 1 to them; both (samples, 3)."""
        return (
            np.column_stack([tp_index, fp_index, fn_index]),
            np.column_stack([~is_wrong, is_wrong, is_wrong]),
        )

    return with_terms(from_occurrences(kind, classes, indexes), sample_terms, decisions.labels)


# Values and intervals


@dataclass(frozen=True, slots=True)
class _ClassScore:
    """Precision, recall or F1, which differ only in the errors that they count."""

    fp_weight: int
    fn_weight: int

    def value(self, entries: Entries, classes: int) -> float:
        """Return the score of class 1 of two, or else the mean over the classes that occur."""
        scores = []
        for label in scored_classes(classes):
            tp, fp, fn = read_entries(entries, _PER_CLASS * label, _PER_CLASS)
            hits = (self.fp_weight + self.fn_weight) * tp
            errors = self.fp_weight * fp + self.fn_weight * fn
            if hits + errors:
                scores.append(hits / (hits + errors))
            elif classes == 2:
                raise ArithmeticError("the score of class 1 is 0 / 0")
            elif fp or fn:
                # As in scikit-learn, 0 / 0 counts as 0 in the mean if the class occurs at all.
                scores.append(0.0)
        return math.fsum(scores) / len(scores)

    def interval(self, entries: Entries, classes: int) -> Uncertainty:
        """Return Wilson's interval of the proportion tp / (tp + errors) of class 1."""
        if classes > 2:
            return NoInterval.MACRO_AVERAGE
        tp, fp, fn = read_entries(entries, start=_PER_CLASS, count=_PER_CLASS)
        interval = interval_formulas.wilson(tp, tp + self.fp_weight * fp + self.fn_weight * fn)
        # F1 is not that proportion itself, but a monotonic function of it.
        if self.fp_weight and self.fn_weight:
            return interval_formulas.transform(interval, lambda share: 2 * share / (1 + share))
        return interval


def _count_decisions(entries: Entries, _classes: int) -> float:
    """Return the number of predictions. Each is either a true or a false positive of one class."""
    return sum(count for index, count in entries.items() if index % _PER_CLASS != _FN)


def _matrix(entries: Entries, classes: int) -> dict[str, Any]:
    rows = [read_entries(entries, label * classes, classes) for label in range(classes)]
    return {"kind": "confusion_matrix", "matrix": rows}


def _kind_of(score: _ClassScore) -> StatisticKind:
    return StatisticKind(
        size=lambda classes: _PER_CLASS * classes,
        value=score.value,
        max_classes=4096,
        interval=score.interval,
        observations=_count_decisions,
    )


KINDS["precision"] = _kind_of(_ClassScore(fp_weight=1, fn_weight=0))
KINDS["recall"] = _kind_of(_ClassScore(fp_weight=0, fn_weight=1))
KINDS["f1"] = _kind_of(_ClassScore(fp_weight=1, fn_weight=1))
KINDS["confusion_matrix"] = StatisticKind(
    size=lambda classes: classes**2, value=None, max_classes=128, detail=_matrix
)
