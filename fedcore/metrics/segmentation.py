"""Metrics of a mask for each class: the Dice score."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics.class_means import (
    DETECTED,
    PREDICTED,
    CaseValues,
    add_values,
    class_means_kind,
    class_result,
    read_count,
)
from fedcore.metrics.classes import CASES, empty_statistic, is_map_of_labels, named_labels
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.inputs import (
    IGNORED_LABEL,
    check_labels,
    check_scores,
    flatten,
    shape_mismatch,
    to_array,
)
from fedcore.metrics.registry import KINDS
from fedcore.metrics.statistic import FAILED, Statistic

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from numpy.typing import NDArray

    from fedcore.metrics.registry import Entries
    from fedcore.protocol.interval_types import ClassResult

FALSE_ALARMS = "false alarms"
"""The column that counts the cases without a class in which the model has found it."""


class _Areas(NamedTuple):
    """The pixels of each class in one case, as integers of shape (classes,)."""

    true: NDArray[Any]
    predicted: NDArray[Any]
    overlap: NDArray[Any]


def dice(
    y_true: Any,
    y_pred: Any,
    *,
    labels: Mapping[int, str | None] | None = None,
    channels: Sequence[str | None] | None = None,
    from_logits: bool | None = None,
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute the mean Dice score of each class over its cases, and the mean over the classes.

    A case that lacks a class has no score for it, as in MONAI. If the model finds the class there,
    the report counts a false alarm. Pass either ``labels`` or ``channels``.

    Parameters
    ----------
    y_true : array-like of shape (n, ...), or list of n arrays
        The true masks. In a list, the cases may differ in size. Pixels of -100 are ignored.
    y_pred : array-like of shape (n, ...), or list of n arrays
        The predicted masks, or scores.
    labels : dict of int to str, optional
        For label maps: the name of each label but the background's 0, such as
        ``{1: "liver", 2: "tumor"}``. A label with the name None gets no score. A
        true mask has the shape (d1, ...) or (1, d1, ...). A prediction is a label map, or the score
        of label 1 in that shape, or has a score for each label, of shape (labels, d1, ...).
    channels : list of str or None, optional
        For masks of 0 and 1 with the shape (channels, d1, ...): the name of each channel. Regions
        may overlap, and each channel's score is compared with a threshold. For one-hot masks, name
        the background's channel None; then the highest score wins.
    from_logits : bool, optional
        Whether scores are logits or probabilities. Required for scores that are compared with a
        threshold, which is then 0 or 0.5.
    patients : array-like of shape (n,), optional
        An ID for the patient of each case. By default, each case is another patient.

    Returns
    -------
    Statistic
        Counts and sums for each class, as from `by_class`. It fails if a prediction is NaN.

    Raises
    ------
    MetricInputError
        The shapes do not match, a label or probability is out of range, or an argument is missing.

    Examples
    --------
    >>> from fedcore.metrics import dice
    >>> dice([[0, 1, 1, 2]], [[0, 1, 1, 0]], labels={1: "liver", 2: "tumor"}).value()
    0.5
    """
    empty = empty_statistic("dice", _read_names(labels, channels))
    if len(y_true) != len(y_pred):
        raise MetricInputError(f"there are {len(y_true)} true masks and {len(y_pred)} predictions")

    # 1. Count the pixels of each case and class.
    counts = np.zeros((len(y_true), len(_Areas._fields), empty.classes), np.int64)
    for case, masks in enumerate(zip(y_true, y_pred, strict=True)):
        truth, prediction = map(to_array, masks)
        if np.isnan(prediction).any():
            return FAILED
        if labels is not None:
            counts[case] = _count_labels(truth, prediction, labels, from_logits=from_logits)
        elif channels is not None:
            counts[case] = _count_channels(truth, prediction, channels, from_logits=from_logits)
    areas = _Areas(*counts.swapaxes(0, 1))

    # 2. Score the cases that have the class.
    scores = np.full(areas.true.shape, np.nan)
    np.divide(2 * areas.overlap, areas.true + areas.predicted, out=scores, where=areas.true > 0)
    return add_values(empty, CaseValues(scores, areas.true > 0, areas.predicted > 0), patients)


def _read_names(
    labels: Mapping[int, str | None] | None, channels: Sequence[str | None] | None
) -> list[str]:
    """Return the names of the classes that are scored."""
    if labels is None and channels is not None:
        if isinstance(channels, str | Mapping):
            raise MetricInputError("channels must be a list with the name of each channel")
        return [name for name in channels if name is not None]
    if channels is None and labels is not None:
        if not is_map_of_labels(labels) or min(labels, default=0) < 0:
            raise MetricInputError('labels must map whole numbers to names, as in {1: "liver"}')
        return list(named_labels(labels).values())
    raise MetricInputError(
        'dice needs either labels={1: "liver", ...} for label maps, or channels=["tumor", ...] '
        "for masks with a channel for each class"
    )


def _count_labels(
    truth: NDArray[Any],
    prediction: NDArray[Any],
    names: Mapping[int, str | None],
    *,
    from_logits: bool | None,
) -> _Areas:
    """Count the pixels of these labels in one case."""
    true_map, scores = flatten(truth[np.newaxis], prediction[np.newaxis])
    labels = list(named_labels(names))
    # Such a label would count as background, and its site would seem to have no positives.
    unknown = set(np.unique(true_map).tolist()) - {0, *names}
    if unknown:
        raise MetricInputError(
            f"a true mask has the label {min(unknown)}, which labels does not name; name it, give "
            f"it the name None to leave it unscored, or set pixels to ignore to {IGNORED_LABEL}"
        )

    if scores.ndim == 2:
        check_labels(true_map, scores.shape[1])
        check_labels(np.array(labels), scores.shape[1], ", because the model has no other scores")
        predicted_map = scores.argmax(1)
    elif _are_decisions(scores, from_logits=from_logits):
        predicted_map = scores.astype(np.int64)
    else:
        predicted_map = _threshold(scores, from_logits=from_logits).astype(np.int64)
        check_labels(np.array(labels), 2, ", because there is one score for each pixel")
    if (predicted_map < 0).any():
        raise MetricInputError("predicted labels must be whole numbers from 0")

    def count(label_map: NDArray[Any]) -> NDArray[Any]:
        return np.bincount(label_map, minlength=max(labels) + 1)[labels]

    return _Areas(count(true_map), count(predicted_map), count(true_map[true_map == predicted_map]))


def _count_channels(
    truth: NDArray[Any],
    prediction: NDArray[Any],
    channels: Sequence[str | None],
    *,
    from_logits: bool | None,
) -> _Areas:
    """Count the pixels of the named channels in one case."""
    if truth.shape != prediction.shape:
        raise shape_mismatch(truth, prediction)
    if truth.ndim < 2 or len(truth) != len(channels):
        raise MetricInputError(
            f"channels has {len(channels)} names, but the mask of a case has the shape "
            f"{truth.shape}; its first axis must be the channels"
        )
    truth = truth.reshape(len(channels), -1)
    scores = prediction.reshape(truth.shape)
    is_true = truth == 1
    is_counted = truth != IGNORED_LABEL
    if (is_counted & ~is_true & (truth != 0)).any():
        raise MetricInputError("with channels, true masks must be 0 or 1; pass labels for a map")

    is_one_hot = None in channels
    is_binary = ((scores == 0) | (scores == 1)).all()
    if is_binary and _are_decisions(scores, from_logits=from_logits):
        is_predicted = scores == 1
    elif is_one_hot:
        is_predicted = scores.argmax(0) == np.arange(len(channels))[:, np.newaxis]
    else:
        is_predicted = _threshold(scores, from_logits=from_logits)
    is_predicted &= is_counted

    is_named = [name is not None for name in channels]
    masks = (is_true, is_predicted, is_true & is_predicted)
    return _Areas(*(np.count_nonzero(mask, axis=1)[is_named] for mask in masks))


def _are_decisions(values: NDArray[Any], *, from_logits: bool | None) -> bool:
    """Return whether predictions are labels rather than scores."""
    if values.dtype.kind != "f":
        return True
    # MONAI keeps labels as floats.
    return from_logits is None and bool((values == np.abs(np.rint(values))).all())


def _threshold(scores: NDArray[Any], *, from_logits: bool | None) -> NDArray[np.bool_]:
    """Return where float scores stand for a probability above one half."""
    check_scores(scores, from_logits=from_logits)
    return scores > (0 if from_logits else 0.5)


def _result_with_false_alarms(name: str, block: Entries) -> ClassResult:
    """Return the row of a class, with how often the model has missed or imagined it."""
    result = class_result(name, block)
    cases = int(result.columns["cases"])
    detected = read_count(block, DETECTED)
    columns = {
        "cases": cases,
        "not found": cases - detected,
        "cases without it": read_count(block, CASES) - cases,
        FALSE_ALARMS: read_count(block, PREDICTED) - detected,
    }
    return result.model_copy(update={"columns": columns})


KINDS["dice"] = class_means_kind(_result_with_false_alarms)
