"""Log-likelihoods and their derivatives on the rows of one site.

They add up to those of the pooled rows.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedcore.analyses.regression.blocks import (
    LazyMatrix,
    row_blocks,
    select_rows,
    sum_groups,
    sum_powers,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Floats, Matrix, RowIndex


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
    """Return each row's log-likelihood, residual and variance in a generalized linear model with
    its canonical link.

    All arrays are float64 of shape (rows,). For ``linear``, the log-likelihood is minus half the
    squared residual.
    """
    if model == "linear":
        residual, weight = outcome - predictor, np.ones(len(outcome))
        terms = -0.5 * residual**2
    elif model == "logistic":
        # Of the less likely outcome; 1 - p would lose its digits.
        sign, odds = 2 * outcome - 1, np.exp(-np.abs(predictor))
        likely, margin = 1 / (1 + odds), sign * predictor
        residual, weight = sign * likely * np.where(margin > 0, odds, 1), odds * likely**2
        terms = np.minimum(margin, 0) - np.log1p(odds)
    else:
        from scipy.special import gammaln

        weight = np.exp(predictor)
        residual, terms = outcome - weight, outcome * predictor - weight - gammaln(outcome + 1)
    return terms, residual, weight


def glm_derivatives(model: str, design: Floats, outcome: Floats, predictor: Floats) -> Derivatives:
    """Return the derivatives of `glm_terms`. ``design`` is float64 of shape (rows, parameters)."""
    terms, residual, weight = glm_terms(model, outcome, predictor)
    return Derivatives(
        float(terms.sum()), design.T @ residual, (design.T * weight) @ design, [weight]
    )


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
    design: Matrix,
    time: Floats,
    event: Floats,
    predictor: Floats,
    strata: Iterable[NDArray[np.intp]],
    time_power: int = 0,
) -> Derivatives:
    """Return the derivatives of Cox's partial likelihood, with Efron's method for ties.

    A row is at risk up to and including its time.

    ``design`` is float64 of shape (rows, parameters); time, event (0 or 1) and the linear predictor
    are float64 of shape (rows,). ``strata`` has the integer indexes of each stratum's rows that are
    at risk at one of its events. A row's weights are its expected number of events, and the
    variance of that number. In the derivatives and the weights, each event counts
    ``time ** time_power`` times.

    References
    ----------
    Efron, The Efficiency of Cox's Likelihood Function for Censored Data, Journal of the American
    Statistical Association 72, 1977.
    """
    size = design[:0].shape[1]
    likelihood, gradient, information = 0.0, np.zeros(size), np.zeros((size, size))
    expected, variance = np.zeros((2, len(time)))
    for rows in strata:
        sets = _RiskSets(select_rows(design, rows), time[rows], event[rows], predictor[rows])
        factor = time[rows][sets.events] ** time_power
        expected[rows] = own = sets.risk * sets.accumulate(factor / sets.total)
        variance[rows] = own - sets.risk**2 * sets.accumulate(factor / sets.total**2, power=2)
        likelihood += float(sets.log_risk[sets.events].sum() - np.log(sets.total).sum())
        for block in row_blocks(len(rows)):
            information += ((x := sets.x[block]).T * own[block]) @ x
        for block, means in sets.means():
            gradient += factor[block] @ (sets.x[sets.events[block]] - means)
            information -= (means.T * factor[block]) @ means
    # Rounding noise of a row that dominates its risk sets.
    variance[variance < 1e-12 * expected] = 0
    return Derivatives(likelihood, gradient, information, [expected, variance])


def cox_scores(
    design: Matrix,
    time: Floats,
    event: Floats,
    predictor: Floats,
    strata: Iterable[NDArray[np.intp]],
) -> Floats:
    """Return each row's score residual, as float64 of shape (rows, parameters).

    The arguments are those of `cox_derivatives`.

    References
    ----------
    Lin and Wei, The Robust Inference for the Cox Proportional Hazards Model, Journal of the
    American Statistical Association 84, 1989.
    """
    scores = np.zeros((len(design), design[:0].shape[1]))
    for rows in strata:
        sets = _RiskSets(select_rows(design, rows), time[rows], event[rows], predictor[rows])
        hazard, all_means = (
            sets.accumulate(1 / sets.total),
            np.empty((len(sets.events), scores.shape[1])),
        )
        for block, means in sets.means():
            all_means[block] = means
        for block in row_blocks(len(rows)):
            scores[rows[block]] = sets.x[block]
        for column, means in enumerate(all_means.T):
            x = scores[rows, column]
            scores[rows, column] = sets.risk * (sets.accumulate(means / sets.total) - x * hazard)
            scores[rows[sets.events], column] += x[sets.events] - sets.average_ties(means)
    return scores


class _RiskSets:
    """One stratum.

    ``events`` has the rows with an event by time, and ``total`` the risk of the risk set of each.
    """

    def __init__(self, design: Matrix, time: Floats, event: Floats, predictor: Floats) -> None:
        # Shifts within a stratum cancel out, and these avoid overflow and cancellation.
        mean = sum_powers(design)[0] / len(time)
        self.x, self.log_risk = (
            LazyMatrix(len(time), lambda rows: design[rows] - mean),
            predictor - predictor.max(),
        )
        self.risk, self._died = np.exp(self.log_risk), event == 1
        self._times, self._slot = np.unique(time, return_inverse=True)
        self._order = np.argsort(self._slot, kind="stable")
        self.events = self._order[self._died[self._order]]
        self._deaths = deaths = self._slot[self.events]
        self._ties = np.bincount(deaths)[deaths]
        self._share = (np.arange(len(deaths)) - np.searchsorted(deaths, deaths)) / self._ties
        leaving, dying = (
            np.bincount(self._slot, self.risk),
            np.bincount(deaths, self.risk[self.events]),
        )
        self.total = np.cumsum(leaving[::-1])[::-1][deaths] - self._share * dying[deaths]

    def means(self) -> Iterator[tuple[slice, Floats]]:
        """Yield a block of ``events`` and the weighted means of their risk sets, of shape (events,
        parameters), for the latest first.
        """
        slots, later = self._slot[self._order], np.zeros(self.x[:0].shape[1])
        for first, stop in reversed(
            [(times.start, times.stop) for times in row_blocks(len(self._times))]
        ):
            rows, events = (
                slice(*np.searchsorted(own, [first, stop])) for own in (slots, self._deaths)
            )
            leaving = sum_groups(
                self._weighted(self._order[rows]), slots[rows] - first, stop - first
            )
            dying = sum_groups(
                self._weighted(self.events[events]), self._deaths[events] - first, stop - first
            )
            leaving[-1] += later
            at_risk = np.cumsum(leaving[::-1], axis=0)[::-1]
            later = at_risk[0]
            for block in row_blocks(events.stop, events.start):
                own = self._deaths[block] - first
                yield (
                    block,
                    (at_risk[own] - self._share[block, None] * dying[own])
                    / self.total[block, None],
                )

    def _weighted(self, chosen: NDArray[np.intp]) -> Matrix:
        def weigh(rows: RowIndex) -> Floats:
            return np.asarray(self.risk[rows, None] * self.x[rows])

        return select_rows(LazyMatrix(len(self.risk), weigh), chosen)

    def accumulate(self, values: Floats, power: int = 1) -> Floats:
        """Sum float64 of shape (events,) for each row, weighted by this power of the part of the
        row that is at risk at each event.
        """
        whole = np.bincount(self._deaths, values, len(self._times))
        gone = np.bincount(
            self._deaths, values * (1 - (1 - self._share) ** power), len(self._times)
        )
        return np.asarray(np.cumsum(whole)[self._slot] - self._died * gone[self._slot])

    def average_ties(self, values: Floats) -> Floats:
        """Replace float64 of shape (events,) with their mean over the events at the same time."""
        return np.asarray(np.bincount(self._deaths, values)[self._deaths] / self._ties)


def pack(matrix: Floats) -> Floats:
    """Return the upper triangle of a symmetric matrix of n rows, as float64 of shape (n (n + 1) /
    2,).
    """
    return matrix[np.triu_indices(len(matrix))]


def unpack(triangle: Floats, size: int) -> Floats:
    """Return the matrix that `pack` was given, as float64 of shape (size, size)."""
    matrix = np.zeros((size, size))
    matrix[np.triu_indices(size)] = triangle
    return matrix + np.triu(matrix, 1).T


def invert(matrix: Floats) -> Floats | None:
    """Return the inverse of symmetric float64 of shape (n, n), or None if it is not positive
    definite.
    """
    if not (np.diag(matrix) > 0).all():
        return None
    scale = np.sqrt(np.diag(matrix))
    try:
        root: Floats = np.linalg.inv(np.linalg.cholesky(matrix / scale / scale[:, None])) / scale
    except np.linalg.LinAlgError:
        return None
    return root.T @ root
