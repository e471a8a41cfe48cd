"""The pooled mean average precision, against pycocotools on the pooled images."""

from itertools import pairwise

import numpy as np
import pytest

from fedcore.metrics import MetricInputError, Statistic, mean_average_precision
from fedcore.metrics.classes import class_results, withhold_rare_classes
from fedcore.metrics.coarse import BIN_COUNTS, coarsen
from fedcore.metrics.detection import DETECTION_BINS
from fedcore.metrics.pooling import ClientMetrics, find_problem
from fedcore.metrics.statistic import FAILED
from fedcore.protocol.messages import UpdateReport
from support.detections import (
    ImagesOfSite,
    compute_by_site,
    draw_federation,
    evaluate_with_pycocotools,
    excess_over_bounds,
    sum_under_masks,
)

LABELS = {1: "nodule", 2: "cyst"}
ROUNDING = 1e-12
SEEDS = [pytest.param(seed, marks=[pytest.mark.long] * (seed > 2)) for seed in range(200)]
BOX = [0, 0, 8, 8]
HEALTHY = {"boxes": [], "labels": []}
NODULE = {"boxes": [BOX], "labels": [1]}
FOUND = NODULE | {"scores": [0.9]}


@pytest.mark.parametrize("seed", SEEDS)
def test_pycocotools_lies_within_the_bounds(seed):
    federation = draw_federation(seed)
    exact = evaluate_with_pycocotools(federation.pooled, federation.labels)
    statistics = compute_by_site(federation)
    fine = sum(Statistic.from_text(statistic.to_text()) for statistic in statistics)
    assert sum_under_masks(statistics) == fine

    bins = BIN_COUNTS[seed % len(BIN_COUNTS)]
    coarse = sum_under_masks([coarsen(statistic, bins) for statistic in statistics])
    for pooled in fine, coarse:
        assert excess_over_bounds(pooled, exact, federation.labels) <= ROUNDING
        result = ClientMetrics(1, {}, statistics={"map": pooled.to_text()}).pool()
        assert abs(result.values["map"] - exact.map) <= result.resolution["map"] + ROUNDING


@pytest.mark.parametrize("seed", SEEDS)
def test_fine_bins_are_accurate_with_300_objects_of_each_class(seed):
    federation = draw_federation(seed, well_filled=True)
    exact = evaluate_with_pycocotools(federation.pooled, federation.labels)
    pooled = sum_under_masks(compute_by_site(federation))
    assert min(row.columns["objects"] for row in class_results(pooled)) >= 300
    assert pooled.value() == pytest.approx(exact.map, abs=0.005)
    assert pooled.detail()["ap50"][1] == pytest.approx(exact.ap50, abs=0.005)
    assert excess_over_bounds(pooled, exact, federation.labels) <= ROUNDING


@pytest.mark.parametrize("seed", [0, 1, 2, 4, 6, 11])
def test_with_a_bin_for_each_detection_the_value_is_exact(seed):
    federation = draw_federation(seed)
    truths, detections = federation.pooled
    counts = [len(found["scores"]) for found in detections]
    logits = np.random.default_rng(seed).permutation(np.linspace(-16, 16, sum(counts)))
    for found, own in zip(detections, np.split(logits, np.cumsum(counts)[:-1]), strict=True):
        found["scores"] = 1 / (1 + np.exp(-own))
    exact = evaluate_with_pycocotools(federation.pooled, federation.labels)
    detail = mean_average_precision(truths, detections, labels=federation.labels).detail()
    assert detail["map"] == pytest.approx([exact.map] * 3, abs=ROUNDING)
    assert detail["ap50"] == pytest.approx([exact.ap50] * 3, abs=ROUNDING)


def test_the_bounds_are_the_worst_and_the_best_order_of_tied_images():
    # pycocotools ranks ties by image. Ten objects also meet its rounding of the recall 0.7.
    truths = [NODULE] * 10 + [HEALTHY] * 5
    detections = [FOUND] * 7 + [HEALTHY | {"scores": []}] * 3 + [FOUND] * 5
    low, value, high = mean_average_precision(truths, detections, labels=LABELS).detail()["map"]
    best = evaluate_with_pycocotools(ImagesOfSite(truths, detections), LABELS)
    worst = evaluate_with_pycocotools(ImagesOfSite(truths[::-1], detections[::-1]), LABELS)
    assert (low, high) == pytest.approx((worst.map, best.map), abs=ROUNDING)
    assert low < value < high


@pytest.mark.parametrize(
    ("truth", "boxes"),
    [
        (NODULE, [[20, 20, 28, 28]] * 100 + [BOX]),
        ({"boxes": [[0, 0, 8, 10], [0, 0, 10, 8]], "labels": [1, 1]}, [BOX, [0, 0, 7, 10]]),
        ({"boxes": [[0, 0, 9, 9], [0, 0, 8, 12]], "labels": [1, 1], "iscrowd": [1, 0]}, [BOX] * 3),
        ({"boxes": [[4, 4, 4, 4], BOX], "labels": [1, 1]}, [[4, 4, 4, 4], [0, 0, 8, 4]]),
    ],
    ids=["the 101st detection", "equal overlaps", "an object in a crowd", "no area"],
)
def test_boxes_are_matched_as_in_pycocotools(truth, boxes):
    found = {
        "boxes": boxes,
        "labels": [1] * len(boxes),
        "scores": np.linspace(0.9, 0.1, len(boxes)),
    }
    exact = evaluate_with_pycocotools(ImagesOfSite([truth], [found]), LABELS)
    value = mean_average_precision([truth], [found], labels=LABELS).value()
    assert value == pytest.approx(exact.map, abs=ROUNDING)


def test_coarser_bins_reveal_nothing_that_finer_ones_do_not():
    fine = sum(compute_by_site(draw_federation(1)))
    for fewer, more in pairwise(BIN_COUNTS):
        assert coarsen(coarsen(fine, more), fewer) == coarsen(fine, fewer)


def test_coarse_bins_hide_the_score_and_choose_no_best_model():
    def statistic(score):
        detections = [FOUND, FOUND | {"scores": [score]}]
        return mean_average_precision([NODULE, HEALTHY], detections, labels=LABELS)

    def inexact(statistic):
        return ClientMetrics(2, {}, statistics={"map": statistic.to_text()}).pool().inexact

    assert coarsen(statistic(0.6), 2) == coarsen(statistic(0.99), 2)
    assert (inexact(statistic(0.6)), inexact(coarsen(statistic(0.6), 2))) == ([], ["map"])


def test_batches_add_up_and_a_patient_counts_once():
    def statistic(patients, labels=LABELS):
        images = len(patients)
        return mean_average_precision(
            [NODULE] * images, [FOUND] * images, labels=labels, patients=patients
        )

    total = statistic(["a", "b"]) + statistic([]) + statistic(["a"], dict(reversed(LABELS.items())))
    assert total == statistic(["a", "b", "a"])
    nodule, cyst = class_results(total)
    assert (nodule.patients, nodule.columns["objects"], nodule.value) == (2, 3, 1)
    assert (cyst.name, cyst.value) == ("cyst", None)


def test_a_class_of_one_patient_is_withheld_with_its_confident_detection():
    def released(cysts):
        truths = [NODULE] * 5 + [{"boxes": [BOX] * cysts, "labels": [2] * cysts}]
        faint = {"boxes": [BOX, BOX], "labels": [1, 2], "scores": [0.9, 0.06]}
        last = truths[-1] | {"scores": [0.99] * cysts}
        statistic = mean_average_precision(truths, [faint] * 5 + [last], labels=LABELS)
        return withhold_rare_classes(statistic, 5)

    assert released(cysts=7).to_text() == released(cysts=0).to_text()
    assert [row.value for row in class_results(released(cysts=7))] == [1, None]


@pytest.mark.parametrize("change", [{"scores": [np.nan]}, {"boxes": [[0, 0, np.inf, 8]]}])
def test_a_diverged_model_fails(change):
    assert mean_average_precision([NODULE], [FOUND | change], labels=LABELS) is FAILED


def test_no_detections_score_0_and_the_background_is_left_out():
    background = FOUND | {"labels": [0]}
    assert mean_average_precision([NODULE], [background], labels=LABELS).value() == 0


@pytest.mark.parametrize(
    ("truths", "detections", "labels", "message"),
    [
        ([FOUND], [NODULE], LABELS, "y_pred must be a list .* scores"),
        (NODULE, FOUND, LABELS, "y_true must be a list"),
        ([NODULE] * 2, [FOUND], LABELS, "2 images"),
        ([NODULE], [FOUND], ["nodule"], "by their label"),
        ([NODULE], [FOUND], {0: "nodule"}, "not in labels"),
        ([NODULE | {"boxes": [[9, 9, 4, 4]]}], [FOUND], LABELS, "width and a height"),
        ([NODULE | {"boxes": [[0, 0, 0, 4, 4, 4]]}], [FOUND], LABELS, r"\(n, 4\)"),
        ([NODULE | {"iscrowd": [0, 0]}], [FOUND], LABELS, "its iscrowd"),
        ([NODULE], [FOUND | {"scores": [3.0]}], LABELS, "sigmoid"),
    ],
)
def test_bad_input_is_refused(truths, detections, labels, message):
    with pytest.raises(MetricInputError, match=message):
        mean_average_precision(truths, detections, labels=labels)


@pytest.mark.parametrize("bins", DETECTION_BINS.values(), ids=DETECTION_BINS)
def test_any_number_of_classes_fits_into_a_report_but_not_any_number_of_metrics(bins):
    labels = {label: str(label) for label in range(bins.max_classes)}
    text = mean_average_precision([NODULE], [FOUND], labels=labels).to_text()
    assert find_problem(UpdateReport(base="", statistics={"map": text})) == ""
    many = dict.fromkeys("abcdefg", text)
    assert "report fewer" in find_problem(UpdateReport(base="", statistics=many))


def test_detections_of_another_class_are_left_out_only_on_request():
    other = FOUND | {"labels": [7]}
    with pytest.raises(MetricInputError, match="detection has the label 7"):
        mean_average_precision([NODULE], [other], labels=LABELS)
    statistic = mean_average_precision([NODULE, other], [FOUND, other], labels=LABELS | {7: None})
    assert (statistic.value(), len(statistic.names)) == (1, len(LABELS))


@pytest.mark.parametrize("name", ["XYWH", "CXCYWH"])
def test_boxes_that_declare_another_format_are_refused(name):
    from torchvision.tv_tensors import BoundingBoxes

    boxes = BoundingBoxes([[4, 4, 8, 8]], format=name, canvas_size=(20, 20))
    with pytest.raises(MetricInputError, match=f"format {name}"):
        mean_average_precision([NODULE | {"boxes": boxes}], [FOUND], labels=LABELS)
