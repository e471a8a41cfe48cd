"""Measure what the pooled AUC of three sites reveals, and its error:
``python -m bench auc FOLDER``, with the data of `bench.evaluation.heart`.

Histograms pass through the workers' and the coordinator's secure aggregation, in one process. The
controls are the fine bins of a ``detailed`` job, and scikit-learn's exact AUC.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from scipy.special import expit
from sklearn.metrics import roc_auc_score

from bench.evaluation.heart import HOSPITALS, read_hospitals
from fedcore import metrics
from fedcore.metrics.coarse import choose_bins, coarsen
from fedcore.metrics.pooling import ClientMetrics
from fedcore.tasks import DatasetRules
from tests.support.masked_statistics import count_alone, sum_at_sites

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from numpy.typing import NDArray


def measure_auc(folder: Path, splits: int) -> dict[str, Any]:
    """Return figures over random splits of the three large hospitals, for each share of the
    patients that is held out.
    """
    hospitals = [
        (x, y)
        for name, (x, _, y) in zip(HOSPITALS, read_hospitals(folder, 0), strict=True)
        if name != "switzerland"
    ]
    result = {}
    for share in (0.1, 0.2, 0.34, 0.5):
        runs = [_measure_split(hospitals, share, seed) for seed in range(splits)]
        figures = {name: np.array([run[name] for run in runs]) for name in runs[0]}
        result[f"{share:.0%} held out"] = {
            **{
                name: {"mean": round(float(values.mean()), 4), "max": round(float(values.max()), 4)}
                for name, values in figures.items()
            },
            "splits_above_0.01": {
                name: int((figures[name] > 0.01).sum()) for name in ("alone", "error")
            },
        }
    return result


def _measure_split(
    hospitals: Sequence[tuple[NDArray[Any], NDArray[Any]]], share: float, seed: int
) -> dict[str, float]:
    # 1. Hold out a share of each hospital's patients.
    generator = np.random.default_rng(seed)
    sizes = [len(outcomes) for _, outcomes in hospitals]
    is_held = np.concatenate([generator.permutation(size) < round(share * size) for size in sizes])
    owners = np.repeat(np.arange(len(hospitals)), sizes)[is_held]
    features, outcomes = map(np.concatenate, zip(*hospitals, strict=True))
    labels = outcomes[is_held]

    # 2. Fit a logistic regression with one gradient step per round, and keep each round's logits.
    design = np.column_stack([features, np.ones(len(features))])
    training = design[~is_held]
    weights = np.zeros(design.shape[1])
    rounds = []
    for _ in range(50):
        residuals = expit(training @ weights) - outcomes[~is_held]
        weights -= 0.5 * training.T @ residuals / len(training)
        rounds.append(design[is_held] @ weights)

    # 3. Sum the sites' histograms of the last round, with coarse and with fine bins.
    sites = []
    for index in range(len(hospitals)):
        is_own = owners == index
        histogram = metrics.roc_auc(labels[is_own], rounds[-1][is_own], from_logits=True)
        sites.append((int(is_own.sum()), histogram))
    coarse = sum_at_sites(sites, DatasetRules())
    fine = sum_at_sites(sites, DatasetRules(disclosure="detailed"))
    assert coarse is not None
    assert fine is not None
    pooled = ClientMetrics(1, {}, statistics={"auc": coarse.to_text()}).pool()
    bins = choose_bins((str(index), samples) for index, (samples, _) in enumerate(sites))
    return {
        "patients": len(labels),
        "bins": bins,
        "alone": count_alone(coarse) / len(labels),
        "alone_in_fine_bins": count_alone(fine) / len(labels),
        "error": abs(pooled.values["auc"] - roc_auc_score(labels, rounds[-1])),
        "resolution": pooled.resolution["auc"],
        "labels_known_from_1_evaluations": _deduce(labels, rounds[-1:], bins),
        "labels_known_from_5_evaluations": _deduce(labels, rounds[9::10], bins),
        "labels_known_from_50_evaluations": _deduce(labels, rounds, bins),
    }


def _deduce(labels: NDArray[Any], rounds: Sequence[NDArray[Any]], bins: int) -> float:
    """Return a lower bound on the share of labels that the histograms of these logits prove to
    someone who knows all logits.

    Each bin is a linear equation in the labels. A bin that has only one class gives away all of its
    labels.
    """
    equations = []
    for logits in rounds:
        histogram = metrics.roc_auc(np.zeros(len(logits)), logits, from_logits=True)
        sizes = coarsen(histogram, bins).entries
        ends = np.cumsum([size for _, size in sorted(sizes.items())])[:-1]
        indicators = np.eye(len(logits))[np.argsort(logits)]
        for members in np.split(indicators, ends):
            has_one_class = np.ptp(members @ labels) == 0
            equations += [*members] if has_one_class else [members.sum(axis=0)]

    # A label is determined if no vector in the equations' null space changes it.
    matrix = np.array(equations)
    eigenvalues, eigenvectors = np.linalg.eigh(matrix.T @ matrix)
    null_space = eigenvectors[:, eigenvalues < 1e-8]
    is_determined = np.square(null_space).sum(axis=1) < 1e-8
    return float(is_determined.mean())
