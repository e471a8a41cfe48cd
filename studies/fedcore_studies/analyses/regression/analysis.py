"""A regression: its parameters, what the sites sum, and the order of the rounds."""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.strategy import StrategyError
from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.base.analysis import Steps, site_sum
from fedcore_studies.analyses.errors import DataRule, DataRuleError, EmptySubsetError
from fedcore_studies.analyses.regression.absolute_risk import check_times, cumulative_hazard
from fedcore_studies.analyses.regression.blocks import Floats, sum_powers
from fedcore_studies.analyses.regression.design import (
    category_shape,
    choose_levels,
    list_columns,
    list_terms,
)
from fedcore_studies.analyses.regression.diagnostics import (
    blank_sums,
    compute_diagnostic,
    overflows,
    plan_rounds,
)
from fedcore_studies.analyses.regression.likelihoods import pack
from fedcore_studies.analyses.regression.newton import PooledDesign, maximize
from fedcore_studies.analyses.regression.report import RATIOS, RegressionReport
from fedcore_studies.analyses.regression.selection import select_frame
from fedcore_studies.analyses.regression.settings import RegressionSettings
from fedcore_studies.analyses.regression.site_model import SiteModel
from fedcore_studies.analyses.regression.splines import draw_splines
from fedcore_studies.analyses.regression.weight_checks import effective_size, sum_weights

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from numpy.typing import NDArray

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.base.result import AnalysisResult
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.model_frame import ModelFrame

_CONSTANT = 1e-13
"""A variance below this share of a column's mean square is rounding noise."""


class Regression(RegressionSettings):
    """Fits a linear, logistic, Poisson or Cox model (docs/reference/analyses.md).

    The model has ``coefficients`` and ``description``.
    """

    name = "regression"
    leaves = (
        "The sizes of the categories, and sums over all rows: of the model's variables, their "
        "products, and the likelihood's derivatives at coefficients that the organizer chooses."
    )

    def configure(self, parameters: ParameterReader) -> None:
        """Read the parameters, and choose the diagnostics."""
        super().configure(parameters)
        if self.weighting:
            self.leaves += (
                " The derivatives are weighted. The weights and their squares are summed."
            )
        if self.formula.start:
            self.leaves += " Whether people have overlapping rows or several events."
        if self.risk_times:
            self.leaves += f" The cumulative baseline hazard at {self.parameters['times']}."
        is_needed = {
            "score_products": self.errors != "model",
            "time_trend": self.model == "cox",
            "time_curvature": self.model == "cox",
            "dispersion": self.model == "poisson",
            "own_fit": self.by_site,
        }
        self._diagnostics = [name for name in is_needed if is_needed[name] and not self.ridge]
        self._all_columns = list_columns(self.formula, choose_levels(self.formula))
        self._site_model: SiteModel | None = None
        self._diagnosed_at: object = None

    # -- for the organizer -------------------------------------------------------------------------

    def run(self) -> Steps[AnalysisResult]:
        """Ask for the sums of the columns, then for derivatives, and then for diagnostics."""
        totals = yield self.column_sums()
        design = self._pool_design(totals)
        arguments = {"categories": np.sign(totals["categories"]), "center": design.center}

        ask = partial(self.derivatives, **arguments)
        maximum = yield from maximize(ask, design, self.model, self.ridge)

        if self.formula.start:
            self.needs_clusters = bool(totals["needs_clusters"].item())
            self.errors = self._choose_errors(needs_clusters=self.needs_clusters)
        unneeded = "score_products" if self.errors == "model" else None
        diagnostics = [name for name in self._diagnostics if name != unneeded]

        sums: Weights = {"weights": totals["weights"]} if self.weighting else {}
        if self.risk_times:
            sums |= yield self.baseline(coefficients=maximum.coefficients, **arguments)
        for names in plan_rounds(diagnostics, len(design.columns)):
            wanted = [int(name in names) for name in self._diagnostics]
            sums |= yield self.diagnostics(
                wanted=wanted, coefficients=maximum.coefficients, **arguments
            )
        return RegressionReport(self, design, maximum, sums).build()

    def _choose_errors(self, *, needs_clusters: bool) -> str:
        """Return the kind of standard errors, given what the rows have turned out to be."""
        is_weighted = "weights" in self.parameters or "propensity" in self.parameters
        if self.has_default_errors and not needs_clusters and not is_weighted:
            return "model"
        return self.errors

    def _pool_design(self, totals: Weights) -> PooledDesign:
        # 1. Drop the categories that no row has, as R does.
        levels = choose_levels(self.formula, totals["categories"])
        for variable, codes in zip(self.formula.predictors, levels, strict=True):
            if len(codes) == 1:
                category = variable.categories[codes[0]]
                raise StrategyError(f"{variable.name} is {category!r} in all used rows; remove it")
        columns = list_columns(self.formula, levels)
        kept = [self._all_columns.index(column) for column in columns]

        # 2. Check that there is something to fit.
        rows = self.account.used
        means = totals["sums"] / rows
        outcome, offset = means[-2:]
        if (self.model != "linear" and outcome == 0) or (self.model == "logistic" and outcome == 1):
            raise StrategyError(
                f"{self.formula.outcome.name} is the same in all used rows, so there is nothing to "
                f"fit ({self.account})"
            )
        needed = self.pooled_rules.min_count
        if self.weighting and effective_size(*totals["weights"]) < needed:
            raise StrategyError(f"in effect, the weights keep fewer than {needed} people")
        if rows <= len(columns) and not self.ridge:
            raise StrategyError(f"the model needs more rows than its {len(columns)} parameters")

        # 3. Center the columns, if an intercept or a baseline hazard makes up for it.
        column_means = np.zeros(len(columns))
        start = np.zeros(len(columns))
        if self.model == "cox":
            column_means = means[kept]
        elif not columns[0].factors:
            column_means[1:] = means[kept[1:]]
            start[0] = _first_intercept(self.model, outcome, offset)
        squares = totals["squares"][kept]
        center = _round_means(column_means, squares / rows)
        events = round(outcome * rows)
        return PooledDesign(levels, columns, column_means, center, squares, start, events)

    def draw(self, result: AnalysisResult) -> dict[str, Figure]:
        """Return the forest plot and any splines, unless the model has only an intercept."""
        from fedcore_studies.analyses.regression.forest_plot import draw_forest

        if not any(list_terms(self.formula)):
            return {}
        ratio = RATIOS.get(self.model)
        figures = {"forest_plot": draw_forest(result, ratio)}
        if "splines" in result.tables:
            figures |= draw_splines(result.tables["splines"], ratio)
        return figures

    # -- at a site ---------------------------------------------------------------------------------

    def create_task(self, context: Context) -> Any:
        """Create the task, and keep its log."""
        self._log = context.log
        return super().create_task(context)

    def prepare(self, rows: SiteRows) -> ModelFrame | None:
        """Return the variables of the rows that the model uses."""
        if self.errors == "clustered" and rows.cohort.ids is None:
            message = "clustered standard errors need the column of the people; set person"
            raise DataRuleError(message, DataRule.PERSON)
        try:
            frame = select_frame(rows, self.formula, self.model, self.weighting)
        except EmptySubsetError:
            if rows.rules.has_thresholds:
                raise
            return None
        if self.risk_times:
            check_times(frame, self.risk_times)
        return frame

    def _no_column_sums(self) -> Weights:
        zeros = np.zeros(len(self._all_columns) + 2)
        categories = np.zeros(category_shape(self.formula), np.int64)
        totals: Weights = {"sums": zeros, "squares": zeros, "categories": categories}
        if self.weighting:
            totals["weights"] = np.zeros(2)
        if self.formula.start:
            totals["needs_clusters"] = np.zeros(1, np.int64)
        return totals

    @site_sum(all_rows=True, zeros=_no_column_sums)
    def column_sums(self, frame: ModelFrame) -> Weights:
        """Count the categories, and sum `summed_columns` as float64 of shape (columns + 2,)."""
        sums, squares = sum_powers(frame.summed_columns(self._all_columns))
        totals: Weights = {"sums": sums, "squares": squares, "categories": frame.category_counts}
        if frame.weights is not None:
            totals["weights"] = sum_weights(frame.weights, frame.rows.people)
        if self.formula.start:
            totals["needs_clusters"] = np.array([frame.needs_clusters], np.int64)
        return totals

    def _no_derivatives(self, center: Floats, **_: Any) -> Weights:
        size = len(center)
        return {
            "likelihood": np.zeros(1),
            "gradient": np.zeros(size),
            "information": np.zeros(size * (size + 1) // 2),
            "overflows": np.zeros(1, np.int64),
        }

    @site_sum(all_rows=True, zeros=_no_derivatives)
    def derivatives(
        self, frame: ModelFrame, categories: NDArray[Any], coefficients: Floats, center: Floats
    ) -> Weights:
        """Return the log-likelihood and its derivatives for the design minus ``center``.

        That and ``coefficients`` are float64 of shape (parameters,). ``categories`` marks those
        that any site has.
        """
        model = self._find_model(frame, categories, coefficients, center)
        derivatives = model.derivatives(coefficients, center)
        model.check(derivatives)
        sums = self._no_derivatives(center)
        sums["likelihood"][0] = derivatives.likelihood
        sums["gradient"] = derivatives.gradient
        sums["information"] = pack(derivatives.information)
        if not overflows(sums):
            return sums
        # The flag would let the organizer search for a site's largest value.
        if frame.is_guarded:
            raise DeclinedError("the derivatives overflow")
        return self._no_derivatives(center) | {"overflows": np.array([1])}

    def _no_diagnostics(self, wanted: NDArray[Any], center: Floats, **_: Any) -> Weights:
        return blank_sums(
            [self._diagnostics[index] for index in np.flatnonzero(wanted)], len(center)
        )

    @site_sum(all_rows=True, zeros=_no_diagnostics)
    def diagnostics(
        self,
        frame: ModelFrame,
        wanted: NDArray[Any],
        categories: NDArray[Any],
        coefficients: Floats,
        center: Floats,
    ) -> Weights:
        """Return the marked ones of the job's diagnostics, in the form of `blank_sums`."""
        model = self._find_model(frame, categories, coefficients, center)
        if wanted.shape != (len(self._diagnostics),):
            raise DeclinedError("the job's parameters do not include what is requested")

        # Withholding a sum does not end the job, so the organizer must not be able to search for
        # the point at which it begins.
        self._fix_estimates(model, coefficients, center)

        sums = self._no_diagnostics(wanted, center)
        for index in np.flatnonzero(wanted):
            name = self._diagnostics[index]
            errors = self.errors
            if name == "own_fit":
                errors = self._choose_errors(needs_clusters=frame.needs_clusters)
            try:
                sums |= compute_diagnostic(name, model, coefficients, center, errors)
            except DeclinedError as error:
                if name == "score_products":  # without them, there are no standard errors
                    raise
                self._log(f"this site withholds the sums {name}: {error}")
        return sums

    def _no_baseline(self, **_: Any) -> Weights:
        return {"baseline": np.zeros(len(self.risk_times))}

    @site_sum(all_rows=True, zeros=_no_baseline)
    def baseline(
        self, frame: ModelFrame, categories: NDArray[Any], coefficients: Floats, center: Floats
    ) -> Weights:
        """Return people times the cumulative hazard at ``center``, as float64 of shape (times,)."""
        model = self._find_model(frame, categories, coefficients, center)
        if not self.risk_times:
            raise DeclinedError("the job's parameters do not include what is requested")
        self._fix_estimates(model, coefficients, center)
        model.check(model.derivatives(coefficients, center))
        hazard = cumulative_hazard(model, model.predictor(coefficients, center), self.risk_times)
        sums = {"baseline": frame.rows.count_people() * hazard}
        if overflows(sums):
            raise DeclinedError("the baseline hazard overflows")
        return sums

    def _fix_estimates(self, model: SiteModel, coefficients: Floats, center: Floats) -> None:
        """Decline unless all sums that follow the fit are for one set of coefficients."""
        point = (model.levels, coefficients.tolist(), center.tolist())
        if model.frame.is_guarded and self._diagnosed_at not in (None, point):
            raise DeclinedError("the diagnostics have already been given for other coefficients")
        self._diagnosed_at = point

    def _find_model(
        self, frame: ModelFrame, categories: NDArray[Any], *vectors: Floats
    ) -> SiteModel:
        """Check the arguments of a request, and return the model with its categories."""
        if categories.shape != category_shape(self.formula):
            raise DeclinedError("the request is malformed")
        levels = choose_levels(self.formula, categories)
        if self._site_model is None or self._site_model.levels != levels:
            self._site_model = SiteModel(frame, levels)
        for vector in vectors:
            if vector.shape != (len(self._site_model.columns),) or vector.dtype != np.float64:
                raise DeclinedError("the request is malformed")
        return self._site_model


def _round_means(means: Floats, mean_squares: Floats) -> Floats:
    """Round each mean to a multiple of the power of two just below its standard deviation.

    The sites receive the result. The exact mean of an interaction would give a sum of products.
    """
    variances = mean_squares - means**2
    varies = variances > _CONSTANT * mean_squares
    deviations = np.sqrt(variances[varies])
    steps = 2 ** np.floor(np.log2(deviations))

    # A constant keeps its mean, so that the fit recognizes it.
    rounded = means.copy()
    rounded[varies] = np.round(means[varies] / steps) * steps
    return rounded


def _first_intercept(model: str, outcome: float, offset: float) -> float:
    """Return the intercept that fits the mean outcome, given the mean offset or exposure."""
    if model == "poisson":
        return math.log(outcome / max(offset, 1e-300))
    if model == "logistic":
        return math.log(outcome / (1 - outcome)) - offset
    return outcome - offset
