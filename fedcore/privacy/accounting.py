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
from functools import lru_cache, reduce
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import BaseModel, ConfigDict, Field

from fedcore._util.extras import install_hint
from fedcore._util.text import count
from fedcore.privacy.errors import AccountingError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

_MIN_NOISE, _MAX_NOISE = 0.5, 4096.0
"""Range of the noise multiplier. Below it, the accountant's time and memory grow quickly."""
_MAX_STEPS = 10**6
"""Maximum number of steps in a plan. It bounds what a coordinator can make the accountant
compute."""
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
    totals: Counter[tuple[float, float]] = Counter()
    unsampled = []
    for one in history:
        if one.sampling_rate == 1:
            unsampled.append(one.steps / one.noise_multiplier**2)
        else:
            totals[one.sampling_rate, one.noise_multiplier] += one.steps
    # These compose exactly to one Gaussian mechanism: Dong, Roth and Su 2019, arXiv:1905.02383,
    # corollary 3.3.
    if unsampled:
        totals[1.0, math.fsum(unsampled) ** -0.5] = 1
    return _compose(tuple(totals.items()), delta) if totals else 0.0


@lru_cache(maxsize=4096)  # many simulated clients have the same history
def _compose(totals: tuple[tuple[tuple[float, float], int], ...], delta: float) -> float:
    # The discretization must be finer than the privacy loss of one step, about rate / noise. The
    # coarse one takes a tenth of the time.
    grid = 1e-3 if all(rate / noise >= 0.005 for (rate, noise), _ in totals) else 1e-4
    losses = (_loss_of_one_step(*kind, grid).self_compose(steps) for kind, steps in totals)
    return float(reduce(lambda both, one: both.compose(one), losses).get_epsilon_for_delta(delta))


@lru_cache(maxsize=1024)
def calibrate_noise(
    sampling_rate: float,
    steps: int,
    epsilon: float,
    delta: float,
    others: tuple[GaussianSteps, ...] = (),
) -> float:
    """Return the smallest noise multiplier (at least 0.5, to within 0.2 %) for which the steps and
    ``others`` cost at most ``epsilon``.

    Raises
    ------
    AccountingError
        No amount of noise is enough, or the accountant is not installed.
    """

    def suffices(noise: float) -> bool:
        return (
            compute_epsilon(
                [
                    *others,
                    GaussianSteps(sampling_rate=sampling_rate, noise_multiplier=noise, steps=steps),
                ],
                delta,
            )
            <= epsilon
        )

    if steps > _MAX_STEPS or not suffices(_MAX_NOISE):
        raise AccountingError(
            f"no noise multiplier keeps {count(steps, 'step')} within epsilon {epsilon:g}; "
            "reduce rounds or epochs, or increase the batch size"
        )
    # Search from above, because evaluating a guess with far too little noise is expensive.
    enough = _MAX_NOISE
    while enough > _MIN_NOISE and suffices(enough / 2):
        enough /= 2
    low = max(enough / 2, _MIN_NOISE)
    while enough > low * _TOLERANCE:
        middle = math.sqrt(low * enough)
        low, enough = (low, middle) if suffices(middle) else (middle, enough)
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
        raise AccountingError(
            f"differential privacy needs dp-accounting; {install_hint('privacy')}"
        ) from error

    def distribution(adjacency: Any) -> Any:
        bounds = GaussianPrivacyLoss(
            noise_multiplier, sampling_prob=sampling_rate, adjacency_type=adjacency
        ).connect_dots_bounds()
        first, last = (
            math.floor(bounds.epsilon_lower / grid),
            math.ceil(bounds.epsilon_upper / grid),
        )
        deltas = _deltas(
            np.arange(first, last + 1) * grid,
            sampling_rate,
            noise_multiplier,
            remove=adjacency == AdjacencyType.REMOVE,
        )
        # A sparse distribution would compute size ** steps as an integer when it is composed.
        return create_pmf_pessimistic_connect_dots_fixed_gap(
            grid, first, last, deltas
        ).to_dense_pmf()

    return PrivacyLossDistribution(
        distribution(AdjacencyType.REMOVE),
        distribution(AdjacencyType.ADD) if sampling_rate < 1 else None,
    )


def _deltas(
    epsilons: NDArray[np.float64], rate: float, noise: float, *, remove: bool
) -> NDArray[np.float64]:
    """Return the delta of one step at each epsilon, if a unit is removed from the dataset or added
    to it.

    The outputs are N(0) without the unit, and (1 - rate) N(0) + rate N(1) with it. Collecting terms
    turns the hockey-stick divergence into the integral of the positive part of ``first`` N(1) -
    ``second`` N(0), or its mirror image: Balle and Wang 2018, arXiv:1805.06530.
    """
    from scipy.special import ndtr

    growth = np.exp(epsilons)
    if rate == 1:
        first, second = np.ones_like(growth), growth
    elif remove:
        first, second = np.full_like(growth, rate), np.expm1(epsilons) + rate
    else:
        first, second = -np.expm1(epsilons + math.log1p(-rate)), rate * growth
    with np.errstate(divide="ignore", invalid="ignore"):
        cutoff = noise * np.log(first / second)
    deltas = first * ndtr(cutoff + 0.5 / noise) - second * ndtr(cutoff - 0.5 / noise)
    return np.where((first > 0) & (second > 0), deltas, first - second).clip(0, 1)
