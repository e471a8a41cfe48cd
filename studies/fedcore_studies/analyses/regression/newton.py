"""Maximum likelihood by Newton's method, on the sum of the sites' derivatives."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore._util.text import first_names
from fedcore.strategy import StrategyError
from fedcore_studies.analyses.regression.likelihoods import invert, unpack

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.analysis import Steps, SumRequest
    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.design import DesignColumn, Levels

_CONVERGED = 1e-20
"""Squared length of the last step, in standard errors."""
_ROUNDING = 1e-14
"""Below this, a step that has stopped shrinking is rounding noise."""
_FLAT = 1e-8
"""Below this, the likelihood no longer rises. If the coefficients still move, they are infinite."""
_POISSON_STEPS = {1: 0.25, 2: 0.5}
"""Lengths of the first steps. A full step overshoots at an outlier, whose rate then dominates the
sums, so that its site declines."""
_COLLINEAR = 1e-10
"""Share of a column's variance that the columns before it must leave unexplained."""


class PooledDesign(NamedTuple):
    """What the first round tells about the design. Arrays are float64 of shape (parameters,)."""

    levels: Levels
    columns: list[DesignColumn]
    means: Floats
    """0 for a column that is not centered."""
    center: Floats
    """The rounded means. The sites subtract them, which keeps the equations well conditioned."""
    squares: Floats
    start: Floats
    """The coefficients of the model that has only an intercept."""
    events: int

    @property
    def is_slope(self) -> NDArray[np.bool_]:
        """Which columns are not the intercept, as bool of shape (parameters,)."""
        return np.array([bool(column.factors) for column in self.columns])


class Maximum(NamedTuple):
    """The estimates for the centered design."""

    coefficients: Floats
    inverse_information: Floats
    likelihood: float
    start_likelihood: float


def maximize(
    ask: Callable[..., SumRequest], design: PooledDesign, model: str, ridge: float
) -> Steps[Maximum]:
    """Find the estimates. ``ask(coefficients=...)`` requests the derivatives.

    Raise `StrategyError`, with the names of the columns, if they are not unique or not finite.
    """
    penalty = ridge * design.is_slope.astype(np.float64)
    point = design.start
    totals = yield ask(coefficients=point)
    if totals["overflows"].item():
        raise StrategyError(
            "the likelihood overflows; the offset must be on the scale of the linear predictor"
        )
    start_likelihood = totals["likelihood"].item()
    start_information = unpack(totals["information"]) + np.diag(penalty)
    _check_rank(start_information, design, model)

    step = np.zeros_like(point)
    last_gain = last_move = math.inf
    iteration = 0
    while True:
        # 1. Solve for the step.
        iteration += 1
        inverse = invert(unpack(totals["information"]) + np.diag(penalty))
        if inverse is None:
            raise _separation(design, step, start_information)
        gradient = totals["gradient"] - penalty * point
        step = inverse @ gradient

        # 2. Stop if it gains nothing. The information at the start measures how far it moves the
        # linear predictor, even where the likelihood has become flat.
        gain = float(step @ gradient)
        move = float(step @ start_information @ step)
        if model == "linear":
            has_converged = iteration > 1  # the second step removes the first one's rounding errors
        elif gain < _FLAT and move > max(1e4 * gain, last_move / 4):
            raise _separation(design, step, start_information)
        else:
            has_converged = gain < _CONVERGED or last_gain / 2 < gain < _ROUNDING
        if has_converged:
            return Maximum(point + step, inverse, totals["likelihood"].item(), start_likelihood)
        last_gain = gain
        last_move = move

        # 3. Take it, and halve it for as long as it lowers the likelihood.
        if model == "poisson":
            step *= _POISSON_STEPS.get(iteration, 1)
        before = _objective(totals, penalty, point)
        totals = yield ask(coefficients=point + step)
        while _objective(totals, penalty, point + step) < before - 1e-6 * (1 + abs(before)):
            if totals["overflows"].item() and model == "cox" and iteration > 5:
                # Step by step, the risks have grown further apart than floats can hold.
                raise _separation(design, step, start_information)
            step /= 2
            totals = yield ask(coefficients=point + step)
        point = point + step


def _objective(totals: Weights, penalty: Floats, point: Floats) -> float:
    if totals["overflows"].item():
        return -math.inf
    return float(totals["likelihood"].item() - 0.5 * penalty @ point**2)


def _separation(design: PooledDesign, step: Floats, information: Floats) -> StrategyError:
    moves = np.abs(step) * np.sqrt(np.diag(information)) * design.is_slope
    is_large = moves >= 0.1 * moves.max()
    names = [design.columns[index].name for index in np.argsort(-moves) if is_large[index]]
    return StrategyError(
        f"separation by {first_names(names, 5)}: the outcome of some rows is predicted perfectly, "
        "so the estimates are infinite; remove the term, merge categories, or set ridge"
    )


def _check_rank(information: Floats, design: PooledDesign, model: str) -> None:
    """Name the first column that is constant, or a linear combination of those before it."""
    # Center the columns exactly, or the intercept would be part of every combination.
    rounding = design.means - design.center
    recenter = np.eye(len(rounding)) - np.outer(~design.is_slope, rounding)
    information = recenter.T @ information @ recenter

    names = np.array([column.name for column in design.columns])
    variances = np.diag(information)
    constant = names[variances <= 1e-22 * design.squares].tolist()
    if constant:
        where = "within any site or stratum with events" if model == "cox" else "in the used rows"
        raise StrategyError(
            f"no variation in {first_names(constant, 5)} {where}; remove the term, or merge "
            "categories"
        )

    scale = np.sqrt(variances)
    correlation = information / scale / scale[:, None]
    for index in range(1, len(names)):
        slopes = np.linalg.solve(correlation[:index, :index], correlation[:index, index])
        if 1 - slopes @ correlation[:index, index] < _COLLINEAR:
            others = names[:index][np.abs(slopes) > 1e-5].tolist()
            raise StrategyError(
                f"collinear columns: {names[index]} is a linear combination of "
                f"{first_names(others, 8)}; remove one of them"
            )
