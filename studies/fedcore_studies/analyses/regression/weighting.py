"""The weights of the rows: a variable, or inverse probabilities from an earlier fit."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import polars as pl

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.regression.disclosure_checks import check_frame
from fedcore_studies.analyses.regression.fitted import read_fit
from fedcore_studies.analyses.regression.formula import columns_of
from fedcore_studies.analyses.regression.model_frame import ModelFrame

if TYPE_CHECKING:
    from fedcore_studies.analyses.base.analysis import Analysis
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.blocks import Floats


class RowWeighting:
    """Reads the parameters ``weights`` and ``propensity``. It is false if neither is set."""

    def __init__(self, parameters: ParameterReader, analysis: Analysis) -> None:
        self._variable = parameters.text("weights", "")
        self.columns: list[str] = []
        self.required: set[str] = set()
        has_propensity = bool(parameters.text("propensity", ""))
        if self._variable:
            if has_propensity or analysis.schema.schema.get(self._variable) != pl.Float64:
                allowed = "a number of the codebook, and cannot be combined with propensity"
                raise InvalidParameterError("weights", self._variable, allowed)
            self.columns = [self._variable]
            self.required = {self._variable}
            self.description = analysis.codebook.label(self._variable)
        elif has_propensity:
            self._fit, self._formula = read_fit(parameters, "propensity", analysis.schema_with_site)
            if self._fit.model != "logistic":
                raise InvalidParameterError("propensity", self._fit.model, "a logistic fit")
            if self._fit.is_weighted:
                allowed = "a fit without weights, since those would not be carried over"
                raise InvalidParameterError("propensity", self._fit.formula, allowed)
            if self._fit.subset and not analysis.parameters.get("subset"):
                allowed = f"fitted on all rows of this job, and not only where {self._fit.subset}"
                raise InvalidParameterError("propensity", self._fit.formula, allowed)
            self.columns = columns_of(self._formula.variables())
            for variable in self._formula.variables():
                self.required |= variable.expression.required_columns()
            self.description = (
                "the inverse probability of the observed treatment, neither stabilized nor "
                f"truncated, from the logistic model {self._fit.formula}"
            )
            if self._fit.subset:
                self.description += f", fitted where {self._fit.subset}"

    def __bool__(self) -> bool:
        return bool(self.columns)

    @np.errstate(over="ignore")
    def compute(self, rows: SiteRows) -> Floats:
        """Return float64 of shape (rows,), for rows that have the `required` variables."""
        if self._variable:
            return rows.table[self._variable].to_numpy()

        # The fit may be made up, so its formula has to pass the checks of any other.
        for variable in self._formula.variables():
            rows.compute(variable.name, variable.expression)  # raises if it is undefined
        frame = ModelFrame(rows, self._formula, "logistic")
        if not np.isin(frame.outcome, (0, 1)).all():
            raise DataRuleError("the treatment must be 0 or 1", DataRule.VALUES, "propensity")
        check_frame(frame)
        log_odds = self._fit.linear_predictor(rows, self._formula)
        weights: Floats = 1 + np.exp(np.where(frame.outcome == 1, -log_odds, log_odds))
        return weights
