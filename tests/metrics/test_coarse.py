"""Coarse bins, and the error that they cause."""

from itertools import pairwise

import numpy as np
import pytest

from fedcore import metrics
from fedcore.metrics.coarse import BIN_COUNTS, coarsen
from fedcore.metrics.pooling import ClientMetrics


@pytest.mark.parametrize("function", [metrics.roc_auc, metrics.calibration])
@pytest.mark.parametrize("classes", [2, 3])
def test_coarser_bins_reveal_nothing_that_finer_ones_do_not(function, classes):
    generator = np.random.default_rng(0)
    fine = function(
        generator.integers(classes, size=2000),
        generator.normal(0, 3, (2000, classes)),
        from_logits=True,
    )
    for fewer, more in pairwise(BIN_COUNTS):
        assert coarsen(coarsen(fine, more), fewer) == coarsen(fine, fewer)


@pytest.mark.parametrize("function", [metrics.roc_auc, metrics.average_precision])
@pytest.mark.parametrize("prevalence", [0.1, 0.5, 0.9])
def test_the_resolution_is_the_error_of_the_best_or_the_worst_order_within_bins(
    function, prevalence
):
    generator = np.random.default_rng(0)
    labels, centers = generator.random(300) < prevalence, generator.choice([-3, -0.8, 0.8, 3], 300)
    best, worst = (
        function(labels, centers + shift * labels, from_logits=True)
        for shift in (0.5, -generator.uniform(0.1, 0.7, 300))
    )
    assert coarsen(best, 4) == coarsen(worst, 4)
    pooled = ClientMetrics(300, {}, statistics={"score": coarsen(best, 4).to_text()}).pool()
    error = max(abs(one.value() - pooled.values["score"]) for one in (best, worst))
    assert error - 1e-12 <= pooled.resolution["score"] <= 1.05 * error
