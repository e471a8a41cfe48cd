"""Random federations of detections, and what pycocotools makes of their pooled images."""

from __future__ import annotations

import contextlib
import io
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.metrics import Statistic, mean_average_precision
from fedcore.metrics.classes import class_results
from fedcore.privacy.secure_aggregation.metrics import (
    hide_statistic,
    name_statistic,
    unmask_statistic,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from numpy.typing import NDArray

Boxes = dict[str, Any]


def _sigmoid(logits: NDArray[Any]) -> NDArray[Any]:
    return 1 / (1 + np.exp(-logits))


UNTIED_SCORES: dict[str, Callable[[NDArray[Any]], NDArray[Any]]] = {
    "spread": _sigmoid,
    "near 1": lambda quality: _sigmoid(quality + 12),
    "near 0": lambda quality: _sigmoid(quality - 12),
    "within 0.001 of 1": lambda quality: 1 - 0.001 * _sigmoid(-quality),
    "at both ends": lambda quality: _sigmoid(4 * quality),
    "focal loss": lambda quality: 0.05 + 0.5 * _sigmoid(quality),
}
"""Ways to turn the quality of detections into their scores."""
TIED_SCORES: dict[str, Callable[[NDArray[Any]], NDArray[Any]]] = {
    "one decimal": lambda quality: _sigmoid(quality).round(1),
    "saturated": lambda quality: _sigmoid(4 * quality + 14).astype(np.float32),
    "all equal": np.ones_like,
}


class ImagesOfSite(NamedTuple):
    truths: list[Boxes]
    detections: list[Boxes]


class DetectionFederation(NamedTuple):
    labels: dict[int, str]
    sites: list[ImagesOfSite]

    @property
    def pooled(self) -> ImagesOfSite:
        return ImagesOfSite(
            [truth for site in self.sites for truth in site.truths],
            [found for site in self.sites for found in site.detections],
        )


class CocoResult(NamedTuple):
    map: float
    ap50: float
    by_class: dict[int, float]
    """Without the classes that have no objects."""


def draw_federation(seed: int, *, well_filled: bool = False) -> DetectionFederation:
    """Draw four sites: a usual one, one ten times its size, one without a class, one healthy.

    ``well_filled`` gives untied scores and at least 300 objects of each class.
    """
    random = np.random.default_rng(seed)
    classes = [1, 2, 3, 5, 1, 13, 2, 30, 1, 80][seed % 10]
    labels = np.sort(random.choice(100, classes, replace=False))
    ways = UNTIED_SCORES if well_filled else UNTIED_SCORES | TIED_SCORES
    to_score = list(ways.values())[random.integers(len(ways))]
    skill = random.uniform(0.02, 0.15)

    # The two sites with all classes have 11 shares of each class's objects between them.
    share = 28 if well_filled else int(random.integers(1, 6))
    plans = [np.repeat(labels, share), np.repeat(labels, 10 * share), np.repeat(labels[1:], share)]
    objects_per_image = 2 + classes // 8
    sites = []
    for plan in [*plans, labels[:0]]:
        images = max(len(plan) // objects_per_image, 8)
        image_of_object = random.integers(images, size=len(plan))
        drawn = [
            _draw_image(random, plan[image_of_object == image], labels, skill, to_score)
            for image in range(images)
        ]
        sites.append(ImagesOfSite(*map(list, zip(*drawn, strict=True))))
    return DetectionFederation({int(label): f"class {label}" for label in labels}, sites)


def _draw_boxes(random: np.random.Generator, count: int, side: int) -> NDArray[Any]:
    """Return boxes of whole pixels, so that overlaps are often tied or exactly at a threshold."""
    corners = random.integers(side, size=(count, 2))
    return np.hstack([corners, corners + random.integers(4, side // 2, size=(count, 2))])


def _draw_image(
    random: np.random.Generator,
    objects: NDArray[Any],
    labels: NDArray[Any],
    skill: float,
    to_score: Callable[[NDArray[Any]], NDArray[Any]],
) -> tuple[Boxes, Boxes]:
    side = int(random.choice([16, 40, 300]))
    crowds = random.choice(labels, random.binomial(2, 0.1))
    true_labels = np.concatenate([crowds, objects])
    true_boxes = _draw_boxes(random, len(true_labels), side)
    is_crowd = np.arange(len(true_labels)) < len(crowds)

    # An annotation is missed, found, or found several times; a better box tends to score higher.
    sources = np.repeat(np.arange(len(true_labels)), random.poisson(1.2 + 2 * is_crowd))
    errors = random.normal(0, skill, (len(sources), 4))
    sizes = np.tile(true_boxes[sources, 2:] - true_boxes[sources, :2], 2)
    near_boxes = (true_boxes[sources] + errors * sizes).round()
    near_boxes[:, 2:] = np.maximum(near_boxes[:, 2:], near_boxes[:, :2])
    near_quality = random.normal(2 - np.abs(errors).mean(axis=1) / skill, 1.5)

    # A few images have more false alarms of one class than COCO counts.
    is_flooded = random.random() < 0.01
    alarms = 130 if is_flooded else random.poisson(1 + len(objects))
    alarm_labels = random.choice(labels, 1 if is_flooded else alarms)
    detections = {
        "boxes": np.vstack([near_boxes, _draw_boxes(random, alarms, side)]),
        "labels": np.concatenate([true_labels[sources], np.resize(alarm_labels, alarms)]),
        "scores": to_score(np.concatenate([near_quality, random.normal(-1, 1.5, alarms)])),
    }
    return {"boxes": true_boxes, "labels": true_labels, "iscrowd": is_crowd}, detections


def _list_annotations(images: Sequence[Boxes]) -> list[dict[str, Any]]:
    annotations: list[dict[str, Any]] = []
    for image, found in enumerate(images):
        for row, (left, top, right, bottom) in enumerate(np.asarray(found["boxes"]).tolist()):
            annotation = {
                "id": len(annotations) + 1,  # pycocotools never matches the ID 0
                "image_id": image,
                "category_id": int(found["labels"][row]),
                "bbox": [left, top, right - left, bottom - top],
                "area": (right - left) * (bottom - top),
                "iscrowd": int(found["iscrowd"][row]) if "iscrowd" in found else 0,
            }
            if "scores" in found:
                annotation["score"] = float(found["scores"][row])
            annotations.append(annotation)
    return annotations


def evaluate_with_pycocotools(images: ImagesOfSite, labels: Iterable[int]) -> CocoResult:
    """Return COCOeval's figures for objects of all sizes, with 100 detections for each image."""
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    labels = sorted(labels)
    with contextlib.redirect_stdout(io.StringIO()):
        datasets = []
        for part in images:
            dataset = COCO()
            dataset.dataset = {
                "images": [{"id": image} for image in range(len(part))],
                "categories": [{"id": label} for label in labels],
                "annotations": _list_annotations(part),
            }
            dataset.createIndex()
            datasets.append(dataset)
        evaluation = COCOeval(*datasets, "bbox")
        evaluation.params.areaRng = evaluation.params.areaRng[:1]
        evaluation.params.maxDets = [100]
        evaluation.evaluate()
        evaluation.accumulate()

    precisions = evaluation.eval["precision"][..., 0, 0]  # by threshold, recall and class
    has_objects = precisions[0, 0] >= 0
    precisions = precisions[..., has_objects]
    present = np.array(labels)[has_objects].tolist()
    by_class = dict(zip(present, precisions.mean(axis=(0, 1)).tolist(), strict=True))
    return CocoResult(float(precisions.mean()), float(precisions[0].mean()), by_class)


def compute_by_site(federation: DetectionFederation) -> list[Statistic]:
    """Return each site's statistic."""
    return [mean_average_precision(*site, labels=federation.labels) for site in federation.sites]


def hide_in_ring(statistics: Sequence[Statistic]) -> list[str]:
    """Mask each statistic with a key that it shares with the next, and one with the previous."""
    keys = [bytes([site]) * 32 for site in range(len(statistics))]
    return [
        hide_statistic(statistic, added=[keys[site]], subtracted=[keys[site - 1]])
        for site, statistic in enumerate(statistics)
    ]


def sum_under_masks(statistics: Sequence[Statistic]) -> Statistic:
    """Return what a coordinator unmasks."""
    total = unmask_statistic(name_statistic("map", statistics[0]), hide_in_ring(statistics))
    assert total is not None
    return total


def excess_over_bounds(statistic: Statistic, exact: CocoResult, labels: dict[int, str]) -> float:
    """Return how far pycocotools' mAP, AP50 or AP of a class lies outside our bounds, at most."""
    detail = statistic.detail()
    assert detail is not None
    triples = [(*detail["map"][::2], exact.map), (*detail["ap50"][::2], exact.ap50)]
    rows = {row.name: row.columns for row in class_results(statistic) if row.value is not None}
    assert rows.keys() == {labels[label] for label in exact.by_class}
    for label, value in exact.by_class.items():
        triples.append((rows[labels[label]]["at least"], rows[labels[label]]["at most"], value))
    return float(max(max(low - value, value - high, 0) for low, high, value in triples))
