"""Compare the pooled mAP with pycocotools': ``python -m bench detection``.

Each federation has four unequal sites, 1 to 80 classes with at least 300 objects each, and untied
scores, which may crowd near 0 or 1. Bytes and times are those of the federations with 80 classes.
pycocotools evaluates only what FedCore reports: all sizes, with 100 detections for each image.
"""

from __future__ import annotations

import time
from typing import Any

from bench.harness.figures import summarize
from fedcore.metrics.coarse import choose_bins, coarsen
from fedcore.metrics.pooling import ClientMetrics
from fedcore.privacy.secure_aggregation.metrics import name_statistic, unmask_statistic
from tests.support.detections import (
    compute_by_site,
    draw_federation,
    evaluate_with_pycocotools,
    excess_over_bounds,
    hide_in_ring,
)

_MOST_CLASSES = 80
_ROUNDING = 1e-12


def measure_detection(federations: int) -> dict[str, Any]:
    """Return the worst errors of this many federations, and the costs of the largest."""
    errors = []
    costs = []
    for seed in range(federations):
        error, cost, classes = _measure_federation(seed)
        errors.append(error)
        if classes == _MOST_CLASSES:
            costs.append(cost)
    worst = {name: round(max(error[name] for error in errors), 5) for name in errors[0]}
    outside = sum(error["excess"] > _ROUNDING for error in errors)
    return {"federations": federations, "worst": worst, "outside": outside, **summarize(costs)}


def _measure_federation(seed: int) -> tuple[dict[str, float], dict[str, float], int]:
    """Return the errors, the costs and the number of classes."""
    federation = draw_federation(seed, well_filled=True)
    began = time.process_time()
    exact = evaluate_with_pycocotools(federation.pooled, federation.labels)
    evaluated = time.process_time()

    # 1. The work of all sites and of the coordinator, with fine bins and masks.
    statistics = compute_by_site(federation)
    masked = hide_in_ring(statistics)
    fine = unmask_statistic(name_statistic("map", statistics[0]), masked)
    assert fine is not None
    pooled = ClientMetrics(1, {}, statistics={"map": fine.to_text()}).pool()
    ended = time.process_time()
    cost = {
        "pycocotools_s": evaluated - began,
        "fedcore_s": ended - evaluated,
        "plain_mb": max(len(statistic.to_text()) for statistic in statistics) / 1e6,
        "masked_mb": len(masked[0]) / 1e6,
    }

    # 2. The errors, also with the coarse bins that these sites would get.
    samples = [(str(number), len(site.truths)) for number, site in enumerate(federation.sites)]
    coarse = coarsen(fine, choose_bins(samples))
    error = {
        "map": abs(pooled.values["map"] - exact.map),
        "ap50": abs(pooled.details["map"]["ap50"][1] - exact.ap50),
        "coarse_map": abs((coarse.value() or 0) - exact.map),
        "excess": max(excess_over_bounds(one, exact, federation.labels) for one in (fine, coarse)),
    }
    return error, cost, len(federation.labels)
