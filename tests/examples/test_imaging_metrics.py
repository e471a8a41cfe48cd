"""Dice and HD95 by class equal MONAI's on the pooled cases of random federations."""

import warnings
from functools import partial

import numpy as np
import pytest

from fedcore import metrics
from support.segmented_sites import admitted_cases, dice_of, draw_federation, pool

pytestmark = pytest.mark.examples


def monai_values(case):
    """Return the Dice and the HD95 of each class, as MONAI computes them."""
    import torch

    if not hasattr(torch.jit, "interface"):  # gone in PyTorch 2.16, but MONAI 1.6.2 needs it
        torch.jit.interface = lambda code: code
    from monai.metrics import compute_dice, compute_hausdorff_distance

    predicted, true = (torch.from_numpy(mask)[None] for mask in (case.predicted, case.true))
    with warnings.catch_warnings(action="ignore"):  # of empty masks
        distances = compute_hausdorff_distance(
            predicted, true, include_background=True, percentile=95
        )
    return compute_dice(predicted, true)[0].numpy(), distances[0].numpy()


@pytest.mark.parametrize("seed", range(200))
def test_dice_and_hd95_equal_monais(seed):
    federation = draw_federation(seed)
    by_case = {id(case): monai_values(case) for cases in federation.sites for case in cases}

    def hd95_of(cases):
        # MONAI gives a false alarm an infinite distance too, so absent classes are set to NaN.
        distances = np.array([by_case[id(case)][1] for case in cases])
        is_present = np.array([case.true.any((1, 2)) for case in cases])
        patients = [case.patient for case in cases]
        values = np.where(is_present, distances, np.nan)
        return metrics.by_class(values, federation.names, patients=patients)

    for masked in (False, True):
        for position, metric in enumerate([partial(dice_of, federation), hd95_of]):
            pooled = pool(federation, metric, masked=masked)
            means = []
            for number, result in enumerate(pooled.classes["metric"]):
                cases = admitted_cases(federation, number, masked=masked)
                values = np.array([by_case[id(case)][position][number] for case in cases], float)
                missed = sum(not case.predicted[number].any() for case in cases)
                assert result.infinite == np.isinf(values).sum() == missed * position
                finite = values[~np.isinf(values)]
                if finite.size:
                    means.append(finite.mean())
                assert result.value == (pytest.approx(means[-1], abs=1e-6) if finite.size else None)
            expected = {"metric": pytest.approx(np.mean(means), abs=1e-6)} if means else {}
            assert pooled.values == expected
