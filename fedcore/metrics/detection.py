"""The mean average precision of a detector, as in the COCO benchmark.

A site matches its own boxes, and counts the detections in bins of their scores. The order of the
detections within a bin is lost, so every value comes with the bounds that any order would give.

After the common entries of `fedcore.metrics.classes`, the block of a class has these rows, each
with an entry for each bin, lowest scores first:

1. One row of all detections.
2. For each IoU threshold, the detections that have found an object.
3. For each IoU threshold, those that are ignored because they lie in a crowd.

The last entry of the block is the number of objects.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics.box_matching import IOU_THRESHOLDS, DetectedBoxes, TrueBoxes, match_boxes
from fedcore.metrics.classes import (
    CASES,
    COMMON_ENTRIES,
    MAX_CLASSES,
    PEOPLE,
    PREDICTED_PEOPLE,
    add_cases,
    count_cases,
    count_people_once,
    empty_statistic,
    is_map_of_labels,
    named_labels,
    read_blocks,
)
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.inputs import to_array
from fedcore.metrics.registry import KINDS, ClassLayout, StatisticKind
from fedcore.metrics.statistic import FAILED, Statistic
from fedcore.protocol.interval_types import ClassResult, NoInterval

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.box_matching import BoxMatches
    from fedcore.metrics.registry import Entries


class DetectionBins(NamedTuple):
    """How finely the scores are counted. More classes get fewer bins, to fit into a message."""

    per_row: int
    max_classes: int

    @property
    def kind(self) -> str:
        """The name of the kind of statistic."""
        return f"map_{self.per_row}"

    @property
    def block_size(self) -> int:
        """The number of entries for each class."""
        return COMMON_ENTRIES + _ROWS * self.per_row + 1

    def find(self, logits: NDArray[np.float64]) -> NDArray[np.int64]:
        """Return the bins of float64 logits, as int64 of the same shape."""
        positions = self.per_row * np.interp(logits, _LOGIT_RANGES, _SHARES_OF_BINS)
        return np.asarray(np.minimum(positions, self.per_row - 1), dtype=np.int64)


class Bounded(NamedTuple):
    """An estimate, and the limits between which the exact value lies."""

    low: float
    value: float
    high: float


class DetectionScores(NamedTuple):
    """The average precision of a class, or its mean over classes."""

    ap: Bounded
    """The mean over all IoU thresholds."""
    ap50: Bounded


DETECTION_BINS = {
    bins.kind: bins
    for bins in (
        DetectionBins(4096, max_classes=4),
        DetectionBins(2048, max_classes=16),
        DetectionBins(1024, max_classes=96),
        DetectionBins(384, max_classes=MAX_CLASSES),
    )
}
MAX_DETECTION_ENTRIES = 2_100_000
"""Maximum number of entries in the detection statistics of one report: enough for any one of them.
They do not count towards `fedcore.metrics.statistic.MAX_ENTRIES`."""
_THRESHOLDS = len(IOU_THRESHOLDS)
_ROWS = 1 + 2 * _THRESHOLDS
_LOGIT_RANGES = (-37.0, -17.0, 17.0, 37.0)
"""Bins are evenly spaced between two of these. A score rounds to 1 from a logit of 17 in float32,
and from 37 in float64."""
_SHARES_OF_BINS = (0.0, 0.05, 0.95, 1.0)
_RECALLS = np.linspace(0, 1, 101)
"""The average precision is the mean of the interpolated precision at these recalls."""
_LEFT_OUT = -1
_BACKGROUND_LABELS = (0, -1)
_CONFIDENT_SCORE = 0.5
"""For a site's ``minCount``, the model has found a class in a person from this score on. Detectors
give faint scores to every class in nearly everyone."""


def mean_average_precision(
    y_true: Sequence[Mapping[str, Any]],
    y_pred: Sequence[Mapping[str, Any]],
    *,
    labels: Mapping[int, str | None],
    patients: Iterable[Hashable] | None = None,
) -> Statistic:
    """Compute COCO's mean average precision of boxes, over IoU thresholds from 0.5 to 0.95.

    The report also has the AP at an IoU of 0.5, and a row for each class. As in pycocotools, the
    100 best detections of each image and class count, and the mean leaves out classes without
    objects. Pass images without objects too, because their false alarms count.

    Scores are counted in bins, so the value is an estimate with bounds
    (docs/reference/evaluation.md).

    Parameters
    ----------
    y_true : sequence of dict
        For each image, as in torchvision: ``boxes`` of shape (n, 4) as x1, y1, x2, y2, integer
        ``labels`` of shape (n,), and optionally ``iscrowd`` of shape (n,).
    y_pred : sequence of dict
        For each image: ``boxes``, ``labels``, and ``scores`` from 0 to 1. Detections with the label
        0 or -1 are left out as background, unless ``labels`` names it.
    labels : dict of int to str
        The name of each class by its label, up to 256. Write them into the code: they must be the
        same at all sites, and leave a site unmasked. A label with the name None is left out.
    patients : array-like of shape (n_images,), optional
        An ID for the patient of each image. By default, each image is another patient.

    Returns
    -------
    Statistic
        Counts by class, IoU threshold and score. It fails if a predicted box or score is not
        finite.

    Raises
    ------
    MetricInputError
        A key is missing, shapes do not match, a box ends before it starts, a score is out of range,
        or a label is not in ``labels``.

    Examples
    --------
    A false alarm at a site without objects outranks the other site's correct detection:

    >>> from fedcore.metrics import mean_average_precision
    >>> nodule, healthy = {"boxes": [[0, 0, 8, 8]], "labels": [1]}, {"boxes": [], "labels": []}
    >>> labels = {1: "nodule"}
    >>> first = mean_average_precision([nodule], [nodule | {"scores": [0.6]}], labels=labels)
    >>> other = mean_average_precision([healthy], [nodule | {"scores": [0.9]}], labels=labels)
    >>> first.value(), other.value(), (first + other).value()
    (1.0, None, 0.5)
    """
    # 1. Read the arguments. From here on, a label is the number of its class's block.
    numbers = _number_classes(labels)
    names = named_labels(labels).values()
    fitting = [bins for bins in DETECTION_BINS.values() if len(names) <= bins.max_classes]
    bins = fitting[0]
    empty = empty_statistic(bins.kind, names)
    _check_images(y_true, y_pred)
    truths = [_read_truth(image, numbers) for image in y_true]
    if not all(map(_is_finite, y_pred)):
        return FAILED
    detections = [_read_detections(image, numbers) for image in y_pred]

    # 2. Count the objects and the detections. Count people separately, since a patient may return.
    counts: Counter[int] = Counter()
    cases = []
    for truth, detected in zip(truths, detections, strict=True):
        objects = truth.labels[~truth.is_crowd]
        last_entries = (objects + 1) * bins.block_size - 1
        counts.update(last_entries.tolist())
        counts.update(_index_detections(match_boxes(truth, detected), bins).tolist())
        cases.append(_count_case(objects, detected, empty.classes, bins))
    return add_cases(replace(empty, entries=dict(counts)), cases, patients)


# Arguments


def _number_classes(labels: Any) -> dict[int, int]:
    """Return the number of each label's block, or `_LEFT_OUT` if it has the name None."""
    if not is_map_of_labels(labels) or not 0 < len(named_labels(labels)) <= MAX_CLASSES:
        raise MetricInputError(
            f'labels must name 1 to {MAX_CLASSES} classes by their label, as in {{1: "nodule"}}'
        )
    numbers = {label: number for number, label in enumerate(named_labels(labels))}
    return dict.fromkeys(labels, _LEFT_OUT) | numbers


def _check_images(y_true: Sequence[Any], y_pred: Sequence[Any]) -> None:
    required = {"y_true": ("boxes", "labels"), "y_pred": ("boxes", "labels", "scores")}
    for (name, keys), images in zip(required.items(), (y_true, y_pred), strict=True):
        if not all(isinstance(image, Mapping) and set(keys) <= set(image) for image in images):
            raise MetricInputError(
                f"{name} must be a list with a dict for each image, with {', '.join(keys)}"
            )
    if len(y_true) != len(y_pred):
        raise MetricInputError(f"y_true has {len(y_true)} images, but y_pred has {len(y_pred)}")


def _is_finite(image: Mapping[str, Any]) -> bool:
    return all(np.isfinite(to_array(image[key])).all() for key in ("boxes", "scores"))


def _read_boxes(values: ArrayLike) -> NDArray[np.float64]:
    # torchvision's `BoundingBoxes` know their format.
    box_format = getattr(getattr(values, "format", None), "name", "XYXY")
    if box_format != "XYXY":
        raise MetricInputError(f"boxes have the format {box_format}; convert them to XYXY")
    boxes = to_array(values).astype(np.float64)
    if boxes.size == 0:
        return boxes.reshape(0, 4)
    if boxes.ndim != 2 or boxes.shape[1] != 4:
        raise MetricInputError(f"boxes must have the shape (n, 4), not {boxes.shape}")
    if not np.isfinite(boxes).all() or (boxes[:, 2:] < boxes[:, :2]).any():
        raise MetricInputError(
            "a box must be x1, y1, x2, y2 with x1 <= x2 and y1 <= y2; if yours have a width and a "
            "height, convert them"
        )
    return boxes


def _read_column(image: Mapping[str, Any], key: str, boxes: int) -> NDArray[Any]:
    column = to_array(image[key])
    if column.shape != (boxes,):
        raise MetricInputError(
            f"an image has {boxes} boxes, but its {key} have the shape {column.shape}"
        )
    return column


def _read_truth(image: Mapping[str, Any], numbers: Mapping[int, int]) -> TrueBoxes:
    boxes = _read_boxes(image["boxes"])
    labels = _read_column(image, "labels", len(boxes)).tolist()
    if not set(labels) <= numbers.keys():
        raise MetricInputError("an object has a label that is not in labels; name all classes")
    is_crowd = np.zeros(len(boxes), dtype=bool)
    if "iscrowd" in image:
        is_crowd = _read_column(image, "iscrowd", len(boxes)).astype(bool)
    classes = np.array([numbers[label] for label in labels], np.int64)
    is_named = classes != _LEFT_OUT
    return TrueBoxes(boxes[is_named], classes[is_named], is_crowd[is_named])


def _read_detections(image: Mapping[str, Any], numbers: Mapping[int, int]) -> DetectedBoxes:
    boxes = _read_boxes(image["boxes"])
    scores = _read_column(image, "scores", len(boxes)).astype(np.float64)
    if ((scores < 0) | (scores > 1)).any():
        raise MetricInputError("scores must be from 0 to 1; apply a sigmoid to logits")
    labels = _read_column(image, "labels", len(boxes)).tolist()
    # If they were dropped, a site that numbers its classes wrongly would lose its false alarms.
    unknown = set(labels) - {*numbers, *_BACKGROUND_LABELS}
    if unknown:
        raise MetricInputError(
            f"a detection has the label {min(unknown)}, which is not in labels; name it, or give "
            "it the name None to leave it out"
        )
    classes = np.array([numbers.get(label, _LEFT_OUT) for label in labels], np.int64)
    is_named = classes != _LEFT_OUT
    return DetectedBoxes(boxes[is_named], classes[is_named], scores[is_named])


# Entries


def _index_detections(matches: BoxMatches, bins: DetectionBins) -> NDArray[np.int64]:
    """Return the index of each entry to which a detection adds 1."""
    with np.errstate(divide="ignore"):
        logits = np.log(matches.scores) - np.log1p(-matches.scores)
    in_first_row = matches.labels * bins.block_size + COMMON_ENTRIES + bins.find(logits)
    is_detection = np.ones(len(logits), dtype=bool)
    is_in_row = np.column_stack([is_detection, matches.is_matched, matches.is_ignored])
    detections, rows = np.nonzero(is_in_row)
    return np.asarray(in_first_row[detections] + rows * bins.per_row)


def _count_case(
    objects: NDArray[np.int64], detected: DetectedBoxes, classes: int, bins: DetectionBins
) -> Entries:
    """Return the common entries of one image, given the class of each of its objects."""
    found = detected.labels[detected.scores >= _CONFIDENT_SCORE]
    counted = {CASES: range(classes), PEOPLE: objects.tolist(), PREDICTED_PEOPLE: found.tolist()}
    return {
        number * bins.block_size + position: 1
        for position, numbers in counted.items()
        for number in numbers
    }


def merge_detection_bins(statistic: Statistic, edges: NDArray[np.float64]) -> Statistic:
    """Move each count into the first fine bin of its coarse bin.

    ``edges`` has the logits between the coarse bins, as float64 of shape (n,).
    """
    bins = DETECTION_BINS[statistic.kind]
    starts = np.append(0, bins.find(edges))
    start_of_bin = starts[np.searchsorted(starts, np.arange(bins.per_row), side="right") - 1]

    # How far each entry of a block moves. Those before and after the rows stay.
    shifts = np.zeros(bins.block_size, dtype=np.int64)
    shifts[COMMON_ENTRIES:-1] = np.tile(start_of_bin - np.arange(bins.per_row), _ROWS)
    shift_by_position = shifts.tolist()

    entries: Counter[int] = Counter()
    for index, count in statistic.entries.items():
        entries[index + shift_by_position[index % bins.block_size]] += count
    return replace(statistic, entries=dict(entries))


# Values and their bounds


def _average_precision(hits: NDArray[Any], alarms: NDArray[Any], objects: int) -> Bounded:
    """Return the AP of one class at one IoU threshold, as pycocotools interpolates it.

    ``hits`` and ``alarms`` count the true and the false positives by bin, highest scores first.
    """
    # 1. Precision peaks only at hits, so keep the bins that have some.
    has_hits = hits > 0
    earlier_alarms = (np.cumsum(alarms) - alarms)[has_hits]
    hits = hits[has_hits]
    alarms = alarms[has_hits]
    last_hit = np.cumsum(hits)
    earlier_hits = last_hit - hits

    # 2. Find the hit at which each recall is reached. Compare the recalls as floats, like
    #    pycocotools, for which 7 of 10 objects fall just short of 0.7.
    needed = np.floor(_RECALLS * objects)
    needed += needed / objects < _RECALLS
    needed = np.maximum(needed, 1)
    needed = needed[needed <= hits.sum()]
    bin_of_needed = np.searchsorted(last_hit, needed)

    def precisions(hit: NDArray[Any], its_bin: NDArray[Any]) -> NDArray[Any]:
        """Return the precision at these hits, with a row for each field of `Bounded`."""
        # At worst, all alarms of a bin precede its hits, and at best none. For the estimate, they
        # are spread evenly among the hits.
        evenly = (hit - earlier_hits[its_bin]) / (hits[its_bin] + 1)
        shares = np.stack([np.ones_like(evenly), evenly, np.zeros_like(evenly)])
        return np.asarray(hit / (hit + earlier_alarms[its_bin] + shares * alarms[its_bin]))

    # 3. The interpolated precision is the highest at that hit or any later one.
    at_bin_ends = precisions(last_hit, np.arange(len(hits)))
    best_from_bin = np.maximum.accumulate(at_bin_ends[:, ::-1], axis=1)[:, ::-1]
    interpolated = np.maximum(precisions(needed, bin_of_needed), best_from_bin[:, bin_of_needed])
    return Bounded(*(interpolated.sum(axis=1) / len(_RECALLS)).tolist())


def _score_class(bins: DetectionBins, block: Entries) -> DetectionScores | None:
    """Return the scores of a class, or None if it has no objects."""
    objects = block.get(bins.block_size - 1, 0)
    if not objects:
        return None
    dense = np.zeros(bins.block_size)
    dense[list(block)] = list(block.values())
    rows = dense[COMMON_ENTRIES:-1].reshape(_ROWS, bins.per_row)[:, ::-1]
    detections, matched, ignored = np.split(rows, [1, 1 + _THRESHOLDS])

    # Only a dishonest site sends more matches than detections.
    false_alarms = np.maximum(detections - matched - ignored, 0)
    by_threshold = [
        _average_precision(hits, alarms, objects)
        for hits, alarms in zip(matched, false_alarms, strict=True)
    ]
    return DetectionScores(ap=_mean(by_threshold), ap50=by_threshold[0])


def _mean(values: Sequence[Bounded]) -> Bounded:
    return Bounded(*np.mean(values, axis=0).tolist())


def _score_all(bins: DetectionBins, entries: Entries, classes: int) -> DetectionScores:
    """Return the mean scores of the classes with objects. Raise ArithmeticError without any."""
    blocks = read_blocks(entries, classes, KINDS[bins.kind])
    by_class = [_score_class(bins, block) for block in blocks]
    present = [scores for scores in by_class if scores is not None]
    if not present:
        raise ArithmeticError("no class has objects")
    return DetectionScores(
        ap=_mean([scores.ap for scores in present]),
        ap50=_mean([scores.ap50 for scores in present]),
    )


def _value(bins: DetectionBins, entries: Entries, classes: int) -> float:
    return _score_all(bins, entries, classes).ap.value


def _resolution(bins: DetectionBins, entries: Entries, classes: int) -> float:
    low, value, high = _score_all(bins, entries, classes).ap
    return max(value - low, high - value)


def _detail(bins: DetectionBins, entries: Entries, classes: int) -> dict[str, Any]:
    scores = _score_all(bins, entries, classes)
    return {"kind": "detection", "map": list(scores.ap), "ap50": list(scores.ap50)}


def _class_result(bins: DetectionBins, name: str, block: Entries) -> ClassResult:
    scores = _score_class(bins, block)
    columns: dict[str, float] = {"objects": block.get(bins.block_size - 1, 0)}
    if scores is not None:
        columns |= {"at least": scores.ap.low, "at most": scores.ap.high, "AP50": scores.ap50.value}
    return ClassResult(
        name=name,
        patients=block.get(PEOPLE, 0),
        value=None if scores is None else scores.ap.value,
        interval=NoInterval.MACRO_AVERAGE,
        columns=columns,
    )


def _make_kind(bins: DetectionBins) -> StatisticKind:
    layout = ClassLayout(
        bins.block_size,
        first_label_entry=COMMON_ENTRIES + bins.per_row,
        result=partial(_class_result, bins),
    )
    return StatisticKind(
        size=lambda classes: classes * bins.block_size,
        value=partial(_value, bins),
        max_classes=bins.max_classes,
        detail=partial(_detail, bins),
        resolution=partial(_resolution, bins),
        reveals_scores=True,
        interval=NoInterval.MACRO_AVERAGE,
        observations=lambda entries, _classes: count_cases(entries, unit=1),
        layout=layout,
        of_patient=partial(count_people_once, layout=layout, unit=1),
    )


KINDS.update({kind: _make_kind(bins) for kind, bins in DETECTION_BINS.items()})
