"""Histograms of scores leave a site only in coarse bins, whatever the coordinator says."""

from dataclasses import replace

import numpy as np
import pytest

from fedcore import metrics
from fedcore.privacy.secure_aggregation.member import Binning
from fedcore.protocol.auth.keys import public_text
from fedcore.protocol.cohort import ORGANIZER
from fedcore.tasks import DatasetRules
from support.masked_statistics import count_alone, sum_at_sites
from support.masked_sums import Members

NAME = "statistics.roc_auc/2/score"


def sites(function=metrics.roc_auc, samples=200):
    generator = np.random.default_rng(0)
    logits = generator.normal(-0.5, 2, (3, samples))
    return [
        (samples, function(own > generator.logistic(size=samples), own, from_logits=True))
        for own in logits
    ]


@pytest.mark.parametrize("function", [metrics.roc_auc, metrics.average_precision])
def test_the_pooled_histogram_singles_out_patients_only_in_a_detailed_job(function):
    """Whoever knows the score of a patient who is alone in a bin can read the label."""
    fine, coarse = (
        sum_at_sites(sites(function), DatasetRules(disclosure=level))
        for level in ("detailed", "aggregate")
    )
    assert count_alone(fine) > 500
    assert count_alone(coarse) <= 6
    assert sum(coarse.entries.values()) == 600
    assert coarse.value() == pytest.approx(fine.value(), abs=0.01)


@pytest.mark.parametrize(("samples", "bins"), [(10, 1), (30, 5), (200, 10)])
def test_a_calibration_curve_of_few_patients_has_fewer_bins(samples, bins):
    counts = sum_at_sites(sites(metrics.calibration, samples), DatasetRules()).detail()["counts"]
    assert (len(counts), sum(counts)) == (bins, 3 * samples)


def claim(bins, *counts):
    return {"bins": {NAME: bins}, "eval_samples": dict(enumerate(counts))}


@pytest.mark.parametrize(
    ("lie", "is_unmasked"),
    [
        pytest.param(lambda _: claim(64, 200, 200, 200), True, id="the truth"),
        pytest.param(lambda _: {"bins": {}}, False, id="fine bins"),
        pytest.param(lambda _: claim(128, 200, 200, 200), False, id="too many bins"),
        pytest.param(lambda _: claim(63, 200, 200, 200), False, id="other edges"),
        pytest.param(lambda _: claim(128, 900, 900, 900), False, id="all counts"),
        pytest.param(
            lambda index: claim(128, *np.roll([200, 900, 900], index).tolist()),
            False,
            id="the counts of the others",
        ),
    ],
)
def test_a_coordinator_that_asks_for_finer_bins(lie, is_unmasked):
    assert (sum_at_sites(sites(), DatasetRules(), lie) is not None) is is_unmasked


@pytest.mark.parametrize(
    ("counts", "most"),
    [
        pytest.param(
            [50, 50, 10**6, 10**6], 16, id="one site and the organizer invent their counts"
        ),
        pytest.param([10**6] * 4, 128, id="the cap"),
    ],
)
def test_members_that_invent_their_counts(counts, most):
    members = Members(4, colluding=0)
    members.trust = replace(
        members.trust,
        roster=dict(enumerate(map(public_text, members.keys))) | {3: ORGANIZER},
        coarse=True,
    )
    members.restart(0)
    members.exchange(members.cohort())
    for bins in (most, 2 * most):
        binning = Binning(**claim(bins, *counts), own_samples=counts[0])
        assert bool(
            members.all[0].mask_metrics({NAME: sites()[0][1]}, {NAME: range(4)}, binning)
        ) is (bins == most)
