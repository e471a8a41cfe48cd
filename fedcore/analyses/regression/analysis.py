"""What regressions and survival curves share: they agree on categories first, and then keep the
same rows throughout.
"""

from __future__ import annotations

import csv
import io
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from fedcore._util.text import count
from fedcore.analyses.categories import SALTS, decode_categories
from fedcore.analyses.regression.formula import CATEGORY_TABLE, MAX_PARAMETERS
from fedcore.analyses.regression.settings import read_settings
from fedcore.analyses.tables.categories import find_lookalikes, sort_categories
from fedcore.strategy import Request, Strategy, StrategyError
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from fedcore.analyses.regression.formula import FormulaVariable, Levels
    from fedcore.strategy import Replies, StrategyContext
    from fedcore.tasks.task import Weights


class PooledAnalysis(Strategy):
    """Base class of the strategies.

    A subclass continues once ``state["levels"]`` has the categories of all sites.
    """

    part: ClassVar[str]
    """The key of its formula in `RegressionSettings.formulas`."""

    def __init__(self, context: StrategyContext) -> None:
        super().__init__(context)
        self.settings = read_settings(context.task_parameters)
        self.formula = self.settings.formulas[self.part]
        parameters = Parameters(context.parameters)
        try:
            self.confidence = parameters.number("confidence", 0.95, above=0, below=1)
            self.ridge = (
                parameters.number("ridge", 0.0, at_least=0)
                if "fit" in self.settings.formulas
                else 0.0
            )
            parameters.finish()
        except InvalidParameterError as error:
            message = f"spec.strategy.parameters.{error.name}: {error.explanation}"
            raise StrategyError(message) from None
        if self.ridge and (
            self.settings.standard_errors != "model" or self.settings.has_heterogeneity
        ):
            raise StrategyError(
                "penalized estimates have no standard errors; remove ridge, or standardErrors and "
                "heterogeneity"
            )

    def ask(self, state: Any) -> tuple[str, Weights, Weights]:
        """Return the next method, its weights, and arrays with the shapes and dtypes of
        its reply.
        """
        raise NotImplementedError

    def advance(self, state: Any, replies: Replies) -> Any:
        """Return the next state, or `Done`."""
        raise NotImplementedError

    def start(self, weights: Weights) -> Any:
        """Return the first state. ``weights`` is ignored, whatever its shapes and dtypes."""
        del weights
        return {"salt": 0, "levels": None, "totals": None}

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask all sites for sums."""
        if state["levels"] is None:
            method, weights, config = (
                "categories",
                dict[str, Any](),
                {"part": self.part, "salt": state["salt"]},
            )
            reply = {
                "table": np.zeros(CATEGORY_TABLE, np.int64),
                "is_category": np.zeros(len(self.formula.predictors) + 1, np.int64),
            }
            reply["is_constant"] = np.zeros((len(self.formula.comparisons()) + 1, 2), np.int64)
        else:
            (method, weights, reply), config = self.ask(state), {"levels": state["levels"]}
            if state.get("pending"):
                config["diagnostics"] = state["pending"][0]
        return Request(
            method,
            weights,
            config=config,
            reply={"totals": np.zeros(5, np.int64), **reply},
            reduce="sum",
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Check that the sums cover the same rows as before, and use them."""
        totals = dict(
            zip(
                ("rows", "dropped", "checksum", "square", "left_out"),
                replies["totals"].tolist(),
                strict=True,
            ),
            sites=replies.count,
        )
        if state["totals"] not in (None, totals):
            before, now = (
                f"{count(one['rows'], 'row')} at {count(one['sites'], 'site')}"
                for one in (state["totals"], totals)
            )
            raise StrategyError(
                f"the sites or their tables changed during the fit (first {before}, now {now}); "
                "start a new run"
            )
        if replies.count > 1 and replies.count * totals["square"] == totals["checksum"] ** 2:
            raise StrategyError(
                "all sites have the same rows; give each its own table, as in table: "
                "site-{index}.csv"
            )
        state["totals"] = totals
        return (
            self._agree(state, replies) if state["levels"] is None else self.advance(state, replies)
        )

    def finish(self, state: Any) -> None:
        """Fail, because there is no result yet."""
        if state.get("pending"):
            raise StrategyError(
                "the fit has converged, but its diagnostics need more than "
                f"{count(self.context.rounds, 'round')}; raise spec.rounds"
            )
        raise StrategyError(
            f"the fit has not converged after {count(self.context.rounds, 'round')}; raise "
            "spec.rounds, or simplify the formula"
        )

    def warn(self, message: str, warnings: Sequence[str]) -> str:
        """Write the warnings, if there are any, and return the job's message with them."""
        if not warnings:
            return message
        name = (
            "curve_warnings.csv"
            if self.part == "curves" and "fit" in self.settings.formulas
            else "warnings.csv"
        )
        self.context.files[name] = as_csv(["warning"], ([warning] for warning in warnings))
        return (
            f"{message}. Warning{f' (1 of {len(warnings)} in {name})' * (len(warnings) > 1)}: "
            f"{warnings[0]}"
        )

    def _suspect_coding(self, levels: Levels, replies: Replies) -> list[str]:
        """Return the signs that the sites code a column differently."""
        warnings = [
            f"{comparison.name} is {how} true at {sites} of {count(replies.count, 'site')}; check "
            "that all use the same codes and units"
            for comparison, counts in zip(
                self.formula.comparisons(), replies["is_constant"].tolist(), strict=False
            )
            for how, sites in zip(("never", "always"), counts, strict=True)
            if sites
        ]
        return warnings + [
            f"{variable.name} has the categories {pair[0]!r} and {pair[1]!r}; if they mean the "
            "same, merge them with %in%"
            for variable, known in zip(self.formula.predictors, levels, strict=True)
            if (pair := find_lookalikes(known or ()))
        ]

    def _agree(self, state: Any, replies: Replies) -> Any:
        predictors = self.formula.predictors
        for variable, sites in zip(predictors, replies["is_category"].tolist(), strict=False):
            if 0 < sites < replies.count:
                raise StrategyError(
                    f"{variable.name} is text at {sites} of {replies.count} sites and a number at "
                    "the others; declare the missing-value codes of those tables, or write "
                    f"C({variable.name}), or I({variable.name} == 1) if it is TRUE at some and 1 "
                    "at others"
                )
        found = decode_categories(replies["table"], state["salt"])
        if found is not None:
            state["levels"] = [
                self._order(variable, [category for owner, category in found if owner == index])
                for index, variable in enumerate(predictors)
            ]
            state["warnings"] = self._suspect_coding(state["levels"], replies)
        elif state["salt"] + 1 < SALTS:
            state["salt"] += 1
        else:
            names = ", ".join(
                variable.name
                for variable, sites in zip(predictors, replies["is_category"], strict=False)
                if sites
            )
            raise StrategyError(
                f"the sites together have too many categories in {names}; each may have at most "
                f"{MAX_PARAMETERS}"
            )
        return state

    def _order(self, variable: FormulaVariable, categories: list[str]) -> list[str] | None:
        ordered = sort_categories(categories)
        if len(ordered) > MAX_PARAMETERS:
            raise StrategyError(
                f"{variable.name} has {len(ordered)} categories, and at most {MAX_PARAMETERS} are "
                "possible"
            )
        if variable.reference not in (None, *ordered):
            raise StrategyError(
                f"no site has the category {variable.reference!r} of {variable.name}; they have "
                f"{', '.join(ordered)}"
            )
        if len(ordered) == 1 and self.part == "fit":
            raise StrategyError(
                f"{variable.name} is {ordered[0]!r} in all complete rows; remove it from the "
                "formula"
            )
        return sorted(ordered, key=lambda category: category != variable.reference) or None


def as_csv(head: Sequence[str], rows: Iterable[Iterable[Any]]) -> str:
    """Return a table as CSV, with all digits of its numbers. None is an empty cell."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([head, *rows])
    return text.getvalue()
