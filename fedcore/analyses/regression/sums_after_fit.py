"""The sums that a site gives after the fit has converged.

`results_and_diagnostics` turns their totals into standard errors and tests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.analyses.errors import DataRule, DisclosureRiskError
from fedcore.analyses.regression.blocks import LazyMatrix, join_columns, select_rows, sum_powers
from fedcore.analyses.regression.formula import MAX_PARAMETERS
from fedcore.analyses.regression.leverage import MAX_LEVERAGE, ColumnSpace
from fedcore.analyses.regression.likelihoods import glm_terms, invert, pack
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Floats
    from fedcore.analyses.regression.likelihoods import Derivatives
    from fedcore.analyses.regression.site_model import SiteModel
    from fedcore.tasks.task import Weights

_MAX_VALUES = (MAX_PARAMETERS + 1) * (MAX_PARAMETERS + 2) // 2
"""The size of the largest derivatives. Secure aggregation adds this many values exactly."""
_MAX_STEPS = 25
"""For a site's own fit. With separation, each step is as long as the last; after about 35, rounding
would look like convergence."""


def blank_sums(name: str, size: int) -> Weights:
    """Return the zeros that a site sends if it withholds a diagnostic of a model with this many
    parameters.

    Sums are float64, and matrices are upper triangles of shape (size (size + 1) / 2,).
    ``NAME_count`` is int64 of shape (1,).

    It counts the scores for the first sum, and the site for the others:

    - ``score_products``: outer products of the scores
    - ``time_trend``: Cox's information and ``time_gradient``, with events weighted by time
    - ``time_curvature``: that information, weighted by the squared time
    - ``dispersion``: Pearson's statistic, of shape (1,)
    - ``own_fit``: 1, w, w², wb and wb² of each estimate b with the variance 1 / w
    """
    shape = {"dispersion": (1,), "own_fit": (5, size)}.get(name, (size * (size + 1) // 2,))
    sums: Weights = {name: np.zeros(shape), f"{name}_count": np.zeros(1, np.int64)}
    return sums | ({"time_gradient": np.zeros(size)} if name == "time_trend" else {})


def plan_rounds(names: Sequence[str], size: int) -> list[list[str]]:
    """Return the diagnostics of each round. With up to 80 parameters, one round has them all."""
    rounds, room = list[list[str]](), 0
    for name in names:
        values = sum(blank.size for blank in blank_sums(name, size).values())
        if values > room:
            rounds.append([])
            room = _MAX_VALUES
        rounds[-1].append(name)
        room -= values
    return rounds


def compute_sums(
    name: str, model: SiteModel, coefficients: Floats, center: Floats, standard_errors: str
) -> Weights:
    """Return a diagnostic with the shapes and dtypes of `blank_sums`.

    Raise `DeclinedError` if it must not leave the site.
    """
    count = 1
    with np.errstate(all="ignore"):
        if model.rows.is_guarded and name != "own_fit":
            model.check(model.derivatives(coefficients, center))
        if name == "score_products":
            products, count = model.score_products(coefficients, center, standard_errors)
            sums = {name: pack(products)}
        elif name == "dispersion":
            sums = {name: _pearson(model, coefficients, center)}
        elif name == "own_fit":
            sums = {name: _own_fit(model, standard_errors)}
        else:
            _check_event_times(model)
            model.check(
                found := model.derivatives(coefficients, center, 1 if name == "time_trend" else 2)
            )
            sums = {name: pack(found.information)} | (
                {"time_gradient": found.gradient} if name == "time_trend" else {}
            )
    if not all((np.abs(values) < 1e300).all() for values in sums.values()):
        raise DeclinedError("the sums overflow")
    return {**sums, f"{name}_count": np.array([count], np.int64)}


def _check_event_times(model: SiteModel) -> None:
    """Decline if the sums would give the time of one event, such as the only one in
    its category.
    """
    rows, died = model.rows, model.rows.outcome == 1
    if rows.is_guarded and died.any():
        design, time = select_rows(model.design, np.flatnonzero(died)), rows.time[died, None]
        for columns in (
            lambda block: join_columns(design[block], time[block], time[block] ** 2),
            lambda block: join_columns(design[block] * time[block], time[block]),
        ):
            ColumnSpace(LazyMatrix(len(time), columns), rows.people[died]).check(
                "the times of the events"
            )


def _pearson(model: SiteModel, coefficients: Floats, center: Floats) -> Floats:
    _, residual, variance = glm_terms(
        model.name, model.rows.outcome, model.predictor(coefficients, center)
    )
    by_person = np.bincount(model.rows.people, residual**2 / variance)
    if model.rows.is_guarded and by_person.max() > MAX_LEVERAGE * by_person.sum():
        raise DisclosureRiskError("one person dominates the residuals", DataRule.DOMINANCE)
    return np.array([by_person.sum()])


def _own_fit(model: SiteModel, standard_errors: str) -> Floats:
    """Fit the model to this site alone.

    Coefficients that it cannot estimate, such as those of absent categories, get zeros.
    """
    rows, (sums, squares) = model.rows, sum_powers(model.design)
    point, center = np.zeros((2, model.size))
    if rows.has_intercept:
        center[1:] = sums[1:] / rows.count
        point[0] = (
            np.log(rows.outcome.sum() / np.exp(rows.offset).sum())
            if model.name == "poisson"
            else -rows.offset.mean()
        )
    first = model.derivatives(point, center)
    basis, is_estimable = _estimable(first.information, squares)
    is_estimable[0] &= not rows.has_intercept  # it depends on the center
    point, found, covariance = _maximize(model, point, center, basis, first)
    model.check(found)
    if model.name == "linear" and found.likelihood >= 1e-24 * first.likelihood:
        raise DeclinedError("the site's own fit has no residuals")
    if standard_errors != "model":
        products, count = model.score_products(point, center, standard_errors)
        if count <= basis.shape[1]:
            raise DisclosureRiskError("the site has too few people for a fit of its own")
        covariance = sandwich(covariance, products, count, model.name, standard_errors)
    elif model.name == "linear":
        covariance = covariance * -2 * found.likelihood / (rows.count - basis.shape[1])
    weight = 1 / np.diag(covariance)
    return np.where(
        is_estimable, [np.ones(len(point)), weight, weight**2, weight * point, weight * point**2], 0
    )


def sandwich(
    inverse: Floats, products: Floats, count: int, model: str, standard_errors: str
) -> Floats:
    """Return the robust covariance, from the inverse information and the products of ``count``
    scores: all float64 of shape (n, n).

    The factor for few clusters is that of R's ``sandwich::vcovCL(type = "HC0")``.
    ``survival::coxph`` has none.

    References
    ----------
    Liang and Zeger, Longitudinal Data Analysis Using Generalized Linear Models, Biometrika 73,
    1986.
    """
    return (
        inverse
        @ products
        @ inverse
        * (count / (count - 1) if standard_errors == "clustered" and model != "cox" else 1)
    )


def _estimable(information: Floats, squares: Floats) -> tuple[Floats, NDArray[np.bool_]]:
    """Return a basis of the directions in which the likelihood varies, and which coefficients lie
    within them.
    """
    varies = np.diag(information) > 1e-22 * squares
    if not (np.isfinite(information).all() and varies.any()):
        raise DeclinedError("the site's own fit has nothing to estimate")
    scale = np.where(varies, np.diag(information) ** -0.5, 0)
    values, vectors = np.linalg.eigh(information * scale * scale[:, None])
    vectors = vectors[:, values > 1e-10]
    return vectors * scale[:, None], (vectors**2).sum(1) > 1 - 1e-8


def _maximize(
    model: SiteModel, point: Floats, center: Floats, basis: Floats, first: Derivatives
) -> tuple[Floats, Derivatives, Floats]:
    """Return the estimates by Newton's method within the basis, the derivatives there, and the
    inverse information.
    """
    found, length = first, 1.0
    for number in range(_MAX_STEPS):
        if (inverse := invert(basis.T @ found.information @ basis)) is None:
            break
        inverse = basis @ inverse @ basis.T
        step = inverse @ found.gradient
        if number > 0 if model.name == "linear" else step @ first.information @ step < 1e-16:
            # A direction that has lost nearly all its information predicts some rows perfectly.
            if np.trace(inverse @ first.information) > 1e9:
                break
            return point + step, found, inverse
        tried = model.derivatives(point + length * step, center)
        if np.isfinite(
            tried.information
        ).all() and tried.likelihood >= found.likelihood - 1e-9 * abs(found.likelihood):
            point, found, length = point + length * step, tried, 1.0
        else:
            length /= 4
    raise DeclinedError("the site's own fit does not converge; usually, this means separation")
