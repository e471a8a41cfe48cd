"""Log-likelihoods and their derivatives. Those of the sites add up to those of the pooled rows."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedcore_studies.analyses.regression.blocks import Floats


@dataclass(slots=True)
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
    """Return each row's log-likelihood, residual and variance, as float64 of shape (rows,).

    For ``linear``, the log-likelihood is minus half the squared residual.
    """
    if model == "linear":
        residual = outcome - predictor
        return -0.5 * residual**2, residual, np.ones(len(outcome))

    if model == "logistic":
        # Use the odds of the less likely outcome, because 1 - p would lose its digits.
        odds = np.exp(-np.abs(predictor))
        higher_probability = 1 / (1 + odds)
        sign = 2 * outcome - 1
        margin = sign * predictor
        residual = sign * higher_probability * np.where(margin > 0, odds, 1)
        return np.minimum(margin, 0) - np.log1p(odds), residual, odds * higher_probability**2

    from scipy.special import gammaln

    mean = np.exp(predictor)
    return outcome * predictor - mean - gammaln(outcome + 1), outcome - mean, mean


def pack(matrix: Floats) -> Floats:
    """Return the upper triangle of a matrix of n rows, as float64 of shape (n (n + 1) / 2,)."""
    return matrix[np.triu_indices(len(matrix))]


def unpack(triangle: Floats) -> Floats:
    """Return the symmetric matrix that `pack` was given, as float64 of shape (n, n)."""
    size = math.isqrt(2 * len(triangle))
    matrix = np.zeros((size, size))
    matrix[np.triu_indices(size)] = triangle
    return matrix + np.triu(matrix, 1).T


def invert(matrix: Floats) -> Floats | None:
    """Return the inverse of float64 of shape (n, n), or None if it is not positive definite."""
    if not (np.diag(matrix) > 0).all():
        return None
    scale = np.sqrt(np.diag(matrix))
    try:
        root: Floats = np.linalg.inv(np.linalg.cholesky(matrix / scale / scale[:, None])) / scale
    except np.linalg.LinAlgError:
        return None
    inverse: Floats = root.T @ root
    return inverse


def sandwich(inverse: Floats, products: Floats, scores: int, model: str, errors: str) -> Floats:
    """Return the robust covariance (Liang and Zeger, Biometrika 73, 1986).

    Like the inverse information and the products of the scores, it is float64 of shape (n, n).
    """
    covariance: Floats = inverse @ products @ inverse
    # R's sandwich::vcovCL(type = "HC0") has this factor, and survival::coxph has none.
    if errors == "clustered" and model != "cox":
        covariance *= scores / (scores - 1)
    return covariance
