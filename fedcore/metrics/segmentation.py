"""Metrics of a label for each pixel: the Dice score."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.metrics.inputs import IGNORED_LABEL, decide, to_array
from fedcore.metrics.means import average
from fedcore.metrics.statistic import FAILED, Statistic

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

_BACKGROUND = 0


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
    decisions = decide(y_true, y_pred, from_logits=from_logits)
    if decisions is None:
        return FAILED
    labels, predicted, _ = decisions
    classes = int(max(labels.max(initial=0), predicted.max(initial=0))) + 1

    # The decisions are flat and lack the ignored pixels, so find the image of each of them.
    truth = to_array(y_true)
    pixels_per_image = max(math.prod(truth.shape[1:]), 1)
    image_of_pixel = np.flatnonzero(truth != IGNORED_LABEL) // pixels_per_image

    def areas(pixel_labels: NDArray[np.int64]) -> NDArray[np.intp]:
        """Count the pixels, with a row for each image and a column for each foreground class."""
        cells = image_of_pixel * classes + pixel_labels
        counts = np.bincount(cells, minlength=len(truth) * classes).reshape(-1, classes)
        return counts[:, _BACKGROUND + 1 :]

    true_areas = areas(labels)
    both_areas = true_areas + areas(predicted)
    overlaps = areas(np.where(labels == predicted, labels, _BACKGROUND))
    is_present = true_areas > 0
    return average("bounded_mean", 2 * overlaps[is_present] / both_areas[is_present])
