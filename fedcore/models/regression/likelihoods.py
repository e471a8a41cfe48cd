"""Log-likelihoods and their derivatives on the rows of one site. They add up to those of the pooled rows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from collections.abc import Iterable

Floats: TypeAlias = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Derivatives:
    """A log-likelihood and its derivatives. All arrays are float64."""

    likelihood: float
    gradient: Floats
    """Of shape (parameters,)."""
    information: Floats
    """The negative Hessian, of shape (parameters, parameters)."""
    weights: list[Floats]
    """The weights that the rows have in these sums, each of shape (rows,)."""


def glm_terms(model: str, outcome: Floats, predictor: Floats) -> tuple[Floats, Floats, Floats]:
    """Return each row's log-likelihood, residual and variance in a generalized linear model with its canonical link.

    All arrays are float64 of shape (rows,). For ``linear``, the log-likelihood is minus half the squared residual.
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
    return terms, residual, weight


def glm_derivatives(model: str, design: Floats, outcome: Floats, predictor: Floats) -> Derivatives:
    """Return the derivatives of `glm_terms`. ``design`` is float64 of shape (rows, parameters)."""
    terms, residual, weight = glm_terms(model, outcome, predictor)
    return Derivatives(float(terms.sum()), design.T @ residual, (design.T * weight) @ design, [weight])


def add_derivatives(blocks: Iterable[Derivatives]) -> Derivatives:
    """Return the `glm_derivatives` of all rows, given those of consecutive blocks."""
    terms, weights = [], []
    gradient = information = np.zeros(())
    for block in blocks:
        terms.append(block.likelihood)
        weights += block.weights
        gradient, information = gradient + block.gradient, information + block.information
    return Derivatives(float(np.sum(terms)), gradient, information, [np.concatenate(weights)])


def cox_derivatives(
    design: Floats, time: Floats, event: Floats, predictor: Floats, strata: Iterable[NDArray[np.intp]], time_power: int = 0
) -> Derivatives:
    """Return the derivatives of Cox's partial likelihood, with Efron's method for ties. A row is at risk up to and including its time.

    ``design`` is float64 of shape (rows, parameters); time, event (0 or 1) and the linear predictor are float64 of shape (rows,).
    ``strata`` has the integer indexes of each stratum's rows that are at risk at one of its events. A row's weights are its expected
    number of events, and the variance of that number. In the derivatives and the weights, each event counts ``time ** time_power`` times.

    References
    ----------
    Efron, The Efficiency of Cox's Likelihood Function for Censored Data, Journal of the American Statistical Association 72, 1977.
    """
    size = design.shape[1]
    likelihood, gradient, information = 0.0, np.zeros(size), np.zeros((size, size))
    expected, variance = np.zeros((2, len(time)))
    for rows in strata:
        sets = _RiskSets(design[rows], time[rows], event[rows], predictor[rows])
        factor = time[rows][sets.events] ** time_power
        expected[rows] = sets.risk * sets.accumulate(factor / sets.total)
        variance[rows] = expected[rows] - sets.risk**2 * sets.accumulate(factor / sets.total**2, power=2)
        likelihood += float(sets.log_risk[sets.events].sum() - np.log(sets.total).sum())
        gradient += factor @ (sets.x[sets.events] - sets.means)
        information += (sets.x.T * expected[rows]) @ sets.x - (sets.means.T * factor) @ sets.means
    variance[variance < 1e-12 * expected] = 0  # rounding noise of a row that dominates its risk sets
    return Derivatives(likelihood, gradient, information, [expected, variance])


def cox_scores(design: Floats, time: Floats, event: Floats, predictor: Floats, strata: Iterable[NDArray[np.intp]]) -> Floats:
    """Return each row's score residual, as float64 of shape (rows, parameters). The arguments are those of `cox_derivatives`.

    References
    ----------
    Lin and Wei, The Robust Inference for the Cox Proportional Hazards Model, Journal of the American Statistical Association 84, 1989.
    """
    scores = np.zeros_like(design)
    for rows in strata:
        sets = _RiskSets(design[rows], time[rows], event[rows], predictor[rows])
        hazard = sets.accumulate(1 / sets.total)
        for column, (x, means) in enumerate(zip(sets.x.T, sets.means.T, strict=True)):
            scores[rows, column] = sets.risk * (sets.accumulate(means / sets.total) - x * hazard)
            scores[rows[sets.events], column] += x[sets.events] - sets.average_ties(means)
    return scores


class _RiskSets:
    """One stratum. ``events`` has the rows with an event by time, and ``total`` and ``means`` describe the risk set of each."""

    def __init__(self, design: Floats, time: Floats, event: Floats, predictor: Floats) -> None:
        # Shifts within a stratum cancel out, and these avoid overflow and cancellation.
        self.x, self.log_risk = design - design.mean(0), predictor - predictor.max()
        self.risk, self._died = np.exp(self.log_risk), event == 1
        self._times, self._slot = np.unique(time, return_inverse=True)
        self.events = np.flatnonzero(self._died)[np.argsort(time[self._died], kind="stable")]
        self._deaths = deaths = self._slot[self.events]
        self._ties = np.bincount(deaths)[deaths]
        self._share = (np.arange(len(deaths)) - np.searchsorted(deaths, deaths)) / self._ties
        weighted = np.column_stack([self.risk, self.risk[:, None] * self.x])
        leaving, dying = np.zeros((2, len(self._times), weighted.shape[1]))
        np.add.at(leaving, self._slot, weighted)
        np.add.at(dying, deaths, weighted[self.events])
        at_risk = np.cumsum(leaving[::-1], axis=0)[::-1][deaths] - self._share[:, None] * dying[deaths]
        self.total, self.means = at_risk[:, 0], at_risk[:, 1:] / at_risk[:, :1]

    def accumulate(self, values: Floats, power: int = 1) -> Floats:
        """Sum float64 of shape (events,) for each row, weighted by this power of the part of the row that is at risk at each event."""
        whole = np.bincount(self._deaths, values, len(self._times))
        gone = np.bincount(self._deaths, values * (1 - (1 - self._share) ** power), len(self._times))
        return np.asarray(np.cumsum(whole)[self._slot] - self._died * gone[self._slot])

    def average_ties(self, values: Floats) -> Floats:
        """Replace float64 of shape (events,) with their mean over the events at the same time."""
        return np.asarray(np.bincount(self._deaths, values)[self._deaths] / self._ties)


def pack(matrix: Floats) -> Floats:
    """Return the upper triangle of a symmetric matrix of n rows, as float64 of shape (n (n + 1) / 2,)."""
    return matrix[np.triu_indices(len(matrix))]


def unpack(triangle: Floats, size: int) -> Floats:
    """Return the matrix that `pack` was given, as float64 of shape (size, size)."""
    matrix = np.zeros((size, size))
    matrix[np.triu_indices(size)] = triangle
    return matrix + np.triu(matrix, 1).T


def invert(matrix: Floats) -> Floats | None:
    """Return the inverse of symmetric float64 of shape (n, n), or None if it is not positive definite."""
    if not (np.diag(matrix) > 0).all():
        return None
    scale = np.sqrt(np.diag(matrix))
    try:
        root: Floats = np.linalg.inv(np.linalg.cholesky(matrix / scale / scale[:, None])) / scale
    except np.linalg.LinAlgError:
        return None
    return root.T @ root
