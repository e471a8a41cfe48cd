"""The measures of one site. Each is an estimate with its variance, or NaN if it has none."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.regression.absolute_risk import cumulative_hazard
from fedcore_studies.analyses.regression.cox import cox_derivatives
from fedcore_studies.analyses.regression.likelihoods import Derivatives, glm_terms, invert
from fedcore_studies.analyses.regression.model_frame import TIME_TOLERANCE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.fitted import BaselineHazard
    from fedcore_studies.analyses.regression.model_frame import ModelFrame
    from fedcore_studies.analyses.regression.site_model import SiteModel

Estimate = tuple[float, float]
MEASURES = {
    "linear": ("calibration_slope", "calibration_intercept", "mean_squared_error"),
    "poisson": ("calibration_slope", "observed_expected", "mean_squared_error"),
    "logistic": (
        "roc_auc",
        "calibration_slope",
        "calibration_intercept",
        "observed_expected",
        "brier_score",
    ),
    "cox": ("concordance", "calibration_slope"),
}
_MAX_STEPS = 25
"""With separation, rounding would look like convergence after about 35."""


def measure(name: str, model: SiteModel, predictor: Floats) -> Estimate:
    """Return one of `MEASURES` for a linear predictor, which is float64 of shape (rows,)."""
    frame = model.frame
    ones = np.ones((len(predictor), 1))
    if name in {"roc_auc", "concordance"}:
        return _concordance(frame, predictor)
    if name == "calibration_intercept":
        return _recalibrate(model, ones, predictor)
    if name == "calibration_slope":
        score = predictor - frame.offset
        columns = score[:, None] if frame.model == "cox" else np.column_stack([score, ones])
        return _recalibrate(model, columns, frame.offset)

    _, residuals, _ = glm_terms(frame.model, frame.outcome, predictor)
    values = residuals**2
    if name == "observed_expected":
        values = frame.outcome / (frame.outcome - residuals).mean()
    return values.mean(), values.var(ddof=1) / len(values)


def compare_risks(
    model: SiteModel, predictor: Floats, baseline: BaselineHazard
) -> Iterator[Estimate]:
    """Yield observed over expected risk at each time, for float64 of shape (rows,)."""
    frame = model.frame
    cumulative_hazard(model, np.zeros_like(predictor), baseline.times)  # for its checks
    for time, hazard in zip(baseline.times, baseline.cumulative_hazard, strict=True):
        survival, variance = kaplan_meier(frame.time, frame.outcome == 1, time)
        risks = -np.expm1(-hazard * np.exp(predictor - baseline.center))
        # A chosen baseline must not turn the risks into a step at one person.
        model.check(Derivatives(0, np.zeros(0), np.zeros(0), [risks * (1 - risks)]))
        yield (1 - survival) / risks.mean(), variance / risks.mean() ** 2


def kaplan_meier(times: Floats, has_event: NDArray[np.bool_], horizon: float) -> Estimate:
    """Return the survival with Greenwood's variance, for float64 and bool of shape (rows,)."""
    event_times, events = np.unique(times[has_event], return_counts=True)
    at_risk = len(times) - np.searchsorted(np.sort(times), event_times)
    is_past = event_times * (1 - TIME_TOLERANCE) <= horizon
    survival = (1 - events / at_risk)[is_past].prod()
    greenwood = (events / at_risk / (at_risk - events))[is_past].sum()
    return survival, greenwood * survival**2


def _recalibrate(model: SiteModel, columns: Floats, offset: Floats) -> Estimate:
    """Fit these columns by Newton's method, and return the first coefficient."""
    frame = model.frame
    point = np.zeros(columns.shape[1])
    if frame.model == "poisson":
        point[-1] = np.log(frame.outcome.sum() / np.exp(offset).sum())
    for _ in range(_MAX_STEPS):
        predictor = offset + columns @ point
        if frame.model == "cox":
            sums = cox_derivatives(frame, columns, predictor, 0)
        else:
            terms, residuals, weights = glm_terms(frame.model, frame.outcome, predictor)
            information = (columns.T * weights) @ columns
            sums = Derivatives(terms.sum(), residuals @ columns, information, [weights])
        covariance = invert(sums.information)
        if covariance is None:
            break
        step = covariance @ sums.gradient
        change = (columns @ step).std() + abs((columns @ step).mean())
        if change < 1e-9 * (1 + np.abs(predictor).mean()):
            model.check(sums)
            if frame.model == "linear":
                covariance *= -2 * sums.likelihood / (len(columns) - len(point))
            return point[0], covariance[0, 0]
        # Only least squares cannot overshoot.
        point += step if frame.model == "linear" else step / max(1, change / 2)
    return np.nan, np.nan


def _concordance(frame: ModelFrame, predictor: Floats) -> Estimate:
    """Return Harrell's C with the infinitesimal jackknife, or the AUC with DeLong's variance."""
    # Rounding in the product with the coefficients must not break the tie of two equal rows.
    order = np.argsort(predictor)
    ranks = np.zeros(len(order), np.int64)
    ranks[order[1:]] = np.cumsum(np.diff(predictor[order]) > 1e-11 * np.abs(predictor).max())

    # A row that is censored at the time of an event has outlived it. An AUC has only one time.
    has_event = frame.outcome == 1
    turns = (~has_event).astype(np.int64)
    if frame.model == "cox":
        turns += 2 * np.unique(frame.time, return_inverse=True)[1]
    as_earlier = _count_pairs(frame.stratum, turns, ranks, np.ones_like(has_event))
    as_later = _count_pairs(frame.stratum, turns.max() - turns, ranks.max() - ranks, has_event)
    concordant, comparable = as_earlier * has_event + as_later

    estimate = concordant.sum() / comparable.sum()
    squares = (2 * (concordant - estimate * comparable) / comparable.sum()) ** 2
    if frame.model == "logistic":
        class_sizes = np.bincount(turns)[turns]
        squares *= class_sizes / (class_sizes - 1)
    return estimate, squares.sum()


def _count_pairs(
    strata: NDArray[Any], turns: NDArray[Any], ranks: NDArray[Any], is_partner: NDArray[np.bool_]
) -> Floats:
    """Count each row's later partners: those of a lower rank, with ties as half, and all."""
    stride = turns.max() + 1
    first_group = strata * (ranks.max() + 1)

    def count_later(groups: Any, sought: Any) -> NDArray[np.intp]:
        keys = np.sort(((first_group + groups) * stride + turns)[is_partner])
        starts = (first_group + sought) * stride
        group_ends = np.searchsorted(keys, starts + stride)
        first_later = np.searchsorted(keys, starts + turns, "right")
        return np.asarray(group_ends - first_later)

    lower = count_later(ranks, ranks) / 2
    # A lower rank has the same leading bits, and then a 0 where this one has a 1.
    for bit in range(int(ranks.max()).bit_length()):
        prefix = ranks >> bit
        lower += count_later(prefix, prefix - 1) * (prefix % 2)
    return np.array([lower, count_later(0, 0)])
