"""Random federations of segmented cases, and the ways in which their statistics are pooled."""

import secrets
from typing import NamedTuple

import numpy as np

from fedcore import metrics
from fedcore.client.metrics import read_evaluation
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.metrics.statistic import Statistic
from fedcore.privacy.secure_aggregation.metrics import (
    hide_statistic,
    name_statistic,
    unmask_statistic,
)
from fedcore.tasks import Evaluated

FORMS = ("label maps", "one-hot", "regions")


class Case(NamedTuple):
    """Bool masks of shape (classes, height, width), without the background."""

    patient: str
    true: np.ndarray
    predicted: np.ndarray


class Federation(NamedTuple):
    form: str
    names: list[str]
    sites: list[list[Case]]
    min_counts: list[int]


def draw_federation(seed):
    """Return four sites: a large one, one without the last class, a healthy one, a small one."""
    random = np.random.default_rng(seed)
    form = FORMS[seed % len(FORMS)]
    classes = int(random.integers(1, 5))
    prevalence = random.uniform(0.15, 1, classes)
    lacks_last = prevalence * (np.arange(classes) < classes - 1)
    small = int(random.integers(2, 5))
    sites = []
    for index, (patients, rates) in enumerate(
        [(10 * small, prevalence), (2 * small, lacks_last), (small, 0), (small, prevalence)]
    ):
        cases = []
        for patient in range(patients):
            for _ in range(random.integers(1, 3)):
                has_class = random.random(classes) < rates
                cases.append(_draw_case(random, f"{index}-{patient}", has_class, form))
        sites.append([cases[row] for row in random.permutation(len(cases))])
    min_counts = random.choice([1, 1, 3, 6], len(sites)).tolist()
    return Federation(
        form, [f"organ {number}/{classes};" for number in range(classes)], sites, min_counts
    )


def _draw_case(random, patient, has_class, form):
    shape = (len(has_class), *random.integers(9, 18, 2))
    true, predicted = np.zeros((2, *shape), bool)
    for number, is_present in enumerate(has_class):
        top, left = random.integers(0, 6, 2)
        height, width = random.integers(2, 7, 2)
        true[number, top : top + height, left : left + width] = is_present
        # Some are missed, and some are false alarms.
        is_found = random.random() < (0.85 if is_present else 0.2)
        top += random.integers(0, 2)
        width += random.integers(-1, 2)
        predicted[number, top : top + height, left : left + width] = is_found
    if form != "regions":
        true, predicted = (_one_hot(_label_map(mask), len(mask))[1:] for mask in (true, predicted))
    return Case(patient, true, predicted)


def _label_map(masks):
    return (masks * np.arange(1, len(masks) + 1)[:, None, None]).max(0)


def _one_hot(label_map, classes):
    return label_map == np.arange(classes + 1)[:, None, None]


def dice_of(federation, cases):
    """Return FedCore's Dice of cases in the federation's form, given as masks or as scores."""
    names = federation.names
    true, predicted = [], []
    for case in cases:
        true_map = _label_map(case.true)
        scores = 3.0 * _one_hot(_label_map(case.predicted), len(names)) - 5
        match federation.form:
            case "label maps":
                options = {"labels": dict(enumerate(names, 1))}
                # As an integer map, as MONAI's floats with a channel, and as scores.
                labels = scores.argmax(0)
                pair = [
                    (true_map, labels),
                    (true_map[None] * 1.0, labels[None] * 1.0),
                    (true_map, scores),
                ]
                masks = pair[true_map.size % len(pair)]
            case "one-hot":
                options = {"channels": [None, *names], "from_logits": True}
                masks = _one_hot(true_map, len(names)), scores
            case "regions":
                options = {"channels": names, "from_logits": False}
                masks = case.true * 1.0, 0.2 + 0.6 * case.predicted
        true.append(masks[0])
        predicted.append(masks[1])
    return metrics.dice(true, predicted, patients=[case.patient for case in cases], **options)


def pool(federation, metric, *, masked):
    """Return the `PooledMetrics` of a function of cases, which each site calls in batches of 3."""
    evaluations = []
    for cases, min_count in zip(federation.sites, federation.min_counts, strict=True):
        statistic = sum(metric(cases[start : start + 3]) for start in range(0, len(cases), 3))
        evaluation = read_evaluation(Evaluated(len(cases), {"metric": statistic}))
        if masked:
            evaluations.append(evaluation.with_pooled_threshold(min_count))
        else:
            evaluations.append(evaluation.without_rare_classes(min_count))
    if masked:
        total = masked_sum([Statistic.from_text(one.statistics["metric"]) for one in evaluations])
        evaluations = [ClientMetrics(1, {}, statistics={"metric": total.to_text()})]
    return combine(evaluations).pool()


def masked_sum(statistics):
    """Add up statistics under masks that each site shares with the next."""
    keys = [secrets.token_bytes(32) for _ in statistics]
    hidden = [
        hide_statistic(statistic, [keys[index]], [keys[index - 1]])
        for index, statistic in enumerate(statistics)
    ]
    return unmask_statistic(name_statistic("metric", statistics[0]), hidden)


def admitted_cases(federation, number, *, masked):
    """Return the cases with a class that the sites' thresholds admit."""
    by_site = [[case for case in cases if case.true[number].any()] for cases in federation.sites]
    groups = zip(by_site, federation.min_counts, strict=True)
    if masked:
        groups = [([case for cases in by_site for case in cases], np.mean(federation.min_counts))]
    admitted = []
    for cases, min_count in groups:
        if len({case.patient for case in cases}) >= min_count:
            admitted += cases
    return admitted
