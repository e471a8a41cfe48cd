"""Compute the epsilon of DP-SGD, and the noise for a given epsilon.

Neighboring datasets differ by adding or removing one unit.

References
----------
Doroshenko, Ghazi, Kamath, Kumar and Manurangsi, Connect the Dots: Tighter Discrete Approximations
of Privacy Loss Distributions, PETS 2022, arXiv:2207.04380, as implemented by the package
dp-accounting. Its estimate is an upper bound.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import BaseModel, ConfigDict, Field

from fedcore._util.extras import install_hint
from fedcore._util.text import count
from fedcore.protocol.errors import AccountingError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

_MIN_NOISE = 0.5
"""Smallest noise multiplier. Below it, the accountant's time and memory grow quickly."""
_MAX_NOISE = 4096.0
_COARSE_GRID = 1e-3
_FINE_GRID = 1e-4
"""Spacings of the discretized privacy loss. The coarse one takes a tenth of the time."""
_MIN_LOSS_FOR_COARSE_GRID = 0.005
_MAX_STEPS = 10**6
"""Maximum number of steps in a plan. It bounds what a coordinator can make the accountant
compute."""
_RENYI_ORDERS = (2, 3, 4, 8, 16)
"""Small ones suit a large epsilon, and whole ones have a closed form."""
_TOLERANCE = 1.002
"""Tolerance of `calibrate_noise`: how much more noise than necessary it may return."""


class GaussianSteps(BaseModel):
    """Steps of the Poisson-sampled Gaussian mechanism.

    Composing steps gives a far tighter bound than adding up their epsilons.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    sampling_rate: float = Field(gt=0, le=1)
    """Probability that a given record is included in a batch."""
    noise_multiplier: float = Field(ge=_MIN_NOISE)
    """Standard deviation of the noise, divided by the sensitivity of the sum
    (`fedcore.privacy.noise.sensitivity`)."""
    steps: int = Field(ge=1)


def compute_epsilon(history: Iterable[GaussianSteps], delta: float) -> float:
    """Return the epsilon of the composition of these steps at ``delta``; 0 if there are none.

    Raises
    ------
    AccountingError
        The accountant is not installed.
    """
    # Steps of the same kind, that is with the same sampling rate and noise, are composed at once.
    step_counts: Counter[tuple[float, float]] = Counter()
    unsampled_precisions = []
    for entry in history:
        if entry.sampling_rate == 1:
            unsampled_precisions.append(entry.steps / entry.noise_multiplier**2)
        else:
            step_counts[entry.sampling_rate, entry.noise_multiplier] += entry.steps

    # Steps without sampling compose exactly to one Gaussian mechanism, whose 1 / noise**2 is the
    # sum of theirs: Dong, Roth and Su 2019, arXiv:1905.02383, corollary 3.3.
    if unsampled_precisions:
        combined_noise = math.fsum(unsampled_precisions) ** -0.5
        step_counts[1.0, combined_noise] = 1
    if not step_counts:
        return 0.0
    return _compose(tuple(step_counts.items()), delta)


@lru_cache(maxsize=4096)  # many simulated clients have the same history
def _compose(step_counts: tuple[tuple[tuple[float, float], int], ...], delta: float) -> float:
    """Return the epsilon of steps that are given as ((sampling rate, noise multiplier), count)."""
    # The grid must be finer than the privacy loss of one step, which is about rate / noise.
    smallest_loss = min(rate / noise for (rate, noise), _ in step_counts)
    grid = _COARSE_GRID if smallest_loss >= _MIN_LOSS_FOR_COARSE_GRID else _FINE_GRID
    losses = (
        _loss_of_one_step(rate, noise, grid).self_compose(steps)
        for (rate, noise), steps in step_counts
    )
    total_loss = next(losses)
    for loss in losses:
        total_loss = total_loss.compose(loss)
    return float(total_loss.get_epsilon_for_delta(delta))


def compute_renyi_epsilon(history: Iterable[GaussianSteps], delta: float) -> float:
    """Return a looser bound than `compute_epsilon`, at a cost that does not grow with epsilon.

    It uses Renyi differential privacy: Mironov, Talwar and Zhang 2019, arXiv:1908.10530.

    Raises
    ------
    AccountingError
        The accountant is not installed.
    """
    try:
        from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
        from dp_accounting.rdp import RdpAccountant
    except ImportError as error:
        raise _missing_accountant() from error

    step_counts: Counter[tuple[float, float]] = Counter()
    for entry in history:
        step_counts[entry.sampling_rate, entry.noise_multiplier] += entry.steps
    accountant = RdpAccountant(_RENYI_ORDERS)
    for (rate, noise), steps in step_counts.items():
        accountant.compose(PoissonSampledDpEvent(rate, GaussianDpEvent(noise)), steps)
    return float(accountant.get_epsilon(delta))


def _missing_accountant() -> AccountingError:
    return AccountingError(f"differential privacy needs dp-accounting; {install_hint('privacy')}")


@lru_cache(maxsize=1024)
def calibrate_noise(
    sampling_rate: float,
    steps: int,
    epsilon: float,
    delta: float,
    others: tuple[GaussianSteps, ...] = (),
) -> float:
    """Return the smallest noise multiplier for which the steps cost at most ``epsilon``.

    The budget must also cover ``others``. The result is at least 0.5, and accurate to 0.2 %.

    Raises
    ------
    AccountingError
        No amount of noise is enough, or the accountant is not installed.
    """

    def suffices(noise: float) -> bool:
        planned = GaussianSteps(sampling_rate=sampling_rate, noise_multiplier=noise, steps=steps)
        return compute_epsilon([*others, planned], delta) <= epsilon

    if steps > _MAX_STEPS or not suffices(_MAX_NOISE):
        raise AccountingError(
            f"no noise multiplier keeps {count(steps, 'step')} within epsilon {epsilon:g}; "
            "reduce rounds or epochs, or increase the batch size"
        )

    # 1. Halve the noise while it suffices. The search starts from above, because evaluating a guess
    # with far too little noise is expensive.
    enough = _MAX_NOISE
    while enough > _MIN_NOISE and suffices(enough / 2):
        enough /= 2

    # 2. Bisect the last interval on a logarithmic scale.
    lower_bound = max(enough / 2, _MIN_NOISE)
    while enough > lower_bound * _TOLERANCE:
        middle = math.sqrt(lower_bound * enough)
        if suffices(middle):
            enough = middle
        else:
            lower_bound = middle
    return enough


@lru_cache(maxsize=32)
def _loss_of_one_step(sampling_rate: float, noise_multiplier: float, grid: float) -> Any:
    """Return the privacy loss distribution of one step.

    This equals ``from_gaussian_mechanism`` of dp-accounting, which takes seconds because it loops
    over the grid in Python.
    """
    try:
        from dp_accounting.pld.pld_pmf import create_pmf_pessimistic_connect_dots_fixed_gap
        from dp_accounting.pld.privacy_loss_distribution import PrivacyLossDistribution
        from dp_accounting.pld.privacy_loss_mechanism import AdjacencyType, GaussianPrivacyLoss
    except ImportError as error:
        raise _missing_accountant() from error

    def distribution(adjacency: Any) -> Any:
        # 1. Find the grid points that cover the possible privacy losses.
        loss = GaussianPrivacyLoss(
            noise_multiplier, sampling_prob=sampling_rate, adjacency_type=adjacency
        )
        bounds = loss.connect_dots_bounds()
        first = math.floor(bounds.epsilon_lower / grid)
        last = math.ceil(bounds.epsilon_upper / grid)
        # 2. Compute delta at all of them at once.
        epsilons = np.arange(first, last + 1) * grid
        is_removal = adjacency == AdjacencyType.REMOVE
        deltas = _deltas(epsilons, sampling_rate, noise_multiplier, remove=is_removal)
        # 3. Connect the dots. The result must be dense, because a sparse distribution would compute
        # size ** steps as an integer when it is composed.
        pmf = create_pmf_pessimistic_connect_dots_fixed_gap(grid, first, last, deltas)
        return pmf.to_dense_pmf()

    removal = distribution(AdjacencyType.REMOVE)
    # Without sampling, adding a unit has the same privacy loss as removing one.
    addition = distribution(AdjacencyType.ADD) if sampling_rate < 1 else None
    return PrivacyLossDistribution(removal, addition)


def _deltas(
    epsilons: NDArray[np.float64], rate: float, noise: float, *, remove: bool
) -> NDArray[np.float64]:
    """Return the delta of one step at each epsilon, if a unit is removed or added.

    The output of a step is distributed as N(0) without the unit, and as (1 - rate) N(0) + rate N(1)
    with it, where N(m) has the mean m and the standard deviation ``noise``. Delta is the integral
    of the positive part of P - exp(epsilon) Q, where P and Q are these two densities in either
    order: Balle and Wang 2018, arXiv:1805.06530.
    """
    from scipy.special import ndtr

    # 1. Collect terms, so that the integrand is ``plus * N(1) - minus * N(0)``. If a unit is added,
    # N(0) and N(1) change places, which by symmetry gives the same integral.
    exp_epsilons = np.exp(epsilons)
    if rate == 1:
        plus = np.ones_like(exp_epsilons)
        minus = exp_epsilons
    elif remove:
        plus = np.full_like(exp_epsilons, rate)
        minus = np.expm1(epsilons) + rate  # exp(epsilon) - (1 - rate)
    else:
        plus = -np.expm1(epsilons + math.log1p(-rate))  # 1 - (1 - rate) * exp(epsilon)
        minus = rate * exp_epsilons

    # 2. The integrand is positive for outputs above 0.5 - noise * cutoff, so the integral consists
    # of the tails of N(1) and N(0) from there. `ndtr` is the standard normal distribution function.
    with np.errstate(divide="ignore", invalid="ignore"):
        cutoff = noise * np.log(plus / minus)
    deltas = plus * ndtr(cutoff + 0.5 / noise) - minus * ndtr(cutoff - 0.5 / noise)

    # 3. Unless both coefficients are positive, the integrand has the same sign everywhere.
    has_cutoff = (plus > 0) & (minus > 0)
    return np.where(has_cutoff, deltas, plus - minus).clip(0, 1)
