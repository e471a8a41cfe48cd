"""Log-likelihoods and their derivatives on the rows of one site. They add up to those of the pooled rows."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from collections.abc import Iterable

Floats: TypeAlias = NDArray[np.float64]
Derivatives: TypeAlias = tuple[float, Floats, Floats, list[Floats]]
"""The log-likelihood, its gradient of shape (parameters,), its negative Hessian of shape (parameters, parameters), and the weights that the
rows have in these, each of shape (rows,)."""


def glm_derivatives(model: str, design: Floats, outcome: Floats, predictor: Floats) -> Derivatives:
    """Return the derivatives of a generalized linear model with its canonical link.

    All arrays are float64. ``design`` has the shape (rows, parameters), the outcome and the linear predictor (rows,). For ``linear``, the
    log-likelihood is minus half the residual sum of squares.
    """
    from scipy.special import expit, gammaln

    if model == "linear":
        residual, weight = outcome - predictor, np.ones(len(outcome))
        terms = -0.5 * residual**2
    elif model == "logistic":
        sign = 2 * outcome - 1  # 1 - p would lose its digits where p is close to 1
        residual, weight = sign * expit(-sign * predictor), expit(predictor) * expit(-predictor)
        terms = -np.logaddexp(0, -sign * predictor)
    else:
        weight = np.exp(predictor)
        residual, terms = outcome - weight, outcome * predictor - weight - gammaln(outcome + 1)
    return float(terms.sum()), design.T @ residual, (design.T * weight) @ design, [weight]


def cox_derivatives(design: Floats, time: Floats, event: Floats, predictor: Floats, strata: Iterable[NDArray[np.intp]]) -> Derivatives:
    """Return the derivatives of Cox's partial likelihood, with Efron's method for ties. A row is at risk up to and including its time.

    ``design`` is float64 of shape (rows, parameters); time, event (0 or 1) and the linear predictor are float64 of shape (rows,).
    ``strata`` has the integer indexes of each stratum's rows that are at risk at one of its events. A row's weights are its expected
    number of events, and the variance of that number.

    References
    ----------
    Efron, The Efficiency of Cox's Likelihood Function for Censored Data, Journal of the American Statistical Association 72, 1977.
    """
    size = design.shape[1]
    likelihood, gradient, information = 0.0, np.zeros(size), np.zeros((size, size))
    expected, variance = np.zeros((2, len(time)))
    for rows in strata:
        # Shifts within a stratum cancel out, and these avoid overflow and cancellation.
        x, log_risk, died = design[rows] - design[rows].mean(0), predictor[rows] - predictor[rows].max(), event[rows] == 1
        risk = np.exp(log_risk)
        times, slot = np.unique(time[rows], return_inverse=True)
        weighted = np.column_stack([risk, risk[:, None] * x])
        leaving, dying = np.zeros((2, len(times), 1 + size))
        np.add.at(leaving, slot, weighted)
        np.add.at(dying, slot[died], weighted[died])
        deaths = np.sort(slot[died])
        share = (np.arange(len(deaths)) - np.searchsorted(deaths, deaths)) / np.bincount(deaths)[deaths]
        at_risk = np.cumsum(leaving[::-1], axis=0)[::-1][deaths] - share[:, None] * dying[deaths]
        total, means = at_risk[:, 0], at_risk[:, 1:] / at_risk[:, :1]
        hazard = np.cumsum(np.bincount(deaths, 1 / total, len(times)))[slot] - died * np.bincount(deaths, share / total, len(times))[slot]
        likelihood += float(log_risk[died].sum() - np.log(total).sum())
        gradient += x[died].sum(0) - means.sum(0)
        information += (x.T * (risk * hazard)) @ x - means.T @ means
        tied = np.bincount(deaths, share * (2 - share) / total**2, len(times))
        squares = np.cumsum(np.bincount(deaths, 1 / total**2, len(times)))[slot] - died * tied[slot]
        expected[rows], variance[rows] = risk * hazard, risk * hazard - risk**2 * squares
    variance[variance < 1e-12 * expected] = 0  # rounding noise of a row that dominates its risk sets
    return likelihood, gradient, information, [expected, variance]
