"""Maximum likelihood by Newton's method, on the sum of the sites' derivatives."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count, first_names
from fedcore.models.regression.analysis import PooledAnalysis, as_csv
from fedcore.models.regression.plots import forest_plot
from fedcore.strategy import Done, StrategyError

if TYPE_CHECKING:
    from fedcore.models.regression.likelihoods import Floats
    from fedcore.strategy import Replies
    from fedcore.tasks.task import Weights

_RATIOS = {"logistic": "odds_ratio", "poisson": "rate_ratio", "cox": "hazard_ratio"}
_CONVERGED = 1e-20
"""Squared length of the last step, in standard errors."""
_ROUNDING = 1e-14
"""Below this, a step that has stopped shrinking is rounding noise."""
_FLAT = 1e-8
"""Below this, the likelihood no longer rises. If the coefficients still move, its maximum is at infinity."""
_POISSON_STEPS = {1: 0.25, 2: 0.5}
"""Lengths of the first steps. A full step overshoots at an outlier, whose rate then dominates the sums, so that its site declines."""
_COLLINEAR = 1e-10
"""Share of a column's variance that the columns before it must leave unexplained."""


class Regression(PooledAnalysis):
    """Fits a linear, logistic, Poisson or Cox model. Its result has ``coefficients`` and, without a penalty, their ``covariance``.

    The sites center the columns at their pooled means, which keeps the equations well conditioned. A step that lowers the likelihood is
    halved.
    """

    part = "fit"

    def ask(self, state: Any) -> tuple[str, Weights, Weights]:
        """Ask for the column sums once, and then for derivatives. `RegressionTask` gives the shapes and dtypes."""
        if "point" not in state:
            state["names"] = self._names(state["levels"])
            return "column_sums", {}, dict.fromkeys(("sums", "squares"), np.zeros(len(state["names"]) + 2))
        size = len(state["names"])
        reply: Weights = {"likelihood": np.zeros(1), "gradient": np.zeros(size), "information": np.zeros(size * (size + 1) // 2)}
        return "derivatives", {"coefficients": state["point"], "center": state["center"]}, reply | {"overflows": np.zeros(1, np.int64)}

    def advance(self, state: Any, replies: Replies) -> Any:
        """Take one step."""
        if "point" not in state:
            return state | self._first_point(state, replies)
        point, last, size = state["point"], state["last"], len(state["names"])
        penalty = np.full(size, self.ridge)
        penalty[: state["has_intercept"]] = 0
        likelihood = float(replies["likelihood"][0])
        objective = likelihood - 0.5 * float(penalty @ point**2)
        if replies["overflows"][0] or (last and objective < last["objective"] - 1e-6 * (1 + abs(last["objective"]))):
            if not last:
                raise StrategyError("the likelihood overflows; check the offset, which must be on the scale of the linear predictor")
            if replies["overflows"][0] and self.settings.model == "cox" and state["iterations"] > 5:
                raise self._separation(state, last["step"])  # step by step, the risks have grown further apart than floats can hold
            return state | {"point": (point + last["point"]) / 2}
        information = np.zeros((size, size))
        information[np.triu_indices(size)] = replies["information"]
        information += np.triu(information, 1).T + np.diag(penalty)
        if not last:
            _check_rank(information, state["squares"], state["names"], is_cox=self.settings.model == "cox")
            state |= {"first_information": information, "first_likelihood": likelihood}
        if (inverse := _invert(information)) is None:
            raise self._separation(state, last["step"])
        gradient = replies["gradient"] - penalty * point
        step = inverse @ gradient
        # The first information measures how far a step moves the linear predictor, even where the likelihood has become flat.
        gain, move = float(step @ gradient), float(step @ state["first_information"] @ step)
        state["iterations"] += 1
        if self.settings.model == "linear":
            is_done = bool(last)  # the second step removes the rounding errors of the first
        elif last and gain < _FLAT and move > max(1e4 * gain, last["move"] / 4):
            raise self._separation(state, step)
        else:
            is_done = gain < _CONVERGED or bool(last and last["gain"] / 2 < gain < _ROUNDING)
        if is_done:
            return self._conclude(state, point + step, inverse, likelihood)
        if self.settings.model == "poisson":
            step *= _POISSON_STEPS.get(state["iterations"], 1)
        return state | {"point": point + step, "last": {"point": point, "objective": objective, "step": step, "gain": gain, "move": move}}

    def _names(self, levels: Any) -> list[str]:
        try:
            return self.formula.design([np.zeros(1, int)] * len(levels), levels, 1)[0]
        except ValueError as error:
            raise StrategyError(str(error)) from None

    def _first_point(self, state: Any, replies: Replies) -> dict[str, Any]:
        """Start from the model that has only an intercept."""
        model, rows, size = self.settings.model, state["totals"]["rows"], len(state["names"])
        *means, outcome, offset = (replies["sums"] / rows).tolist()
        if (model != "linear" and outcome == 0) or (model == "logistic" and outcome == 1):
            raise StrategyError(f"{self.formula.outcome.name} is {outcome:g} in all complete rows, so there is nothing to fit")
        if rows <= size and not self.ridge:
            raise StrategyError(f"{count(rows, 'complete row')} are too few for {size} parameters")
        has_intercept = model != "cox" and [] in self.formula.terms()
        point, center = np.zeros(size), np.array(means) * (has_intercept or model == "cox")
        if has_intercept:
            center[0] = 0
            if model == "poisson":
                point[0] = math.log(outcome / max(offset, 1e-300))
            else:
                point[0] = (outcome if model == "linear" else math.log(outcome / (1 - outcome))) - offset
        found = {"squares": replies["squares"][:size], "events": float(replies["sums"][size]), "has_intercept": int(has_intercept)}
        return found | {"point": point, "center": center, "last": None, "iterations": 0}

    def _separation(self, state: Any, step: Floats) -> StrategyError:
        moves = np.abs(step) * np.sqrt(np.diag(state["first_information"]))
        moves[: state["has_intercept"]] = 0
        names = [state["names"][index] for index in np.argsort(-moves) if moves[index] >= 0.1 * moves.max()]
        return StrategyError(
            f"separation by {first_names(names, 5)}: the outcome of some rows is predicted perfectly, so the estimates are infinite; "
            "remove the term, merge categories, or set the strategy's parameter ridge"
        )

    def _conclude(self, state: Any, point: Floats, inverse: Floats, likelihood: float) -> Done:
        from scipy.special import ndtr, ndtri, stdtr, stdtrit

        model, names, totals = self.settings.model, state["names"], state["totals"]
        rows, size, tail = totals["rows"], len(names), (1 + self.confidence) / 2
        uncenter = np.eye(size)
        uncenter[0] -= state["center"] * state["has_intercept"]
        coefficients, covariance = uncenter @ point, uncenter @ inverse @ uncenter.T
        facts = {"model": model, "outcome": self.formula.outcome.name, "sites": totals["sites"], "rows": rows}
        facts["rows with missing values, dropped"] = totals["dropped"]
        facts |= {} if model == "linear" else {"events": round(state["events"])}
        for variable, levels in zip(self.formula.predictors, state["levels"], strict=True):
            facts |= {f"reference of {variable.name}": f"{variable.name}[{levels[0]}]"} if levels else {}
        table, weights = {"coefficient": coefficients}, {"coefficients": coefficients}
        if self.ridge:  # penalized estimates are biased, so the usual intervals and tests would be wrong
            facts["ridge penalty"] = self.ridge
        else:
            if model == "linear":
                if likelihood >= 1e-24 * state["first_likelihood"]:
                    raise StrategyError(f"the terms determine {self.formula.outcome.name} exactly; is the outcome among them?")
                variance = -2 * likelihood / (rows - size)
                covariance *= variance
                facts["residual standard deviation"] = math.sqrt(variance)
                facts |= {} if self.formula.offsets else {"R squared": 1 - likelihood / state["first_likelihood"]}
                likelihood = -rows / 2 * (math.log(-4 * math.pi * likelihood / rows) + 1)
            errors = np.sqrt(np.diag(covariance))
            score = -np.abs(coefficients / errors)
            quantile, p = (stdtrit(rows - size, tail), stdtr(rows - size, score)) if model == "linear" else (ndtri(tail), ndtr(score))
            table |= {"std_error": errors, "ci_low": coefficients - quantile * errors, "ci_high": coefficients + quantile * errors}
            table["p_value"], weights["covariance"] = 2 * p, covariance
            facts |= {"log-likelihood": likelihood, "AIC": 2 * size - 2 * likelihood, "confidence level": self.confidence}
        self._write(state, table)
        self.context.files["fit.csv"] = as_csv(("quantity", "value"), facts.items())
        iterations = count(state["iterations"], "iteration")
        return Done(weights, f"{model} model of {rows} rows at {count(totals['sites'], 'site')}, converged in {iterations}", evaluate=False)

    def _write(self, state: Any, table: dict[str, Floats]) -> None:
        names, ratio, first = state["names"], _RATIOS.get(self.settings.model), state["has_intercept"]
        shown = np.array([table.get(name, table["coefficient"]) for name in ("coefficient", "ci_low", "ci_high")])
        if ratio:
            with np.errstate(over="ignore"):
                ratios = zip((ratio, "ratio_ci_low", "ratio_ci_high"), np.exp(shown[: 1 if self.ridge else 3]), strict=False)
            table = table | dict(ratios)
        self.context.files["coefficients.csv"] = as_csv(
            ("term", *table), zip(names, *(one.tolist() for one in table.values()), strict=True)
        )
        if names[first:]:
            title = (ratio or "coefficient").replace("_", " ").capitalize()
            title += "" if self.ridge else f" ({100 * self.confidence:g}% CI)"
            self.context.files["forest_plot.svg"] = forest_plot(title, names[first:], shown.T[first:].tolist(), as_ratios=bool(ratio))


def _invert(information: Floats) -> Floats | None:
    """Return the inverse, or None if the matrix is not positive definite."""
    if (np.diag(information) <= 0).any():
        return None
    scale = np.sqrt(np.diag(information))
    try:
        root: Floats = np.linalg.inv(np.linalg.cholesky(information / scale / scale[:, None])) / scale
    except np.linalg.LinAlgError:
        return None
    return root.T @ root


def _check_rank(information: Floats, squares: Floats, names: list[str], *, is_cox: bool) -> None:
    """Name the first column that is constant, or a linear combination of those before it."""
    variances = np.diag(information)
    if constant := [name for name, variance, square in zip(names, variances, squares, strict=True) if variance <= 1e-22 * square]:
        where = "within any site or stratum that has events" if is_cox else "in the complete rows"
        raise StrategyError(f"no variation in {first_names(constant, 5)} {where}; remove the term, or merge categories")
    scale = np.sqrt(variances)
    correlation = information / scale / scale[:, None]
    for index in range(1, len(names)):
        slopes = np.linalg.solve(correlation[:index, :index], correlation[:index, index])
        if 1 - slopes @ correlation[:index, index] < _COLLINEAR:
            others = [name for name, slope in zip(names, slopes, strict=False) if abs(slope) > 1e-5]
            raise StrategyError(
                f"collinear columns: {names[index]} is a linear combination of {first_names(others, 8)}; remove one of them"
            )
