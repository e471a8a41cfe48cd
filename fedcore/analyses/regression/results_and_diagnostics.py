"""The standard errors, tests and files of a regression that has converged."""

from __future__ import annotations

import json
import math
from statistics import NormalDist
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.analyses.regression.analysis import as_csv
from fedcore.analyses.regression.likelihoods import unpack
from fedcore.analyses.regression.plots import forest_plot
from fedcore.analyses.regression.sums_after_fit import sandwich
from fedcore.strategy import Done, StrategyError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from fedcore.analyses.regression.analysis import PooledAnalysis
    from fedcore.analyses.regression.blocks import Floats
    from fedcore.tasks.task import Weights

_RATIOS = {"logistic": "odds_ratio", "poisson": "rate_ratio", "cox": "hazard_ratio"}
_ERRORS = {
    "model": "model-based",
    "robust": "robust (HC0)",
    "clustered": "robust, clustered by person",
}
_FEW_CLUSTERS = 40
_OVERDISPERSED = 1.2
"""Above this dispersion, the standard errors should be at least a tenth larger."""


class FitResults:
    """Writes the results for the final state of `Regression`."""

    def __init__(self, analysis: PooledAnalysis, state: Any) -> None:
        self._analysis, self._state, self._sums = analysis, state, state["sums"]
        self._model, self._formula, self._files = (
            analysis.settings.model,
            analysis.formula,
            analysis.context.files,
        )
        self._parameters = self._formula.parameters(state["levels"])
        self._rows, self._sites, self._size = (
            state["totals"]["rows"],
            state["totals"]["sites"],
            len(self._parameters),
        )
        self._terms: dict[str, list[int]] = {}
        for index, parameter in enumerate(self._parameters):
            if parameter.factors:
                self._terms.setdefault(parameter.term, []).append(index)
        self._strata = (
            " and ".join(["site", *(variable.name for variable in self._formula.strata)])
            if self._model == "cox"
            else ""
        )
        self._facts, self._warnings = self._describe_rows(), list(state["warnings"])

    def write(self) -> Done:
        """Write the files, and return the model.

        Raise `StrategyError` if there are no valid standard errors.
        """
        state, ridge = self._state, self._analysis.ridge
        uncenter = np.eye(self._size)
        uncenter[0] -= state["center"] * state["has_intercept"]
        coefficients = uncenter @ state["point"]
        table = {"coefficient": coefficients}
        weights: Weights = {
            "coefficients": coefficients,
            "description": np.frombuffer(json.dumps(self._describe_model()).encode(), np.uint8),
        }
        if ridge:  # penalized estimates are biased, so the usual intervals and tests would be wrong
            self._facts["ridge penalty"] = ridge
        else:
            self._describe_likelihood()
            centered, freedom = self._covariance()
            weights["covariance"] = covariance = uncenter @ centered @ uncenter.T
            table |= self._test_coefficients(coefficients, np.sqrt(np.diag(covariance)), freedom)
            self._test_terms(coefficients, covariance, freedom)
        if self._is_complete("the test of proportional hazards", "time_trend", "time_curvature"):
            self._test_proportional_hazards()
        if self._is_complete("the check for overdispersion", "dispersion"):
            self._check_dispersion()
        if "own_fit" in self._sums:
            self._compare_sites()
        self._write_coefficients(table)
        self._files["fit.csv"] = as_csv(("quantity", "value"), self._facts.items())
        message = f"{self._model} model of {self._rows} rows at {count(self._sites, 'site')}"
        message += f", stratified by {self._strata}" if self._strata else ""
        message += f", converged in {count(state['iterations'], 'iteration')}"
        return Done(weights, self._analysis.warn(message, self._warnings), evaluate=False)

    def _describe_rows(self) -> dict[str, Any]:
        formula, totals = self._formula, self._state["totals"]
        facts = {"model": self._model, "outcome": formula.outcome.name}
        facts |= {"stratified by": self._strata, "ties": "Efron"} if self._strata else {}
        facts |= {
            "sites": self._sites,
            "rows": self._rows,
            "rows with missing values, dropped": totals["dropped"],
        }
        facts |= (
            {"subset": formula.subset.name, "complete rows outside the subset": totals["left_out"]}
            if formula.subset
            else {}
        )
        facts |= {} if self._model == "linear" else {"events": round(self._state["events"])}
        for variable, levels in zip(formula.predictors, self._state["levels"], strict=True):
            facts |= (
                {f"reference of {variable.name}": f"{variable.name}[{levels[0]}]"} if levels else {}
            )
        return facts

    def _describe_model(self) -> dict[str, Any]:
        formula, given = self._formula, self._analysis.context.task_parameters
        return {
            "kind": "regression",
            "model": self._model,
            "formula": given["formula"],
            "subset": given.get("subset") or None,
            "outcome": formula.outcome.name,
            "columns": list(
                dict.fromkeys(
                    name
                    for variable in (*formula.predictors, *formula.offsets)
                    for name in variable.columns()
                )
            ),
            "predictors": [
                {"name": variable.name, "expression": variable.expression, "categories": levels}
                for variable, levels in zip(formula.predictors, self._state["levels"], strict=True)
            ],
            "offsets": [
                {"name": variable.name, "expression": variable.expression}
                for variable in formula.offsets
            ],
            "parameters": [
                {"name": parameter.name, "factors": parameter.factors}
                for parameter in self._parameters
            ],
        }

    def _describe_likelihood(self) -> None:
        likelihood, first, rows = (
            self._state["likelihood"],
            self._state["first_likelihood"],
            self._rows,
        )
        if self._model == "linear":
            if likelihood >= 1e-24 * first:
                raise StrategyError(
                    f"the terms determine {self._formula.outcome.name} exactly; is the outcome "
                    "among them?"
                )
            self._facts["residual standard deviation"] = math.sqrt(
                -2 * likelihood / (rows - self._size)
            )
            self._facts |= {} if self._formula.offsets else {"R squared": 1 - likelihood / first}
            likelihood = -rows / 2 * (math.log(-4 * math.pi * likelihood / rows) + 1)
        self._facts |= {
            "log-likelihood": likelihood,
            "AIC": 2 * self._size - 2 * likelihood,
            "confidence level": self._analysis.confidence,
        }

    def _covariance(self) -> tuple[Floats, int]:
        """Return the covariance for the centered design, and the degrees of freedom of a linear
        model's tests.
        """
        kind, inverse, freedom = (
            self._analysis.settings.standard_errors,
            self._state["inverse"],
            self._rows - self._size,
        )
        self._facts["standard errors"] = _ERRORS[kind]
        usual = inverse * (
            -2 * self._state["likelihood"] / freedom if self._model == "linear" else 1
        )
        if kind == "model":
            return usual, freedom
        scores = int(self._sums["score_products_count"][0])
        if kind == "clustered":
            self._facts["people"], freedom = scores, scores - 1
        if scores <= self._size:
            raise StrategyError(
                f"{scores} people are too few for clustered standard errors of {self._size} "
                "parameters"
            )
        if scores < _FEW_CLUSTERS:
            self._warnings.append(
                f"with only {scores} independent observations, robust standard errors tend to be "
                "too small"
            )
        robust = sandwich(
            inverse, unpack(self._sums["score_products"], self._size), scores, self._model, kind
        )
        if (vanishes := np.diag(robust) < 1e-10 * np.diag(usual)).any():
            name = self._parameters[int(vanishes.argmax())].name
            raise StrategyError(
                f"the robust standard error of {name} is 0, as for a category of one person; "
                "merge categories"
            )
        return robust, freedom

    def _test_coefficients(
        self, coefficients: Floats, errors: Floats, freedom: int
    ) -> dict[str, Floats]:
        score, tail = -np.abs(coefficients / errors), (1 + self._analysis.confidence) / 2
        if self._model == "linear":
            from scipy.special import stdtr, stdtrit

            quantile, p = stdtrit(freedom, tail), stdtr(freedom, score)
        else:  # importing scipy takes longer than many a fit
            quantile, p = (
                NormalDist().inv_cdf(tail),
                np.array([math.erfc(-one / math.sqrt(2)) / 2 for one in score]),
            )
        return {
            "std_error": errors,
            "ci_low": coefficients - quantile * errors,
            "ci_high": coefficients + quantile * errors,
            "p_value": 2 * p,
        }

    def _test_terms(self, coefficients: Floats, covariance: Floats, freedom: int) -> None:
        """Write a Wald test for each term that has several coefficients."""
        rows = []
        for term, own in self._terms.items():
            if len(own) > 1:
                statistic, size, p = _chi_squared(
                    coefficients, covariance, own, np.diag(covariance)
                )
                if self._model == "linear" and statistic is not None:
                    from scipy.special import fdtrc

                    statistic /= size
                    p = float(fdtrc(size, freedom, statistic))
                rows.append([term, statistic, size, p])
        if rows:
            name = "f_statistic" if self._model == "linear" else "chi_squared"
            self._write_table(
                "joint_tests.csv", ("term", name, "degrees_of_freedom", "p_value"), rows
            )

    def _is_complete(self, subject: str, *names: str) -> bool:
        """Return whether these sums were requested, and all sites gave them."""
        if names[0] not in self._sums:
            return False
        if missing := self._sites - min(int(self._sums[f"{name}_count"][0]) for name in names):
            self._warnings.append(
                f"{subject} is left out: {count(missing, 'site')} withheld sums that one person "
                "would dominate"
            )
        return not missing

    def _test_proportional_hazards(self) -> None:
        """Write the score tests for effects that change linearly with time (Grambsch and Therneau,
        Biometrika 81, 1994).
        """
        trend, curvature = (
            unpack(self._sums[name], self._size) for name in ("time_trend", "time_curvature")
        )
        variance = curvature - trend @ self._state["inverse"] @ trend
        terms = [*self._terms.items(), ("all terms", list(range(self._size)))]
        rows = [
            [term, *_chi_squared(self._sums["time_gradient"], variance, own, np.diag(curvature))]
            for term, own in terms
        ]
        self._write_table(
            "proportional_hazards.csv",
            ("term", "chi_squared", "degrees_of_freedom", "p_value"),
            rows,
        )

    def _check_dispersion(self) -> None:
        from scipy.special import chdtrc

        pearson, freedom = float(self._sums["dispersion"][0]), self._rows - self._size
        self._facts["dispersion"] = dispersion = pearson / freedom
        if (
            self._analysis.settings.standard_errors == "model"
            and dispersion > _OVERDISPERSED
            and chdtrc(freedom, pearson) < 0.05
        ):
            self._warnings.append(
                f"the counts are overdispersed ({dispersion:.2f}), so the intervals are too "
                "narrow; set standardErrors: robust"
            )

    def _compare_sites(self) -> None:
        """Write Cochran's Q, I² (Higgins and Thompson, Statistics in Medicine 21, 2002) and
        DerSimonian and Laird's tau².
        """
        from scipy.special import chdtrc

        rows: list[list[Any]] = []
        for parameter, (sites, weight, squares, first, second) in zip(
            self._parameters, self._sums["own_fit"].T.tolist(), strict=True
        ):
            if sites > 1:
                q = max(0.0, second - first**2 / weight)
                excess = max(0.0, q - (sites - 1))
                measures = (
                    [excess / q, excess / (weight - squares / weight)] if excess else [0.0, 0.0]
                )
                rows.append(
                    [parameter.name, round(sites), q, float(chdtrc(sites - 1, q)), *measures]
                )
            elif parameter.factors:
                rows.append([parameter.name, round(sites), *[None] * 4])
        self._write_table(
            "heterogeneity.csv", ("term", "sites", "q", "p_value", "i_squared", "tau_squared"), rows
        )
        if missing := self._sites - int(self._sums["own_fit_count"][0]):
            self._warnings.append(
                f"the heterogeneity leaves out {count(missing, 'site')} whose own fit failed or "
                "was withheld"
            )

    def _write_table(self, name: str, head: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
        """Write a table. That of a Cox model names the strata, since it may be passed on alone."""
        if self._strata:
            head, rows = [*head, "stratified_by"], [[*row, self._strata] for row in rows]
        self._files[name] = as_csv(head, rows)

    def _write_coefficients(self, table: dict[str, Floats]) -> None:
        names, ratio, first = (
            self._state["names"],
            _RATIOS.get(self._model),
            self._state["has_intercept"],
        )
        shown = np.array(
            [table.get(name, table["coefficient"]) for name in ("coefficient", "ci_low", "ci_high")]
        )
        if ratio:
            with np.errstate(over="ignore"):
                ratios = zip(
                    (ratio, "ratio_ci_low", "ratio_ci_high"),
                    np.exp(shown[: 3 if "ci_low" in table else 1]),
                    strict=False,
                )
            table = table | dict(ratios)
        columns = {"term": names} | {name: values.tolist() for name, values in table.items()}
        self._write_table("coefficients.csv", list(columns), zip(*columns.values(), strict=True))
        if names[first:]:
            title = (ratio or "coefficient").replace("_", " ").capitalize()
            title += f" ({100 * self._analysis.confidence:g}% CI)" if "ci_low" in table else ""
            title += f", stratified by {self._strata}" if self._strata else ""
            self._files["forest_plot.svg"] = forest_plot(
                title, names[first:], shown.T[first:].tolist(), as_ratios=bool(ratio)
            )


def _chi_squared(
    values: Floats, covariance: Floats, chosen: list[int], magnitudes: Floats
) -> tuple[float | None, int, float | None]:
    """Test whether the chosen values have the mean 0.

    Return the statistic, its degrees of freedom and the p-value.

    There is no test if their covariance is singular, to the precision that sums of these magnitudes
    leave.
    """
    from scipy.special import chdtrc

    if (magnitudes[chosen] > 0).all():
        scale = np.sqrt(magnitudes[chosen])
        variances, directions = np.linalg.eigh(
            covariance[np.ix_(chosen, chosen)] / scale / scale[:, None]
        )
        if variances[0] > 1e-10:
            statistic = float((values[chosen] / scale @ directions) ** 2 @ (1 / variances))
            return statistic, len(chosen), float(chdtrc(len(chosen), statistic))
    return None, len(chosen), None
