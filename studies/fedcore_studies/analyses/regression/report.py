"""The tables, the Methods paragraph and the model of a regression that has converged."""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.strategy import StrategyError
from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.regression.fitted import BaselineHazard, FittedModel
from fedcore_studies.analyses.regression.formula import columns_of
from fedcore_studies.analyses.regression.inference import (
    compare_estimates,
    joint_test,
    wald_columns,
)
from fedcore_studies.analyses.regression.likelihoods import sandwich, unpack
from fedcore_studies.analyses.regression.splines import contrast_spline
from fedcore_studies.analyses.regression.weight_checks import effective_size

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.design import DesignColumn
    from fedcore_studies.analyses.regression.newton import Maximum, PooledDesign
    from fedcore_studies.analyses.regression.settings import RegressionSettings

RATIOS = {"logistic": "odds_ratio", "poisson": "rate_ratio", "cox": "hazard_ratio"}
_ERRORS = {
    "model": "model-based",
    "robust": "robust (HC0)",
    "clustered": "robust, clustered by person",
}
_FEW_CLUSTERS = 40
_OVERDISPERSED = 1.2
"""Above this dispersion, the standard errors should be at least a tenth larger."""


class RegressionReport:
    """Builds the result from the estimates, and the totals of the diagnostics."""

    def __init__(
        self, analysis: RegressionSettings, design: PooledDesign, maximum: Maximum, sums: Weights
    ) -> None:
        self._analysis = analysis
        self._formula = analysis.formula
        self._label = analysis.codebook.label
        self._design = design
        self._maximum = maximum
        self._sums = sums
        self._baseline = self._average_baseline() if analysis.risk_times else None
        self._residual_freedom = analysis.account.used - len(design.columns)
        self._outcome = self._formula.label_outcome(analysis.codebook)
        self._facts: dict[str, Any] = {}
        self._tables: dict[str, ResultTable] = {}
        self._warnings: list[str] = []
        self._terms: dict[str, list[int]] = {}
        for index, column in enumerate(design.columns):
            self._terms.setdefault(column.term, []).append(index)

    def build(self) -> AnalysisResult:
        """Return the result. Raise `StrategyError` if there are no valid standard errors."""
        analysis = self._analysis
        self._describe_rows()

        # The intercept has made up for the center.
        center = self._design.center
        uncenter = np.eye(len(center)) - np.outer(~self._design.is_slope, center)
        coefficients = uncenter @ self._maximum.coefficients
        estimates = {"coefficient": coefficients}
        model = {"coefficients": coefficients, "description": self._describe_model()}
        private_tables = {}

        # Penalized estimates are biased, so the usual intervals and tests would be wrong.
        if analysis.ridge:
            self._facts["ridge penalty"] = analysis.ridge
        else:
            self._describe_likelihood()
            covariance = uncenter @ self._centered_covariance() @ uncenter.T
            estimates |= self._test_estimates(coefficients, covariance)
            # Its inverse gives the sums of products, one of which can be a single person's value.
            private_tables["covariance"] = self._tabulate_covariance(covariance)
        if self._has_sums("the test of proportional hazards", "time_trend", "time_curvature"):
            self._test_proportional_hazards()
        if self._has_sums("the check for overdispersion", "dispersion"):
            self._check_dispersion()
        if analysis.by_site:
            self._compare_sites()
        self._tabulate_baseline()

        title = f"{analysis.model.capitalize()} regression of {self._outcome}"
        if analysis.model == "cox":
            title += f", stratified by {self._facts['stratified by']}"
        facts = [list(fact) for fact in self._facts.items()]
        tables = {
            "coefficients": self._tabulate_estimates(estimates),
            "fit": ResultTable(title="Fit", head=["quantity", "value"], rows=facts),
            **self._tables,
        }
        return AnalysisResult(
            title=title,
            methods=self._write_methods(title),
            tables=tables,
            private_tables=private_tables,
            warnings=self._warnings,
            model=model,
            fit=self._describe_fit(coefficients),
        )

    def _describe_fit(self, coefficients: Floats) -> FittedModel:
        predictors = zip(self._formula.predictors, self._design.levels, strict=True)
        return FittedModel(
            model=self._analysis.model,
            subset=self._analysis.parameters.get("subset", ""),
            is_weighted=bool(self._analysis.weighting),
            formula=self._analysis.parameters["formula"],
            levels=[
                [variable.categories[code] for code in codes] for variable, codes in predictors
            ],
            coefficients=coefficients.tolist(),
            baseline=self._baseline,
        )

    def _describe_rows(self) -> None:
        analysis = self._analysis
        account = analysis.account
        self._facts = {
            "model": analysis.model,
            "outcome": self._outcome,
            "sites": account.sites,
            "rows": account.used,
            "people": account.people,
            "rows with missing values, dropped": account.incomplete,
        }
        if analysis.model == "cox":
            strata = [self._label(variable.name) for variable in self._formula.strata]
            self._facts["stratified by"] = " and ".join(["site", *strata])
        if analysis.model != "linear":
            events = self._design.events
            needed = analysis.pooled_rules.min_cell_count
            is_small = 0 < events < needed or 0 < account.used - events < needed
            self._facts["events"] = "withheld" if is_small else events
        ignores_people = analysis.errors == "robust" or (
            analysis.errors == "model" and analysis.needs_clusters
        )
        if analysis.weighting:
            self._facts["effective number of people"] = effective_size(*self._sums["weights"])
        if account.people < account.used and ignores_people and not analysis.ridge:
            self._warnings.append(
                "people have several rows, but the standard errors treat the rows as independent"
            )

    def _describe_likelihood(self) -> None:
        likelihood = self._maximum.likelihood
        if self._analysis.model == "linear":
            squared_residuals = -2 * likelihood
            total_squares = -2 * self._maximum.start_likelihood
            if squared_residuals <= 1e-24 * total_squares:
                raise StrategyError(
                    f"the terms determine {self._outcome} exactly; is the outcome among them?"
                )
            variance = squared_residuals / self._residual_freedom
            self._facts["residual standard deviation"] = math.sqrt(variance)
            if not self._formula.offsets and not self._analysis.weighting:
                self._facts["R squared"] = 1 - squared_residuals / total_squares
            rows = self._analysis.account.used
            likelihood = -rows / 2 * (math.log(2 * math.pi * squared_residuals / rows) + 1)
        if not self._analysis.weighting:  # otherwise it is not the likelihood of any model
            self._facts["log-likelihood"] = likelihood
            self._facts["AIC"] = 2 * len(self._design.columns) - 2 * likelihood
        self._facts["standard errors"] = _ERRORS[self._analysis.errors]

    def _centered_covariance(self) -> Floats:
        analysis = self._analysis
        inverse = self._maximum.inverse_information
        model_based = inverse
        if analysis.model == "linear":
            model_based = inverse * (-2 * self._maximum.likelihood / self._residual_freedom)
        if analysis.errors == "model":
            return model_based

        scores = self._sums["score_products_count"].item()
        if scores <= len(inverse):
            raise StrategyError("clustered standard errors need more people than parameters")
        if scores < _FEW_CLUSTERS:
            self._warnings.append(
                f"with only {scores} independent observations, robust standard errors tend to be "
                "too small"
            )
        products = unpack(self._sums["score_products"])
        robust = sandwich(inverse, products, scores, analysis.model, analysis.errors)
        vanishes = np.diag(robust) < 1e-10 * np.diag(model_based)
        if vanishes.any():
            raise StrategyError(
                f"the robust standard error of {self._design.columns[vanishes.argmax()].name} is "
                "0, as for a category of one person; merge categories"
            )
        return robust

    def _tabulate_covariance(self, covariance: Floats) -> ResultTable:
        names = [column.name for column in self._design.columns]
        rows = [[name, *values] for name, values in zip(names, covariance, strict=True)]
        return ResultTable(title="Covariance", head=["term", *names], rows=rows)

    def _test_estimates(self, coefficients: Floats, covariance: Floats) -> dict[str, Floats]:
        """Add the tests of whole terms. Return the tests of the coefficients."""
        analysis = self._analysis
        freedom = None
        if analysis.model == "linear":
            is_clustered = analysis.errors == "clustered"
            freedom = analysis.account.people - 1 if is_clustered else self._residual_freedom
        rows = []
        for term, chosen in self._terms.items():
            if len(chosen) > 1:
                test = joint_test(coefficients, covariance, np.diag(covariance), chosen, freedom)
                rows.append([term, self._label_term(term), *test])
        for index, variable in enumerate(self._formula.predictors):
            for part, chosen in self._find_spline_parts(index).items():
                test = joint_test(coefficients, covariance, np.diag(covariance), chosen, freedom)
                rows.append(
                    [f"{variable.name}, {part}", f"{self._label(variable.name)}, {part}", *test]
                )
        self._tabulate_splines(coefficients, covariance, freedom)
        head = ["f_statistic" if freedom else "chi_squared", "degrees_of_freedom", "p_value"]
        self._add_tests("joint_tests", "Tests of whole terms", head, rows)
        return wald_columns(coefficients, covariance, analysis.confidence, freedom)

    def _find_spline_parts(self, index: int) -> dict[str, list[int]]:
        """Return the columns for the tests of a spline. As in rms, they include interactions."""
        columns = self._design.columns
        codes = {
            position: dict(column.factors)[index]
            for position, column in enumerate(columns)
            if index in column.predictors
        }
        nonlinear = [position for position, code in codes.items() if isinstance(code, tuple)]
        if not nonlinear:
            return {}
        if any(len(columns[position].factors) > 1 for position in codes):
            return {"with interactions": list(codes), "nonlinear": nonlinear}
        return {"nonlinear": nonlinear}

    @np.errstate(invalid="ignore")  # the reference has no p-value
    def _tabulate_splines(
        self, coefficients: Floats, covariance: Floats, freedom: int | None
    ) -> None:
        confidence = self._analysis.confidence
        columns = self._design.columns
        rows = []
        for index, variable in enumerate(self._formula.predictors):
            if not variable.knots or not any(column.predictors == [index] for column in columns):
                continue
            values, contrasts = contrast_spline(columns, index, variable.knots)
            effects = contrasts @ coefficients
            limits = wald_columns(
                effects, contrasts @ covariance @ contrasts.T, confidence, freedom
            )
            label = self._label(variable.name)
            if "with interactions" in self._find_spline_parts(index):
                label += " (interacting variables at their reference, or 0)"
            curve = zip(values, effects, limits["ci_low"], limits["ci_high"], strict=True)
            rows += [[label, np.median(variable.knots), *point] for point in curve]
        if rows:
            title = f"Effect between the outer knots ({100 * confidence:g}% CI)"
            head = ["label", "reference", "value", "effect", "ci_low", "ci_high"]
            self._tables["splines"] = ResultTable(
                title=title, head=head, rows=rows, is_printed=False
            )

    def _has_sums(self, subject: str, *names: str) -> bool:
        """Return whether these sums were requested and all sites gave them. Warn if not all did."""
        if names[0] not in self._sums:
            return False
        answers = min(self._sums[f"{name}_count"].item() for name in names)
        missing = self._analysis.account.sites - answers
        if missing:
            self._warnings.append(
                f"{subject} is left out: {count(missing, 'site')} withheld sums that one person "
                "would dominate"
            )
        return not missing

    def _test_proportional_hazards(self) -> None:
        """Test for effects that are linear in time (Grambsch and Therneau, Biometrika 81, 1994)."""
        trend = unpack(self._sums["time_trend"])
        curvature = unpack(self._sums["time_curvature"])
        variance = curvature - trend @ self._maximum.inverse_information @ trend
        rows = []
        for term, chosen in [*self._terms.items(), ("all terms", list(range(len(trend))))]:
            test = joint_test(self._sums["time_gradient"], variance, np.diag(curvature), chosen)
            rows.append([term, self._label_term(term), *test])
        head = ["chi_squared", "degrees_of_freedom", "p_value"]
        self._add_tests("proportional_hazards", "Tests of proportional hazards", head, rows)

    def _check_dispersion(self) -> None:
        from scipy.special import chdtrc

        pearson = self._sums["dispersion"].item()
        dispersion = pearson / self._residual_freedom
        self._facts["dispersion"] = dispersion
        is_significant = chdtrc(self._residual_freedom, pearson) < 0.05
        if self._analysis.errors == "model" and dispersion > _OVERDISPERSED and is_significant:
            self._warnings.append(
                f"the counts are overdispersed ({dispersion:.2f}), so the intervals are too "
                "narrow; set standardErrors: robust"
            )

    def _compare_sites(self) -> None:
        rows = [
            [column.name, self._label_column(column), *compare_estimates(moments)]
            for column, moments in zip(self._design.columns, self._sums["own_fit"].T, strict=True)
            if column.factors
        ]
        head = ["sites", "q", "p_value", "i_squared", "tau_squared"]
        self._add_tests("heterogeneity", "Heterogeneity between the sites", head, rows)
        missing = self._analysis.account.sites - self._sums["own_fit_count"].item()
        if missing:
            self._warnings.append(
                f"the heterogeneity leaves out {count(missing, 'site')} whose own fit failed or "
                "was withheld"
            )

    def _average_baseline(self) -> BaselineHazard:
        """Return the sites' mean cumulative hazard, and the linear predictor at which it holds."""
        coefficients = self._maximum.coefficients
        hazard_at_center = self._sums["baseline"] / self._analysis.account.people
        # Move it from the rounded center to the means.
        hazard_ratio = np.exp((self._design.means - self._design.center) @ coefficients)
        return BaselineHazard(
            times=list(self._analysis.risk_times),
            cumulative_hazard=(hazard_at_center * hazard_ratio).tolist(),
            center=float(self._design.means @ coefficients),
        )

    def _tabulate_baseline(self) -> None:
        if baseline := self._baseline:
            for name in self._formula.outcome.expression.columns():
                if len(categories_of(self._analysis.schema[name])) > 2:
                    self._warnings.append(
                        f"the other kinds of {name} count as censored; if they prevent the event, "
                        "the absolute risks are too high"
                    )
            hazards = zip(baseline.times, baseline.cumulative_hazard, strict=True)
            self._tables["baseline"] = ResultTable(
                title="Baseline survival",
                head=["time", "cumulative_hazard", "survival"],
                rows=[[time, hazard, math.exp(-hazard)] for time, hazard in hazards],
                notes=[f"It holds at a linear predictor of {baseline.center:.6g}."],
            )

    def _add_tests(self, name: str, title: str, head: list[str], rows: list[list[Any]]) -> None:
        if rows:
            self._tables[name] = ResultTable(title=title, head=["term", "label", *head], rows=rows)

    @np.errstate(over="ignore")
    def _tabulate_estimates(self, estimates: dict[str, Floats]) -> ResultTable:
        ratio = RATIOS.get(self._analysis.model)
        title = (ratio or "coefficient").replace("_", " ").capitalize() + "s"
        if ratio:
            estimates[ratio] = np.exp(estimates["coefficient"])
        if "ci_low" in estimates:
            title += f" ({100 * self._analysis.confidence:g}% CI)"
            if ratio:
                estimates["ratio_ci_low"] = np.exp(estimates["ci_low"])
                estimates["ratio_ci_high"] = np.exp(estimates["ci_high"])
        rows = [
            [column.name, self._label_column(column), *values]
            for column, *values in zip(self._design.columns, *estimates.values(), strict=True)
        ]
        return ResultTable(
            title=title,
            head=["term", "label", *estimates],
            rows=rows,
            notes=self._note_categories(),
        )

    def _note_categories(self) -> list[str]:
        notes = []
        for variable, codes in zip(self._formula.predictors, self._design.levels, strict=True):
            label = self._label(variable.name)
            if codes:
                notes.append(f"The reference of {label} is {variable.categories[codes[0]]}.")
            if variable.knots:
                knots = ", ".join(f"{knot:.15g}" for knot in variable.knots)
                notes.append(f"{label} is a restricted cubic spline with knots at {knots}.")
            if variable.name == "site" and not self._analysis.uses_site:
                notes.append("The term site is the codebook's variable of that name.")
            unused = [name for code, name in enumerate(variable.categories) if code not in codes]
            if unused:
                notes.append(
                    f"Categories of {label} without rows were dropped: {', '.join(unused)}."
                )
        return notes

    def _label_term(self, term: str) -> str:
        if term not in self._terms:
            return term
        column = self._design.columns[self._terms[term][0]]
        return self._label_column(column, with_categories=False)

    def _label_column(self, column: DesignColumn, *, with_categories: bool = True) -> str:
        labels = []
        for index, code in column.factors:
            variable = self._formula.predictors[index]
            label = self._label(variable.name)
            if with_categories and variable.knots:
                number = variable.knots.index(code[1]) + 2 if isinstance(code, tuple) else 1
                label += f": spline term {number}"
            elif with_categories and isinstance(code, int):
                label += f": {variable.categories[code]}"
            labels.append(label)
        return " \N{MULTIPLICATION SIGN} ".join(labels) or column.name

    def _write_methods(self, title: str) -> str:
        analysis = self._analysis
        formula = self._formula
        terms = [self._label_term(term) for term in self._terms]
        terms += [f"the offset {self._label(offset.name)}" for offset in formula.offsets]
        likelihood = "partial likelihood" if formula.time else "likelihood"
        sentences = [
            f"{title}: the model was fitted to the complete rows by maximum {likelihood}.",
            "The sites contributed only sums, which give the estimates of the pooled rows.",
            f"The terms were {'; '.join(terms)}.",
            *self._note_categories(),
        ]
        if analysis.weighting:
            sentences.append(f"The rows were weighted by {analysis.weighting.description}.")
            sentences.append("The weights were treated as known.")
        if formula.subset:
            sentences.append(f"The analysis was restricted to {formula.subset.name}.")
        if formula.time:
            sentences.append(
                f"The time was {self._label(formula.time.name)}, with Efron's method for ties."
            )
        if formula.start:
            sentences.append(f"Each row was at risk only after {self._label(formula.start.name)}.")
        if analysis.risk_times:
            sentences.append(
                "For absolute risk, the sites' cumulative hazards at the overall means of the "
                "terms were averaged, weighted by their numbers of people. The risks assume that "
                "no competing event occurs."
            )
        if analysis.ridge:
            sentences.append(f"The coefficients had a ridge penalty of {analysis.ridge:g}.")
        else:
            sentences.append(
                f"The standard errors of the {100 * analysis.confidence:g}% confidence intervals "
                f"were {_ERRORS[analysis.errors]}."
            )
        if "proportional_hazards" in self._tables:
            sentences.append("Proportional hazards were tested against linear trends in time.")
        if analysis.by_site:
            sentences.append("The sites' own estimates were compared by Cochran's Q and I².")
        return " ".join(sentences)

    def _describe_model(self) -> NDArray[Any]:
        """Return the tensor that `fedcore_studies.analyses.regression.prediction` reads."""
        formula = self._formula
        levels = self._design.levels
        predictors = []
        for variable, codes in zip(formula.predictors, levels, strict=True):
            categories = [variable.categories[code] for code in codes] or None
            predictors.append(
                {"name": variable.name, "expression": variable.text, "categories": categories}
            )
        parameters = []
        for column in self._design.columns:
            factors = [
                (index, levels[index].index(code) if isinstance(code, int) else code)
                for index, code in column.factors
            ]
            parameters.append({"name": column.name, "factors": factors})
        codebook = self._analysis.codebook.model_dump(mode="json")
        if self._analysis.uses_site:
            codebook["variables"]["site"] = {
                "categories": list(dict.fromkeys(self._analysis.sites))
            }
        description = {
            "kind": "regression",
            "model": self._analysis.model,
            "formula": self._analysis.parameters["formula"],
            "subset": formula.subset and formula.subset.text,
            "codebook": codebook,
            "outcome": self._outcome,
            "outcome_categories": formula.outcome.categories,
            "columns": columns_of([*formula.predictors, *formula.offsets]),
            "predictors": predictors,
            "offsets": [offset.text for offset in formula.offsets],
            "parameters": parameters,
            "baseline": self._baseline and self._baseline.model_dump(),
        }
        return np.frombuffer(json.dumps(description).encode(), np.uint8)
