"""Match the detections in an image to its objects, by the rules of the COCO benchmark.

See Lin et al., Microsoft COCO: Common Objects in Context, ECCV 2014. pycocotools is the reference.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

IOU_THRESHOLDS = np.linspace(0.5, 0.95, 10)
MAX_DETECTIONS = 100
"""Only so many detections count for each image and class: those with the highest scores."""


class TrueBoxes(NamedTuple):
    """The annotations of an image."""

    boxes: NDArray[np.float64]
    """Of shape (n, 4): left, top, right and bottom."""
    labels: NDArray[np.int64]
    is_crowd: NDArray[np.bool_]
    """A crowd is a region in which detections are neither right nor wrong."""


class DetectedBoxes(NamedTuple):
    """What a model has found in an image."""

    boxes: NDArray[np.float64]
    labels: NDArray[np.int64]
    scores: NDArray[np.float64]


class BoxMatches(NamedTuple):
    """The detections that count, with a row for each, and a column for each IoU threshold."""

    labels: NDArray[np.int64]
    scores: NDArray[np.float64]
    is_matched: NDArray[np.bool_]
    is_ignored: NDArray[np.bool_]
    """Whether it has found no object, but lies in a crowd."""


def match_boxes(truth: TrueBoxes, detected: DetectedBoxes) -> BoxMatches:
    """Decide at each IoU threshold which detections of an image have found an object."""
    # 1. Put the best detections of each class first, and drop those beyond the limit.
    order = np.lexsort((-detected.scores, detected.labels))
    sorted_labels = detected.labels[order]
    rank_in_class = np.arange(len(order)) - np.searchsorted(sorted_labels, sorted_labels)
    kept = order[rank_in_class < MAX_DETECTIONS]
    labels = detected.labels[kept]

    # 2. A detection can overlap only the annotations of its own class.
    is_same_class = labels[:, None] == truth.labels
    overlaps = np.where(is_same_class, _measure_overlaps(detected.boxes[kept], truth), 0.0)

    # 3. An object is found at most once, whereas a crowd takes any number of detections.
    is_matched = _match_greedily(overlaps[:, ~truth.is_crowd])
    crowd_overlaps = overlaps[:, truth.is_crowd].max(axis=1, initial=0.0)
    is_in_crowd = crowd_overlaps[:, None] >= IOU_THRESHOLDS
    return BoxMatches(labels, detected.scores[kept], is_matched, is_in_crowd & ~is_matched)


def _measure_overlaps(boxes: NDArray[np.float64], truth: TrueBoxes) -> NDArray[np.float64]:
    """Return the intersection over union, with a row for each box and a column for each true one.

    For a crowd, it is the share of the box that lies inside.
    """
    starts = np.maximum(boxes[:, None, :2], truth.boxes[:, :2])
    ends = np.minimum(boxes[:, None, 2:], truth.boxes[:, 2:])
    intersections = np.maximum(ends - starts, 0).prod(axis=2)
    areas = _areas(boxes)[:, None]
    unions = np.where(truth.is_crowd, areas, areas + _areas(truth.boxes) - intersections)
    overlaps: NDArray[np.float64] = np.zeros_like(intersections)
    np.divide(intersections, unions, out=overlaps, where=intersections > 0)
    return overlaps


def _areas(boxes: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray((boxes[:, 2:] - boxes[:, :2]).prod(axis=1))


def _match_greedily(overlaps: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Let each detection in turn take the free object that it overlaps most.

    ``overlaps`` has a row for each detection and a column for each object. The result has a row for
    each detection and a column for each threshold.
    """
    detections, objects = overlaps.shape
    thresholds = np.arange(len(IOU_THRESHOLDS))
    is_matched = np.zeros((detections, len(thresholds)), dtype=bool)
    is_free = np.ones((len(thresholds), objects), dtype=bool)
    # Among equal overlaps, pycocotools takes the last object, but `argmax` the first.
    overlaps = overlaps[:, ::-1]

    could_match = (overlaps >= IOU_THRESHOLDS[0]).any(axis=1)
    for detection in np.flatnonzero(could_match):
        free_overlaps = overlaps[detection] * is_free
        best_objects = free_overlaps.argmax(axis=1)
        is_close_enough = free_overlaps[thresholds, best_objects] >= IOU_THRESHOLDS
        is_matched[detection] = is_close_enough
        is_free[thresholds[is_close_enough], best_objects[is_close_enough]] = False
    return is_matched
