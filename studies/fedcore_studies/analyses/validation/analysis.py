"""The validation of a fitted regression. Each site computes its own figures in one round."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.base.analysis import Analysis, Steps, site_sum
from fedcore_studies.analyses.base.parameter_reader import ParameterReader
from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.regression.absolute_risk import check_times, read_times
from fedcore_studies.analyses.regression.fitted import read_fit
from fedcore_studies.analyses.regression.formula import ModelFormula, columns_of, read_formula
from fedcore_studies.analyses.regression.selection import list_warnings, select_frame
from fedcore_studies.analyses.regression.site_model import SiteModel
from fedcore_studies.analyses.validation.calibration import (
    MAX_GROUPS,
    draw_calibration,
    group_risks,
    tabulate_calibration,
)
from fedcore_studies.analyses.validation.measures import MEASURES, compare_risks, measure
from fedcore_studies.analyses.validation.pooling import HEAD, with_interval

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.model_frame import ModelFrame
    from fedcore_studies.disclosure_level import Disclosure

_DEPENDENT = "people have several rows, so there are no intervals"
_UNWEIGHTED = "the model was fitted with weights, but these measures are unweighted"
_METHODS = {
    "logistic": " The AUC has DeLong's standard error.",
    "cox": " Harrell's C has the standard error of the infinitesimal jackknife. Any observed risk "
    "is one minus the Kaplan-Meier estimate.",
}


class Validation(Analysis):
    """Measures how well the model in ``fit`` predicts (docs/guides/validation.md)."""

    name = "validation"
    by_site = True

    def configure(self, parameters: ParameterReader) -> None:
        """Read the fit, and give its formula the outcome and the subset of this job."""
        self.fit, _ = read_fit(parameters, "fit", self.schema)
        fitted_outcome, _, terms = self.fit.formula.partition("~")
        outcome = parameters.text("outcome", fitted_outcome)
        times = self.fit.baseline.times if self.fit.baseline else []
        model_parameters = ParameterReader(
            {
                "formula": f"{outcome}~{terms}",
                "subset": parameters.text("subset", self.fit.subset),
                "times": " ".join(map(str, times)),
            }
        )
        self.formula = read_formula(model_parameters, self.schema, self._check_formula)
        self.risk_times = read_times(model_parameters, self.formula)
        self.columns = columns_of(self.formula.inputs())
        self.possible_warnings = [*list_warnings(self.formula), _DEPENDENT]
        self._metrics = [*MEASURES[self.fit.model]]
        self._metrics += [f"observed_expected at {time:g}" for time in times]
        self.leaves = (
            "Your site's own number of rows, and its measures of how well a finished model "
            f"predicts, with standard errors: {', '.join(self._metrics)}."
        )

        self._has_plot = parameters.choice("calibration", "false", ("false", "true")) == "true"
        if self._has_plot and not self.fit.predicts_risks:
            allowed = "true for a logistic model, or a Cox model with times"
            raise InvalidParameterError("calibration", "true", allowed, "the fit predicts no risks")
        if self._has_plot:
            self.leaves += " Also the size, predicted risk and observed risk of up to ten groups."

    def _check_formula(self, formula: ModelFormula) -> None:
        if formula.start:
            raise ValueError("rows with a start time cannot be validated; use Surv(time, event)")
        if bool(formula.time) != (self.fit.model == "cox"):
            raise ValueError("a cox model, and no other, is validated on Surv(time, event)")
        if self.is_pooled:
            raise ValueError("a site's own figures cannot have pooled thresholds")

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals. Its sites have the role of validation sites."""
        risks = ["observed_expected"] if self.risk_times else []
        measures = (*MEASURES[self.fit.model], *risks)
        if not self._has_plot:
            return replace(super().disclosure, measures=measures)
        # The organizer chooses the model, and with it who is in which group.
        return replace(
            super().disclosure,
            base_level="detailed",
            measures=(*measures, "calibration"),
            warning="the risk groups of two similar models can differ by one person's outcome",
        )

    def prepare(self, rows: SiteRows) -> ModelFrame:
        """Return the variables of the complete rows."""
        frame = select_frame(rows, self.formula, self.fit.model)
        if not frame.outcome.any() or (frame.model == "logistic" and frame.outcome.all()):
            name = self.formula.outcome.name
            raise DataRuleError(
                f"{name} is the same in all rows; check its codes", DataRule.VALUES, name
            )
        if self.risk_times:
            check_times(frame, self.risk_times)
        if rows.count_people() < len(rows):
            rows.warnings.add(_DEPENDENT)
        return frame

    def _no_figures(self) -> Weights:
        zeros: Weights = {"figures": np.zeros((len(self.sites), len(self._metrics), 3))}
        if self._has_plot:
            zeros["calibration"] = np.zeros((len(self.sites), MAX_GROUPS, 4))
        return zeros

    @site_sum(all_rows=True, zeros=_no_figures)
    @np.errstate(all="ignore")
    def performance(self, frame: ModelFrame) -> Weights:
        """Return rows, estimates and standard errors, as float64 of shape (sites, metrics, 3).

        For a calibration plot, also return `group_risks`.
        """
        # A measure at chosen coefficients is a sum like those of a fit, so it has their checks.
        model = SiteModel(frame, self.fit.find_levels(self.formula))
        coefficients = np.array(self.fit.coefficients)
        center = np.zeros_like(coefficients)
        model.check(model.derivatives(coefficients, center))
        predictor = model.predictor(coefficients, center)
        estimates = [measure(name, model, predictor) for name in MEASURES[frame.model]]
        if self.fit.baseline:
            estimates += compare_risks(model, predictor, self.fit.baseline)

        sums = self._no_figures()
        for cells, (value, variance) in zip(
            sums["figures"][frame.rows.site], estimates, strict=True
        ):
            has_error = np.isfinite(variance) and _DEPENDENT not in frame.rows.warnings
            if np.isfinite(value):
                cells[:] = [len(frame.rows), value, np.sqrt(variance) if has_error else 0]
        if self._has_plot:
            sums["calibration"][frame.rows.site] = group_risks(frame, predictor, self.fit.baseline)
        return sums

    def run(self) -> Steps[AnalysisResult]:
        """Ask for the figures, and add their intervals."""
        totals = yield self.performance()
        rows = []
        warnings = [_UNWEIGHTED] if self.fit.is_weighted else []
        for site, figures in zip(self.sites, totals["figures"].tolist(), strict=True):
            for metric, (size, value, error) in zip(self._metrics, figures, strict=True):
                if size:
                    rows.append([site, round(size), metric, *with_interval(metric, value, error)])
                else:
                    rows.append([site, None, metric, None, None, None, None])
                    warnings.append(f"{metric} cannot be estimated at {site}")
        table = ResultTable(title="Performance, with 95% intervals", head=HEAD, rows=rows)
        subset = f" where {self.formula.subset.text}" if self.formula.subset else ""
        result = AnalysisResult(
            title=f"Validation for {self.formula.label_outcome(self.codebook)}",
            methods=(
                f"The {self.fit.model} model {self.fit.formula} was applied without refitting to "
                f"the complete rows of {', '.join(self.sites)}{subset}. Intervals are symmetric "
                "in the logit of a proportion, and in the logarithm of a ratio or a mean squared "
                "error." + _METHODS.get(self.fit.model, "")
            ),
            tables={"performance": table},
            warnings=warnings,
        )
        if self._has_plot:
            self._add_calibration(result, totals)
        return result

    def _add_calibration(self, result: AnalysisResult, totals: Weights) -> None:
        table = tabulate_calibration(self.sites, totals["calibration"], self.fit.baseline)
        result.tables["calibration"] = table
        result.methods += (
            " For the calibration plot, each site's rows were grouped by tenths of predicted risk, "
            "and groups with too few people, events or follow-up were merged with a neighbor."
        )
        for site in self.sites:
            if site not in table.column("site"):
                result.warnings.append(f"{site} has too little data for the calibration plot")

    def draw(self, result: AnalysisResult) -> dict[str, Figure]:
        """Return a forest plot if there are several sites, and any calibration plot."""
        figures = {}
        rows = result.tables["performance"].rows
        if len(rows) > len(self._metrics):
            figures["forest_plot"] = self._draw_forest(rows)
        calibration = result.tables.get("calibration")
        if calibration is not None and calibration.rows:
            figures["calibration_plot"] = draw_calibration(calibration)
        return figures

    def _draw_forest(self, rows: list[Any]) -> Figure:
        """Return a figure with a panel for each measure."""
        from matplotlib.figure import Figure

        figure = Figure(
            figsize=(7, 0.6 * len(self._metrics) + 0.25 * len(rows)), layout="constrained"
        )
        panels = figure.subplot_mosaic([[metric] for metric in self._metrics])
        for site, _, metric, value, _, low, high in reversed(rows):
            panels[metric].plot([low, value, high], [site] * 3, "s-C0", markevery=[1])
            panels[metric].set(xlabel=metric, ymargin=0.2)
        return figure
