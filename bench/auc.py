"""Measure what the pooled AUC of three sites reveals, and its error:
``python -m bench auc FOLDER``, with the data of `bench.heart`.

Histograms pass through the workers' and the coordinator's secure aggregation, in one process. The
controls are the fine bins of a ``detailed`` job, and scikit-learn's exact AUC.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from bench.heart import HOSPITALS, read_hospitals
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
    from sklearn.metrics import roc_auc_score  # slow to import, and the tests do not need it

    generator = np.random.default_rng(seed)
    held = np.concatenate(
        [generator.permutation(len(y)) < round(share * len(y)) for _, y in hospitals]
    )
    site = np.repeat(np.arange(len(hospitals)), [len(y) for _, y in hospitals])[held]
    x, y = map(np.concatenate, zip(*hospitals, strict=True))
    x, weights, rounds, labels = (
        np.column_stack([x, np.ones(len(x))]),
        np.zeros(x.shape[1] + 1),
        [],
        y[held],
    )
    for _ in range(50):  # logistic regression by gradient descent, one step per round
        weights -= (
            0.5 * x[~held].T @ (1 / (1 + np.exp(-x[~held] @ weights)) - y[~held]) / np.sum(~held)
        )
        rounds.append(x[held] @ weights)
    own = [site == index for index in range(len(hospitals))]
    sites = [
        (int(rows.sum()), metrics.roc_auc(labels[rows], rounds[-1][rows], from_logits=True))
        for rows in own
    ]
    coarse, fine = (
        sum_at_sites(sites, DatasetRules()),
        sum_at_sites(sites, DatasetRules(disclosure="detailed")),
    )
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
        **{
            f"labels_known_from_{50 // step}_evaluations": _deduce(
                labels, rounds[step - 1 :: step], bins
            )
            for step in (50, 10, 1)
        },
    }


def _deduce(labels: NDArray[Any], rounds: Sequence[NDArray[Any]], bins: int) -> float:
    """Return a lower bound on the share of labels that the histograms of these logits prove to
    someone who knows all logits.

    Each bin is a linear equation in the labels. A bin that has only one class gives away all of its
    labels.
    """
    equations = []
    for logits in rounds:
        sizes = coarsen(
            metrics.roc_auc(np.zeros(len(logits)), logits, from_logits=True), bins
        ).entries
        ends = np.cumsum([size for _, size in sorted(sizes.items())])[:-1]
        for rows in np.split(np.eye(len(logits))[np.argsort(logits)], ends):
            equations += [*rows] if np.ptp(rows @ labels) == 0 else [rows.sum(0)]
    values, vectors = np.linalg.eigh(np.transpose(equations) @ np.array(equations))
    return float(np.mean(np.square(vectors[:, values < 1e-8]).sum(1) < 1e-8))
