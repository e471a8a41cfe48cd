"""Check the arguments of the metrics, and convert them to flat arrays.

Whether scores are logits or probabilities is never guessed: a function that needs ``from_logits``
raises an error without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics.errors import MetricInputError

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

IGNORED_LABEL = -100
_SURE_LABELS = 8
"""So many one-hot labels are no coincidence."""


class LabelDecisions(NamedTuple):
    """The true and the predicted label of each sample, as int64 of shape (n,)."""

    labels: NDArray[np.int64]
    predicted: NDArray[np.int64]
    classes: int | None
    """None if the predictions were labels, which do not show how many classes there are."""


def to_array(values: Any) -> NDArray[Any]:
    """Convert a list, array or tensor to an array of floats, integers or bools."""
    # A PyTorch tensor may be on a GPU, or have a dtype that numpy lacks, such as bfloat16.
    if hasattr(values, "detach"):
        tensor = values.detach().cpu()
        if tensor.is_floating_point() and tensor.element_size() < 4:
            tensor = tensor.float()
        values = tensor.numpy()
    array = np.asarray(values)
    if array.dtype.kind not in "biuf":
        raise MetricInputError(
            f"metrics need numbers, not values of dtype {array.dtype}; encode classes as 0, 1, ..."
        )
    return array


def shape_mismatch(truth: NDArray[Any], predicted: NDArray[Any]) -> MetricInputError:
    """Return the error for two arrays whose shapes do not fit together."""
    return MetricInputError(
        f"predictions of shape {predicted.shape} do not match targets of shape {truth.shape}"
    )


def flatten(y_true: ArrayLike, y_pred: ArrayLike) -> tuple[NDArray[np.int64], NDArray[Any]]:
    """Return the labels and predictions with one row per sample, without ignored labels.

    The labels are int64 of shape (m,). The predictions keep their dtype, and have the shape (m,) or
    (m, classes).
    """
    truth = np.atleast_1d(to_array(y_true))
    predicted = _flatten_predictions(truth, np.atleast_1d(to_array(y_pred)))
    truth = truth.reshape(-1)
    is_counted = truth != IGNORED_LABEL
    labels = truth[is_counted]
    has_fractions = labels.dtype.kind == "f" and (labels != np.rint(labels)).any()
    if has_fractions or (labels < 0).any():
        raise MetricInputError("class labels must be whole numbers from 0")
    return labels.astype(np.int64), predicted[is_counted]


def _flatten_predictions(truth: NDArray[Any], predicted: NDArray[Any]) -> NDArray[Any]:
    """Find the class axis of the predictions, if they have one, and flatten all other axes."""
    label_shape = _drop_single_channel(truth).shape
    scores = _drop_single_channel(predicted)

    # One prediction for each label.
    if scores.shape == label_shape:
        has_several_columns = truth.ndim == 2 and truth.shape[1] != 1
        if has_several_columns and scores.dtype.kind == "f":
            raise MetricInputError(
                f"targets of shape {label_shape} are one-hot or multilabel; pass class labels, or "
                "one column at a time"
            )
        if _has_one_hot_axis(truth, scores):
            raise MetricInputError(
                f"targets of shape {label_shape} are one-hot; pass class labels, as from argmax, "
                "or for dice, name the channels"
            )
        return scores.reshape(-1)

    # The classes are on the second axis, as for PyTorch's losses.
    if scores.ndim > 1 and scores.shape[:1] + scores.shape[2:] == label_shape:
        return np.moveaxis(scores, 1, -1).reshape(-1, scores.shape[1])

    # The classes are on the last axis. With a length of 1, that is the score of a binary problem.
    if scores.shape[:-1] == label_shape:
        if scores.shape[-1] > 1:
            return scores.reshape(-1, scores.shape[-1])
        return scores.reshape(-1)

    raise shape_mismatch(truth, predicted)


def _has_one_hot_axis(truth: NDArray[Any], predicted: NDArray[Any]) -> bool:
    """Return whether targets and predictions of the same shape surely have an axis of classes."""
    if truth.ndim < 2 or truth.shape != predicted.shape:
        return False
    for axis in {1, truth.ndim - 1}:
        classes = truth.shape[axis]
        # In a mask of an image, a thin line can have one pixel in each column.
        pixels = truth[0].size // classes if truth.size else 0
        may_be_an_image = truth.ndim == 3 and pixels * 2 > classes > pixels / 2
        if may_be_an_image or not _is_one_hot(truth, axis):
            continue
        # A few labels can be one-hot by chance, but hardly their predictions too.
        labels = truth.size // classes
        if labels >= _SURE_LABELS or (labels > 1 and _is_one_hot(predicted, axis)):
            return True
    return False


def _is_one_hot(values: NDArray[Any], axis: int) -> bool:
    """Return whether the values are one 1 among zeros, everywhere along an axis."""
    if values.shape[axis] < 2 or np.count_nonzero(values) * values.shape[axis] != values.size:
        return False
    return bool(((values == 1).sum(axis) == 1).all())


def _drop_single_channel(array: NDArray[Any]) -> NDArray[Any]:
    """Remove the second axis if its length is 1."""
    if array.ndim > 1 and array.shape[1] == 1:
        return array[:, 0]
    return array


def check_labels(labels: NDArray[np.int64], classes: int, advice: str = "") -> None:
    """Raise `MetricInputError` unless int64 labels are from 0 to ``classes - 1``."""
    if labels.size and not 0 <= labels.min() <= labels.max() < classes:
        raise MetricInputError(f"class labels must be from 0 to {classes - 1}{advice}")


def check_scores(scores: NDArray[Any], *, from_logits: bool | None) -> None:
    """Raise `MetricInputError` unless float scores are what ``from_logits`` says."""
    if from_logits is None:
        raise MetricInputError(
            "pass from_logits=True if the scores are logits, or from_logits=False if they are "
            "probabilities"
        )
    if not from_logits and ((scores < 0) | (scores > 1)).any():
        raise MetricInputError(
            "probabilities must be from 0 to 1; pass from_logits=True for logits"
        )


def decide(
    y_true: ArrayLike, y_pred: ArrayLike, *, from_logits: bool | None
) -> LabelDecisions | None:
    """Return the true and the predicted labels; None if a score is NaN."""
    labels, scores = flatten(y_true, y_pred)
    if np.isnan(scores).any():
        return None

    # A score for each class: the highest wins.
    if scores.ndim == 2:
        classes = scores.shape[1]
        check_labels(labels, classes)
        return LabelDecisions(labels, scores.argmax(1), classes)

    # Integers and bools are labels already.
    if scores.dtype.kind != "f":
        return LabelDecisions(labels, scores.astype(np.int64), classes=None)

    # A single float is the score of class 1.
    check_scores(scores, from_logits=from_logits)
    check_labels(labels, 2, ", because there is one score for each sample")
    threshold = 0 if from_logits else 0.5
    return LabelDecisions(labels, (scores > threshold).astype(np.int64), classes=2)


def scored_classes(classes: int) -> range:
    """Return the classes that a metric is averaged over: only class 1 in a binary problem."""
    if classes == 2:
        return range(1, 2)
    return range(classes)


def class_logits(
    labels: NDArray[np.int64], scores: NDArray[Any], *, from_logits: bool | None
) -> NDArray[np.float64] | None:
    """Return the log-odds of each class against the rest; None if any is NaN.

    The arguments are the result of `flatten`. The result is float64 of shape (m, classes), or
    (m, 1) for two classes.
    """
    classes = scores.shape[1] if scores.ndim == 2 else 2
    check_scores(scores, from_logits=from_logits)
    check_labels(labels, classes)
    scores = scores.astype(np.float64)

    # Probabilities of 0 and 1 become infinite logits, which is intended.
    with np.errstate(divide="ignore", invalid="ignore"):
        if scores.ndim == 1:
            if not from_logits:
                scores = np.log(scores) - np.log1p(-scores)
            columns = [scores]
        else:
            if not from_logits:
                scores = np.log(scores)
            columns = [
                scores[:, label] - logsumexp(np.delete(scores, label, axis=1))
                for label in scored_classes(classes)
            ]
    logits = np.stack(columns, axis=1)
    return None if np.isnan(logits).any() else logits


def logsumexp(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return log(sum(exp(row))) of each row of float64 scores of shape (n, k), without overflow."""
    largest = np.nan_to_num(scores.max(1), neginf=0.0, posinf=0.0)
    with np.errstate(divide="ignore", over="ignore"):
        return largest + np.log(np.exp(scores - largest[:, None]).sum(1))


def sigmoid(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the probabilities of float64 logits, without overflow."""
    return np.exp(-np.logaddexp(0, -logits))
