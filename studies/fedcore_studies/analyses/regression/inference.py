"""Intervals and tests from the totals of a fit.

``freedom`` has the degrees of freedom of a linear model's t and F tests, and is None otherwise.
SciPy is imported only where it is needed, since that takes longer than many a fit.
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedcore_studies.analyses.regression.blocks import Floats


def wald_columns(
    coefficients: Floats, covariance: Floats, confidence: float, freedom: int | None
) -> dict[str, Floats]:
    """Return standard errors, intervals and p-values, as float64 of shape (parameters,)."""
    errors = np.sqrt(np.diag(covariance))
    scores = np.abs(coefficients / errors)
    if freedom is None:
        quantile = NormalDist().inv_cdf((1 + confidence) / 2)
        p_values = np.array([math.erfc(score / math.sqrt(2)) for score in scores])
    else:
        from scipy.special import stdtr, stdtrit

        quantile = stdtrit(freedom, (1 + confidence) / 2)
        p_values = 2 * stdtr(freedom, -scores)
    return {
        "std_error": errors,
        "ci_low": coefficients - quantile * errors,
        "ci_high": coefficients + quantile * errors,
        "p_value": p_values,
    }


def joint_test(
    values: Floats,
    covariance: Floats,
    magnitudes: Floats,
    chosen: list[int],
    freedom: int | None = None,
) -> list[float | None]:
    """Test whether the chosen ones of float64 of shape (parameters,) have the mean 0.

    Return the statistic, its degrees of freedom and the p-value. There is no test if the covariance
    is singular, to the precision that sums of these magnitudes leave.
    """
    from scipy.special import chdtrc, fdtrc

    size = len(chosen)
    if not (magnitudes[chosen] > 0).all():
        return [None, size, None]
    scale = np.sqrt(magnitudes[chosen])
    scaled = covariance[np.ix_(chosen, chosen)] / scale / scale[:, None]
    variances, directions = np.linalg.eigh(scaled)
    if variances[0] <= 1e-10:
        return [None, size, None]
    components = values[chosen] / scale @ directions
    statistic = (components**2 / variances).sum()
    if freedom is None:
        return [statistic, size, chdtrc(size, statistic)]
    return [statistic / size, size, fdtrc(size, freedom, statistic / size)]


def compare_estimates(moments: Floats) -> list[float | None]:
    """Return the sites, Cochran's Q, its p-value, I² and DerSimonian and Laird's tau².

    ``moments`` is the total of ``own_fit`` for one coefficient, as float64 of shape (5,). See
    Higgins and Thompson, Statistics in Medicine 21, 2002.
    """
    from scipy.special import chdtrc

    sites, weights, squared_weights, estimates, squared_estimates = moments.tolist()
    if sites < 2:
        return [round(sites), None, None, None, None]
    q = max(0.0, squared_estimates - estimates**2 / weights)
    excess = q - (sites - 1)
    i_squared = tau_squared = 0.0
    if excess > 0:
        i_squared = excess / q
        tau_squared = excess / (weights - squared_weights / weights)
    return [round(sites), q, chdtrc(sites - 1, q), i_squared, tau_squared]
