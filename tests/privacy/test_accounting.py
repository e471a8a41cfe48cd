"""Epsilon against a closed formula, a second accountant, and an attack."""

import math
from statistics import NormalDist

import numpy as np
import pytest
from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism

from fedcore.privacy import accounting
from fedcore.privacy.accounting import GaussianSteps, calibrate_noise, compute_epsilon
from fedcore.protocol.errors import AccountingError
from support.privacy_audit import AUDITS, measure_audit, opacus_epsilon


def steps(rate, noise, number):
    return GaussianSteps(sampling_rate=rate, noise_multiplier=noise, steps=number)


def test_without_sampling_it_is_the_analytic_gaussian_mechanism():
    """Balle and Wang, ICML 2018, arXiv:1805.06530, theorem 8."""
    epsilon = compute_epsilon([steps(1, 10, 20), steps(1, 5, 4), steps(1, 10, 28)], 1e-5)
    mu, cdf = math.sqrt(48 / 100 + 4 / 25), NormalDist().cdf
    assert (
        0.99e-5
        < cdf(mu / 2 - epsilon / mu) - math.exp(epsilon) * cdf(-mu / 2 - epsilon / mu)
        <= 1e-5
    )


@pytest.mark.integration
def test_the_noise_uses_the_budget_and_no_more():
    noise = calibrate_noise(0.1, 100, 1.0, 1e-6)
    assert 0.995 < compute_epsilon([steps(0.1, noise, 10)] * 10, 1e-6) <= 1.0


def test_a_budget_that_no_noise_keeps_is_named():
    with pytest.raises(
        AccountingError, match=r"no noise multiplier keeps 10000 steps within epsilon 0\.001"
    ):
        calibrate_noise(1.0, 10_000, 0.001, 1e-5)


@pytest.mark.integration
@pytest.mark.fresh_process
def test_with_sampling_opacus_agrees():
    history = [steps(0.01, 1.5, 500), steps(0.05, 2.0, 100)]
    assert compute_epsilon(history, 1e-5) == pytest.approx(
        opacus_epsilon(history, 1e-5) - 0.01, abs=0.002
    )


@pytest.mark.integration
@pytest.mark.fresh_process
def test_steps_with_and_without_sampling_compose():
    history = [steps(0.05, 2.0, 100), steps(1, 10, 2), steps(1, 20, 1)]
    assert compute_epsilon(history, 1e-5) == pytest.approx(
        opacus_epsilon(history, 1e-5) - 0.01, abs=0.002
    )


@pytest.mark.integration
@pytest.mark.parametrize("audit", AUDITS)
@pytest.mark.parametrize(
    ("epsilon", "trials"), [(1.0, 100), pytest.param(3.0, 4000, marks=pytest.mark.long)]
)
def test_a_planted_record_or_patient_is_found_only_without_noise(audit, epsilon, trials):
    found = measure_audit(epsilon, trials, audits=[audit], source=np.random.default_rng(0).bytes)
    assert found[f"{audit}_lower_bound"] < found["epsilon"] < found[f"{audit}_control_lower_bound"]
    if audit == "patient":
        assert found["epsilon"] < found["patient_record_unit_lower_bound"]


@pytest.mark.parametrize(
    ("rate", "noise", "number", "grid"),
    [
        (1.0, 3.0, 1, 1e-3),
        (0.999, 2.0, 3, 1e-3),
        (0.1, 0.8, 100, 1e-3),
        (0.001, 4.0, 10_000, 1e-4),
        pytest.param(0.000256, 0.5, 39_062, 1e-4, marks=pytest.mark.long),
        pytest.param(1e-5, 0.6, 10**6, 1e-4, marks=pytest.mark.long),
    ],
)
def test_the_loss_of_a_step_is_that_of_dp_accounting(rate, noise, number, grid):
    theirs = from_gaussian_mechanism(noise, sampling_prob=rate, value_discretization_interval=grid)
    ours = accounting._loss_of_one_step(rate, noise, grid)
    for side in ("_pmf_remove", "_pmf_add"):
        found, expected = (
            getattr(one, side).self_compose(number).get_epsilon_for_delta(1e-6)
            for one in (ours, theirs)
        )
        assert found == pytest.approx(expected, rel=1e-4)
