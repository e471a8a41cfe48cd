"""Maximum likelihood by Newton's method, on the sum of the sites' derivatives."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count, first_names
from fedcore.analyses.regression.analysis import PooledAnalysis
from fedcore.analyses.regression.likelihoods import invert, unpack
from fedcore.analyses.regression.results_and_diagnostics import FitResults
from fedcore.analyses.regression.sums_after_fit import blank_sums, plan_rounds
from fedcore.strategy import StrategyError

if TYPE_CHECKING:
    from fedcore.analyses.regression.blocks import Floats
    from fedcore.strategy import Replies
    from fedcore.tasks.task import Weights

_CONVERGED = 1e-20
"""Squared length of the last step, in standard errors."""
_ROUNDING = 1e-14
"""Below this, a step that has stopped shrinking is rounding noise."""
_FLAT = 1e-8
"""Below this, the likelihood no longer rises. If the coefficients still move, its maximum is at
infinity."""
_POISSON_STEPS = {1: 0.25, 2: 0.5}
"""Lengths of the first steps. A full step overshoots at an outlier, whose rate then dominates the
sums, so that its site declines."""
_COLLINEAR = 1e-10
"""Share of a column's variance that the columns before it must leave unexplained."""


class Regression(PooledAnalysis):
    """Fits a linear, logistic, Poisson or Cox model.

    Its result has ``coefficients``, ``description`` and, without a penalty,
    ``covariance``.

    The sites center the columns at their pooled means, which keeps the equations well conditioned.
    A step that lowers the likelihood is halved.
    """

    part = "fit"

    def ask(self, state: Any) -> tuple[str, Weights, Weights]:
        """Ask for the column sums once, then for derivatives, then for diagnostics.

        `RegressionTask` gives the shapes and dtypes.
        """
        if "point" not in state:
            state["names"] = self._names(state["levels"])
            return (
                "column_sums",
                {},
                dict.fromkeys(("sums", "squares"), np.zeros(len(state["names"]) + 2)),
            )
        size, weights = (
            len(state["names"]),
            {"coefficients": state["point"], "center": state["center"]},
        )
        if "pending" in state:
            return (
                "derivatives",
                weights,
                {
                    key: blank
                    for name in state["pending"][0]
                    for key, blank in blank_sums(name, size).items()
                },
            )
        reply: Weights = {
            "likelihood": np.zeros(1),
            "gradient": np.zeros(size),
            "information": np.zeros(size * (size + 1) // 2),
        }
        return "derivatives", weights, reply | {"overflows": np.zeros(1, np.int64)}

    def advance(self, state: Any, replies: Replies) -> Any:
        """Take one step.

        After the last one, ``pending`` has the diagnostics of each remaining round.
        """
        if "point" not in state:
            return state | self._first_point(state, replies)
        if "pending" in state:
            state |= {"pending": state["pending"][1:], "sums": state["sums"] | dict(replies)}
        else:
            state = self._step(state, replies)
        return FitResults(self, state).write() if state.get("pending") == [] else state

    def _step(self, state: Any, replies: Replies) -> Any:
        point, last, size = state["point"], state["last"], len(state["names"])
        penalty = np.full(size, self.ridge)
        penalty[: state["has_intercept"]] = 0
        likelihood = float(replies["likelihood"][0])
        objective = likelihood - 0.5 * float(penalty @ point**2)
        if replies["overflows"][0] or (
            last and objective < last["objective"] - 1e-6 * (1 + abs(last["objective"]))
        ):
            if not last:
                raise StrategyError(
                    "the likelihood overflows; check the offset, which must be on the scale of "
                    "the linear predictor"
                )
            if replies["overflows"][0] and self.settings.model == "cox" and state["iterations"] > 5:
                # Step by step, the risks have grown further apart than floats can hold.
                raise self._separation(state, last["step"])
            return state | {"point": (point + last["point"]) / 2}
        information = unpack(replies["information"], size) + np.diag(penalty)
        if not last:
            _check_rank(
                information, state["squares"], state["names"], is_cox=self.settings.model == "cox"
            )
            state |= {"first_information": information, "first_likelihood": likelihood}
        if (inverse := invert(information)) is None:
            raise self._separation(state, last["step"])
        gradient = replies["gradient"] - penalty * point
        step = inverse @ gradient
        # The first information measures how far a step moves the linear predictor, even where the
        # likelihood has become flat.
        gain, move = float(step @ gradient), float(step @ state["first_information"] @ step)
        state["iterations"] += 1
        if self.settings.model == "linear":
            is_done = bool(last)  # the second step removes the rounding errors of the first
        elif last and gain < _FLAT and move > max(1e4 * gain, last["move"] / 4):
            raise self._separation(state, step)
        else:
            is_done = gain < _CONVERGED or bool(last and last["gain"] / 2 < gain < _ROUNDING)
        if is_done:
            pending = [] if self.ridge else plan_rounds(self.settings.diagnostics, size)
            return state | {
                "point": point + step,
                "inverse": inverse,
                "likelihood": likelihood,
                "pending": pending,
                "sums": {},
            }
        if self.settings.model == "poisson":
            step *= _POISSON_STEPS.get(state["iterations"], 1)
        return state | {
            "point": point + step,
            "last": {
                "point": point,
                "objective": objective,
                "step": step,
                "gain": gain,
                "move": move,
            },
        }

    def _names(self, levels: Any) -> list[str]:
        try:
            return [parameter.name for parameter in self.formula.parameters(levels)]
        except ValueError as error:
            raise StrategyError(str(error)) from None

    def _first_point(self, state: Any, replies: Replies) -> dict[str, Any]:
        """Start from the model that has only an intercept."""
        model, rows, size = self.settings.model, state["totals"]["rows"], len(state["names"])
        *means, outcome, offset = (replies["sums"] / rows).tolist()
        if (model != "linear" and outcome == 0) or (model == "logistic" and outcome == 1):
            raise StrategyError(
                f"{self.formula.outcome.name} is {outcome:g} in all complete rows, so there is "
                "nothing to fit"
            )
        if rows <= size and not self.ridge:
            raise StrategyError(
                f"{count(rows, 'complete row is', 'complete rows are')} too few for "
                f"{count(size, 'parameter')}"
            )
        has_intercept = model != "cox" and [] in self.formula.terms()
        point, center = np.zeros(size), np.array(means) * (has_intercept or model == "cox")
        if has_intercept:
            center[0] = 0
            if model == "poisson":
                point[0] = math.log(outcome / max(offset, 1e-300))
            else:
                point[0] = (
                    outcome if model == "linear" else math.log(outcome / (1 - outcome))
                ) - offset
        found = {
            "squares": replies["squares"][:size],
            "events": float(replies["sums"][size]),
            "has_intercept": int(has_intercept),
        }
        return found | {"point": point, "center": center, "last": None, "iterations": 0}

    def _separation(self, state: Any, step: Floats) -> StrategyError:
        moves = np.abs(step) * np.sqrt(np.diag(state["first_information"]))
        moves[: state["has_intercept"]] = 0
        names = [
            state["names"][index]
            for index in np.argsort(-moves)
            if moves[index] >= 0.1 * moves.max()
        ]
        return StrategyError(
            f"separation by {first_names(names, 5)}: the outcome of some rows is predicted "
            "perfectly, so the estimates are infinite; remove the term, merge categories, or set "
            "the strategy's parameter ridge"
        )


def _check_rank(information: Floats, squares: Floats, names: list[str], *, is_cox: bool) -> None:
    """Name the first column that is constant, or a linear combination of those before it."""
    variances = np.diag(information)
    if constant := [
        name
        for name, variance, square in zip(names, variances, squares, strict=True)
        if variance <= 1e-22 * square
    ]:
        where = "within any site or stratum that has events" if is_cox else "in the complete rows"
        raise StrategyError(
            f"no variation in {first_names(constant, 5)} {where}; remove the term, or merge "
            "categories"
        )
    scale = np.sqrt(variances)
    correlation = information / scale / scale[:, None]
    for index in range(1, len(names)):
        slopes = np.linalg.solve(correlation[:index, :index], correlation[:index, index])
        if 1 - slopes @ correlation[:index, index] < _COLLINEAR:
            others = [name for name, slope in zip(names, slopes, strict=False) if abs(slope) > 1e-5]
            raise StrategyError(
                f"collinear columns: {names[index]} is a linear combination of "
                f"{first_names(others, 8)}; remove one of them"
            )
