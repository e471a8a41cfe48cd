"""Metrics that are told the patient of each row."""

import numpy as np
import pytest
import torch

from fedcore import metrics
from fedcore.client.metrics import read_evaluation
from fedcore.metrics.coarse import coarsen
from fedcore.metrics.statistic import Statistic
from fedcore.protocol.interval_types import NoInterval
from fedcore.tasks import Evaluated
from support.segmented_sites import masked_sum

OF_SCORES = [
    "accuracy",
    "precision",
    "recall",
    "f1",
    "roc_auc",
    "average_precision",
    "brier_score",
    "calibration_slope",
    "calibration_intercept",
]


def draw(patients):
    random = np.random.default_rng(patients)
    labels = (random.random(patients) < 0.4).astype(int)
    return labels, 1.5 * labels - 0.8 + random.normal(size=patients)


def compute(name, labels, logits, **options):
    if name == "mean":
        return metrics.mean(logits, **options)
    if name in OF_SCORES:
        options["from_logits"] = True
    return getattr(metrics, name)(labels, logits, **options)


@pytest.mark.parametrize("name", [*OF_SCORES, "rmse", "r2", "mean"])
def test_copies_of_a_row_do_not_narrow_the_interval(name):
    labels, logits = draw(60)
    once = compute(name, labels, logits).interval()
    # Each patient's five rows are spread over the batches of one of three masked sites.
    sites = []
    for patients in np.array_split(np.arange(60), 3):
        batches = np.array_split(np.tile(patients, 5), 7)
        statistic = sum(compute(name, labels[ids], logits[ids], patients=ids) for ids in batches)
        evaluation = read_evaluation(Evaluated(100, {name: statistic}, independent=False))
        sites.append(Statistic.from_text(evaluation.statistics[name]))
    copied = masked_sum(sites).interval()
    assert (copied.low, copied.high) == pytest.approx((once.low, once.high), abs=1e-6)


def test_many_rows_of_a_few_ill_patients_count_as_those_patients():
    labels, logits = np.repeat([0, 1], [2000, 6]), np.random.default_rng(0).normal(size=2006)
    logits += labels
    rows = np.repeat(np.arange(2006), np.where(labels, 20, 1))
    once = metrics.roc_auc(labels, logits, from_logits=True).interval()
    copied = metrics.roc_auc(labels[rows], logits[rows], from_logits=True, patients=rows)
    for interval in (copied.interval(), coarsen(copied, 64).interval()):
        assert interval.high - interval.low > 0.95 * (once.high - once.low)


def test_ids_may_be_tensors_and_never_leave():
    labels, logits = draw(20)
    numbers = np.arange(20) // 4
    texts = {
        compute("accuracy", labels, logits, patients=ids).to_text()
        for ids in (numbers, torch.tensor(numbers), list(torch.tensor(numbers)), map(str, numbers))
    }
    assert len(texts) == 1


@pytest.mark.parametrize(
    "statistic",
    [
        metrics.accuracy(np.ones((20, 4), int), np.ones((20, 4), int), patients=range(20)),
        metrics.mean(range(10), patients=[0] * 10) + metrics.mean(range(10)),
    ],
    ids=["pixels", "a batch without IDs"],
)
def test_observations_of_unknown_patients_leave_no_interval(statistic):
    evaluation = read_evaluation(Evaluated(20, {"score": statistic}))
    assert evaluation.find_intervals(["score"]) == {"score": NoInterval.DEPENDENT}


def test_a_sample_without_a_missed_lesion_still_allows_for_one():
    scores = np.random.default_rng(0).normal(0.85, 0.02, (30, 1))
    for scale in (1, 100):
        interval = metrics.by_class(scale * scores, ["lesion"]).interval()
        assert interval.low < scale * 0.95 * 0.85 < scale * 0.85 < interval.high
    assert metrics.by_class(np.ones((30, 1)), ["lesion"]).interval().high == 1
