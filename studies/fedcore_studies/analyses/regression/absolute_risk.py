"""A site's cumulative baseline hazard at named times, which gives a Cox model absolute risks."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.spec.sections.study import MAX_RISK_TIMES
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.errors import DataRule, DataRuleError, DisclosureRiskError
from fedcore_studies.analyses.regression.cox import RiskSets
from fedcore_studies.analyses.regression.leverage import MAX_LEVERAGE
from fedcore_studies.analyses.regression.model_frame import TIME_TOLERANCE, ModelFrame

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.formula import ModelFormula
    from fedcore_studies.analyses.regression.site_model import SiteModel


def read_times(parameters: ParameterReader, formula: ModelFormula) -> tuple[float, ...]:
    """Return the parameter ``times`` in ascending order, or raise `InvalidParameterError`."""
    text = parameters.text("times", "")
    allowed = f"up to {MAX_RISK_TIMES} positive numbers, in a cox model without strata()"
    try:
        times = sorted(set(map(float, text.replace(",", " ").split())))
    except ValueError:
        raise InvalidParameterError("times", text, allowed) from None
    if len(times) > MAX_RISK_TIMES or not all(0 < time < math.inf for time in times):
        raise InvalidParameterError("times", text, allowed)
    if times and (formula.time is None or formula.strata):
        raise InvalidParameterError("times", text, allowed, "there is no single baseline hazard")
    return tuple(times)


def check_times(frame: ModelFrame, times: Sequence[float]) -> None:
    """Raise `DataRuleError` if the hazard at these times is unknown, or would locate events."""
    variable = frame.formula.time
    assert variable is not None
    # Surv(days + 1, died) would move the times that the site has agreed to.
    if frame.is_guarded and variable.expression.operation != "<column>":
        message = f"with times, derive {variable.name} in the codebook"
        raise DisclosureRiskError(message, DataRule.STEP, variable.name)
    if frame.time.max() < times[-1] * (1 - TIME_TOLERANCE):
        message = f"the time {times[-1]:g} is beyond the site's follow-up"
        raise DataRuleError(message, DataRule.VALUES, variable.name)

    needed = frame.rows.rules.min_count
    periods = _find_periods(frame.time, times)
    for period, time in enumerate(times):
        people = frame.rows.count_people((periods == period) & (frame.outcome == 1))
        if 0 < people < needed:
            raise DisclosureRiskError(
                f"fewer than {needed} people have events in the period up to {time:g} (minCount)",
                DataRule.PERIOD,
                variable.name,
            )


@np.errstate(all="ignore")
def cumulative_hazard(model: SiteModel, predictor: Floats, times: Sequence[float]) -> Floats:
    """Return the hazard up to each time where ``predictor`` is 0, as float64 of shape (times,).

    It equals that of R's ``survfit``. Raise `DisclosureRiskError` if one person dominates a period.
    """
    frame = model.frame
    increases = np.zeros(len(times))
    for rows in frame.at_risk:
        sets = RiskSets(frame, rows, model.design, predictor)
        people = frame.rows.people[rows]
        periods = _find_periods(frame.time[rows[sets.events]], times)
        for period in range(len(times)):
            steps = sets.hazard * (periods == period)
            increases[period] = steps.sum() * np.exp(-predictor[rows].max())

            # A person takes part through their event, and through their share of the risk sets.
            by_event = np.bincount(people[sets.events], steps)
            by_risk = np.bincount(people, sets.risk * sets.accumulate(steps / sets.total))
            largest = max(by_event.max(), by_risk.max())
            if frame.is_guarded and largest > MAX_LEVERAGE * steps.sum():
                message = "one person dominates the baseline hazard"
                raise DisclosureRiskError(message, DataRule.DOMINANCE, "the baseline hazard")
    return np.cumsum(increases)


def _find_periods(values: Floats, times: Sequence[float]) -> NDArray[np.intp]:
    """Return the position of the first time that each value does not exceed."""
    return np.searchsorted(times, values * (1 - TIME_TOLERANCE))
