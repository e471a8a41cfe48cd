"""The parameters of a regression."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.base.analysis import Analysis
from fedcore_studies.analyses.regression.absolute_risk import read_times
from fedcore_studies.analyses.regression.design import (
    check_design,
    list_terms,
)
from fedcore_studies.analyses.regression.formula import ModelFormula, columns_of, read_formula
from fedcore_studies.analyses.regression.selection import list_warnings
from fedcore_studies.analyses.regression.weighting import RowWeighting

if TYPE_CHECKING:
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader

MODELS = ("linear", "logistic", "poisson", "cox")


class RegressionSettings(Analysis):
    """What a regression fits. Its subclass does the fitting."""

    def configure(self, parameters: ParameterReader) -> None:
        """Read the parameters, and find every mistake in the formula."""
        self.model = parameters.choice("model", "", MODELS)
        self.formula = read_formula(parameters, self.schema_with_site, self._check_formula)
        self.weighting = RowWeighting(parameters, self)
        self.columns = list(
            dict.fromkeys(columns_of(self.formula.inputs()) + self.weighting.columns)
        )
        subset = self.formula.subset
        if subset and self.uses_site and "site" in subset.expression.columns():
            raise InvalidParameterError(
                "subset", subset.text, "without site; choose the job's sites"
            )
        self.possible_warnings = list_warnings(self.formula)
        self.risk_times = read_times(parameters, self.formula)
        self.confidence = parameters.number("confidence", 0.95, above=0, below=1)
        self.ridge = parameters.number("ridge", 0.0, at_least=0)
        self.by_site = parameters.choice("heterogeneity", "false", ("false", "true")) == "true"
        needs_clusters = self.codebook.rows_per_person == "many" and not self.ridge
        unclustered = "robust" if self.weighting and not self.ridge else "model"
        default = "clustered" if needs_clusters else unclustered
        self.errors = parameters.choice("standardErrors", default, ("model", "robust", "clustered"))
        self.has_default_errors = "standardErrors" not in self.parameters
        self.needs_clusters = True
        """False once the sites have told that the rows of a person count as independent."""
        if self.ridge and (self.errors != "model" or self.by_site):
            allowed = "0 with standardErrors or heterogeneity"
            problem = "penalized estimates have no standard errors"
            raise InvalidParameterError("ridge", f"{self.ridge:g}", allowed, problem)

    def _check_formula(self, formula: ModelFormula) -> None:
        if self.model != "cox":
            if formula.time or formula.strata:
                raise ValueError("only a cox model can have Surv() and strata()")
        elif formula.time is None:
            raise ValueError("a cox model needs Surv(time, event) on the left")
        elif "site" in columns_of(formula.variables()) and "site" not in self.schema:
            raise ValueError("a cox model is always stratified by site; remove site")
        elif [] not in list_terms(formula):
            raise ValueError("a cox model has no intercept to remove")
        check_design(formula)
