"""The sums that a site gives after the fit has converged.

- ``score_products``: the outer products of the scores
- ``time_trend``: Cox's information and ``time_gradient``, with events weighted by their time
- ``time_curvature``: that information, weighted by the squared time
- ``dispersion``: Pearson's statistic
- ``own_fit``: 1, w, w², wb and wb² for each of the site's own estimates b with the variance 1 / w

Each comes with ``NAME_count``, which counts the scores for the first, and the site for the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    join_columns,
    select_rows,
    sum_powers,
)
from fedcore_studies.analyses.regression.design import MAX_PARAMETERS
from fedcore_studies.analyses.regression.leverage import MAX_LEVERAGE, ColumnSpace
from fedcore_studies.analyses.regression.likelihoods import (
    Derivatives,
    glm_terms,
    invert,
    pack,
    sandwich,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.regression.model_frame import ModelFrame
    from fedcore_studies.analyses.regression.site_model import SiteModel

_MAX_VALUES = (MAX_PARAMETERS + 1) * (MAX_PARAMETERS + 2) // 2
"""The size of the largest derivatives. Secure aggregation adds this many values exactly."""
_MAX_STEPS = 25
"""For a site's own fit. With separation, rounding would look like convergence after about 35."""


def blank_sums(names: Sequence[str], size: int) -> Weights:
    """Return zeros with the shapes and dtypes of these diagnostics, for this many parameters."""
    shapes = {"dispersion": (1,), "own_fit": (5, size)}
    sums: Weights = {}
    for name in names:
        sums[name] = np.zeros(shapes.get(name, size * (size + 1) // 2))
        sums[f"{name}_count"] = np.zeros(1, np.int64)
    if "time_trend" in names:
        sums["time_gradient"] = np.zeros(size)
    return sums


def plan_rounds(names: Sequence[str], size: int) -> list[list[str]]:
    """Return the diagnostics of each round. With up to 80 parameters, one round has them all."""
    rounds: list[list[str]] = []
    room = 0
    for name in names:
        values = sum(blank.size for blank in blank_sums([name], size).values())
        if values > room:
            rounds.append([])
            room = _MAX_VALUES
        rounds[-1].append(name)
        room -= values
    return rounds


@np.errstate(all="ignore")
def compute_diagnostic(
    name: str, model: SiteModel, coefficients: Floats, center: Floats, errors: str
) -> Weights:
    """Return a diagnostic with the shapes and dtypes of `blank_sums`, or raise `DeclinedError`."""
    if model.frame.is_guarded and name != "own_fit":
        model.check(model.derivatives(coefficients, center))
    sums: Weights = {f"{name}_count": np.array([1])}
    if name == "score_products":
        products, scores = model.score_products(coefficients, center, errors)
        sums = {name: pack(products), f"{name}_count": np.array([scores])}
    elif name == "dispersion":
        sums[name] = _pearson(model.frame, model.predictor(coefficients, center))
    elif name == "own_fit":
        sums[name] = _fit_alone(model, errors)
    else:
        _check_event_times(model)
        weighted = model.derivatives(coefficients, center, 1 if name == "time_trend" else 2)
        model.check(weighted)
        sums[name] = pack(weighted.information)
        if name == "time_trend":
            sums["time_gradient"] = weighted.gradient
    if overflows(sums):
        raise DeclinedError("the sums overflow")
    return sums


def overflows(sums: Weights) -> bool:
    """Return whether arrays have a value that cannot be added up."""
    return not all((np.abs(values) < 1e300).all() for values in sums.values())


def _check_event_times(model: SiteModel) -> None:
    """Decline if the sums would give the time of one event, such as the only one in a category."""
    frame = model.frame
    events = np.flatnonzero(frame.outcome)
    if not frame.is_guarded or not len(events):
        return
    design = select_rows(model.design, events)
    time = frame.time[events, None]
    for columns in (
        lambda block: join_columns(design[block], time[block], time[block] ** 2),
        lambda block: join_columns(design[block] * time[block], time[block]),
    ):
        space = ColumnSpace(LazyMatrix(len(events), columns), frame.rows.people[events])
        space.check("the times of the events")


def _pearson(frame: ModelFrame, predictor: Floats) -> Floats:
    _, residuals, variances = glm_terms(frame.model, frame.outcome, predictor)
    if frame.weights is not None:
        variances /= frame.weights
    by_person = np.bincount(frame.rows.people, residuals**2 / variances)
    if frame.is_guarded and by_person.max() > MAX_LEVERAGE * by_person.sum():
        raise DeclinedError("one person dominates the residuals")
    return np.array([by_person.sum()])


def _fit_alone(model: SiteModel, errors: str) -> Floats:
    """Fit the model to this site. What it cannot estimate, like an absent category, gets zeros."""
    frame = model.frame
    rows = len(frame.rows)
    has_intercept = not model.columns[0].factors

    # 1. Choose the start, and the directions that the site can estimate.
    sums, squares = sum_powers(model.design)
    point = np.zeros_like(sums)
    center = np.zeros_like(sums)
    if has_intercept:
        center[1:] = sums[1:] / rows
        point[0] = -frame.offset.mean()
        if frame.model == "poisson":
            point[0] = np.log(frame.outcome.sum() / np.exp(frame.offset).sum())
    first = model.derivatives(point, center)
    basis, is_estimable = _find_estimable(first.information, squares)
    is_estimable[0] &= not has_intercept  # it depends on the center
    rank = basis.shape[1]

    # 2. Find the estimates.
    point, last, covariance = _maximize_within(basis, model, point, center, first)
    model.check(last)
    if frame.model == "linear" and last.likelihood >= 1e-24 * first.likelihood:
        raise DeclinedError("the site's own fit has no residuals")

    # 3. Weight them by their precision.
    if errors != "model":
        products, scores = model.score_products(point, center, errors)
        if scores <= rank:
            raise DeclinedError("the site has too few people for a fit of its own")
        covariance = sandwich(covariance, products, scores, frame.model, errors)
    elif frame.model == "linear":
        covariance = covariance * -2 * last.likelihood / (rows - rank)
    weight = 1 / np.diag(covariance)
    moments = [np.ones_like(point), weight, weight**2, weight * point, weight * point**2]
    return np.where(is_estimable, moments, 0)


def _find_estimable(information: Floats, squares: Floats) -> tuple[Floats, NDArray[np.bool_]]:
    """Return the directions in which the likelihood varies, and which coefficients they span."""
    varies = np.diag(information) > 1e-22 * squares
    if not (np.isfinite(information).all() and varies.any()):
        raise DeclinedError("the site's own fit has nothing to estimate")
    scale = np.where(varies, np.diag(information) ** -0.5, 0)
    values, vectors = np.linalg.eigh(information * scale * scale[:, None])
    vectors = vectors[:, values > 1e-10]
    return vectors * scale[:, None], (vectors**2).sum(1) > 1 - 1e-8


def _maximize_within(
    basis: Floats, model: SiteModel, point: Floats, center: Floats, first: Derivatives
) -> tuple[Floats, Derivatives, Floats]:
    """Return the estimates by Newton's method, their derivatives, and the inverse information."""
    current = first
    length = 1.0
    for iteration in range(_MAX_STEPS):
        inverse = invert(basis.T @ current.information @ basis)
        if inverse is None:
            break
        inverse = basis @ inverse @ basis.T
        step = inverse @ current.gradient

        if model.frame.model == "linear":
            has_converged = iteration > 0  # one step solves least squares
        else:
            has_converged = bool(step @ first.information @ step < 1e-16)
        if has_converged:
            # A direction that has lost nearly all its information predicts some rows perfectly.
            if np.trace(inverse @ first.information) > 1e9:
                break
            return point + step, current, inverse

        # Take the step, or shorten it if it lowers the likelihood.
        tried = model.derivatives(point + length * step, center)
        is_higher = tried.likelihood >= current.likelihood - 1e-9 * abs(current.likelihood)
        if is_higher and np.isfinite(tried.information).all():
            point = point + length * step
            current = tried
            length = 1.0
        else:
            length /= 4
    raise DeclinedError("the site's own fit does not converge; usually, this means separation")
