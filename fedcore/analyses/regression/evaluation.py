"""Evaluate a fitted regression on all complete rows of a table."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore import metrics
from fedcore._util.text import count
from fedcore.analyses.objectives import score_margins
from fedcore.analyses.regression.likelihoods import glm_terms
from fedcore.analyses.regression.rows_and_disclosure_checks import CompleteRows, are_levels
from fedcore.analyses.regression.settings import read_settings
from fedcore.analyses.regression.site import site_limits
from fedcore.analyses.regression.site_model import SiteModel
from fedcore.analyses.tables.categories import MISSING
from fedcore.tasks.errors import DeclinedError, TaskRefusedError
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Floats
    from fedcore.analyses.regression.formula import Levels
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights


class RegressionEvaluator:
    """The task of a worker that only evaluates.

    The formula is the approved one; the weights give only coefficients and categories.

    A metric at chosen coefficients is a sum like those of a fit, so a site with a policy applies
    the same thresholds.

    Raises
    ------
    TaskRefusedError
        The table does not fit the formula or the model, or it is below a threshold.
    """

    def __init__(self, table: pl.DataFrame, context: Context) -> None:
        self._table, self._context, self._settings = (
            table,
            context,
            read_settings(context.parameters),
        )
        self._settings.disclosure.enforce(context.dataset)
        if "fit" not in self._settings.formulas:
            raise TaskRefusedError(
                "survival curves are not a model that can be evaluated; run their job at these "
                "sites instead"
            )
        self._formula = self._settings.formulas["fit"]
        self._rows = self._select()
        self._check_comparisons()
        if (rows := self._rows).count < len(table):
            outside = (
                f", and {len(rows.left_out)} more are outside the subset"
                if len(rows.left_out)
                else ""
            )
            context.log(
                f"warning: the evaluation uses {rows.count} of {count(len(table), 'row')}; "
                f"{count(rows.dropped, 'has', 'have')} missing values{outside}"
            )

    def samples(self) -> int:
        """Return the number of complete rows."""
        return self._rows.count

    def eval_samples(self) -> int:
        """Return the number of complete rows, including any with unknown categories."""
        return self._rows.count

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return the metrics of a model: ``coefficients`` as float64 of shape (parameters,), and
        its ``description``.
        """
        coefficients, levels = self._read_model(weights)
        rows, center = self._rows, np.zeros(len(coefficients))
        try:
            codes = rows.codes(levels, "missing" if self._settings.drops_unknown else "error")
            is_known = rows.is_used.copy()
            for own, known in zip(codes, levels, strict=True):
                is_known[rows.is_used] &= known is None or own != MISSING
            if unknown := rows.count - int(is_known.sum()):
                self._context.log(
                    f"warning: left out {count(unknown, 'row')} with categories that the model "
                    "does not know"
                )
                rows = self._select(is_known)
            model = SiteModel(self._settings.model, rows, levels)
            if rows.is_guarded:
                model.check(model.derivatives(coefficients, center))
        except DeclinedError as error:
            raise self._refusal(error) from None
        found = _measure(model.name, rows, model.predictor(coefficients, center))
        return Evaluated(rows.count, found, independent=len(np.unique(rows.people)) == rows.count)

    def _check_comparisons(self) -> None:
        """Look for signs of other codes.

        The model does not know the categories of a column that it only compares.
        """
        outcome, model, events = self._formula.outcome, self._settings.model, self._rows.outcome
        # `unknownCategories` does not apply here: if the site has other codes, every row would
        # count as the same outcome.
        if (
            outcome.comparisons
            and model in {"logistic", "cox"}
            and (not events.any() or (model == "logistic" and events.all()))
        ):
            raise self._refusal(
                DeclinedError(
                    f"{outcome.name} is the same in all rows; code the outcome as in the training "
                    "data"
                )
            )
        for comparison, (is_never, is_always) in zip(
            self._formula.comparisons(), self._rows.is_constant, strict=True
        ):
            operation, *operands = comparison.expression
            is_absent = {"==": is_never, "%in%": is_never, "!=": is_always}.get(operation, False)
            if (
                is_absent
                and any(operand[0] == "text" for operand in operands)
                and not self._settings.drops_unknown
            ):
                remedy = (
                    "correct the table, or if its codes are right, set unknownCategories: missing"
                )
                raise self._refusal(
                    DeclinedError(f"no row has a text value that {comparison.name} names; {remedy}")
                )
            if is_never or is_always:
                self._context.log(
                    f"warning: {comparison.name} is {'never' if is_never else 'always'} true "
                    "here; check its codes and units"
                )

    def _select(self, within: NDArray[np.bool_] | None = None) -> CompleteRows:
        limits, has_policy = (
            site_limits(self._settings, self._context),
            self._context.dataset is not None,
        )
        try:
            rows = CompleteRows(
                self._table,
                self._formula,
                self._settings.model,
                limits,
                has_policy=has_policy,
                within=within,
            )
            rows.design(rows.levels)
        except DeclinedError as error:
            raise self._refusal(error) from error
        return rows

    def _refusal(self, reason: DeclinedError) -> TaskRefusedError:
        """Keep values at the worker, and the whole reason at a site with a policy."""
        message, detail = "the model cannot be evaluated on this table", str(reason.__cause__ or "")
        if self._context.dataset is None:
            return TaskRefusedError(f"{message}: {reason}", detail)
        return TaskRefusedError(message, detail or str(reason))

    def _read_model(self, weights: Weights) -> tuple[Floats, Levels]:
        try:
            description, coefficients = (
                json.loads(weights["description"].tobytes()),
                np.asarray(weights["coefficients"], np.float64),
            )
            levels = [predictor["categories"] for predictor in description["predictors"]]
            is_same = all(
                description[name] == self._context.parameters[name] for name in ("model", "formula")
            )
            is_valid = (
                is_same
                and are_levels(levels, self._formula)
                and coefficients.shape == (len(self._formula.parameters(levels)),)
            )
        except (KeyError, TypeError, ValueError):
            is_valid = False
        if not is_valid or not (np.abs(coefficients) < 1e100).all():
            raise TaskRefusedError(
                "the weights are not those of a regression with the job's model and formula"
            )
        return coefficients, levels


def _measure(model: str, rows: CompleteRows, predictor: Floats) -> dict[str, Any]:
    outcome = rows.outcome
    if model == "cox":
        # Rounding in the product with the coefficients must not break the tie of two equal rows.
        order, ranks = np.argsort(predictor), np.zeros(rows.count, np.int64)
        ranks[order[1:]] = np.cumsum(np.diff(predictor[order]) > 1e-11 * np.abs(predictor).max())
        pairs = sum(
            (_count_pairs(rows.time[own], outcome[own], ranks[own]) for own in rows.at_risk),
            np.zeros(2),
        )
        return {"concordance": metrics.ratio(*pairs.tolist())}
    if model == "poisson":
        with np.errstate(over="ignore"):
            likelihoods, _, expected = glm_terms(model, outcome, predictor)
        return {"loss": metrics.mean(-likelihoods), "rmse": metrics.rmse(outcome, expected)}
    return score_margins(
        "binary" if model == "logistic" else "regression", outcome, predictor[:, None]
    )


def _count_pairs(time: Floats, event: Floats, ranks: NDArray[np.int64]) -> Floats:
    """Return the concordant and the comparable pairs of Harrell's C.

    A tie in the ranks of the risks counts half.
    """
    # A row that is censored at the time of an event has outlived it.
    turn = 2 * np.unique(time, return_inverse=True)[1] + (event == 0)
    stride, died = turn.max() + 1, event == 1

    def count_later(
        groups: NDArray[np.int64], sought: NDArray[np.int64], events: NDArray[np.bool_]
    ) -> int:
        """Count the pairs of one of these events and a later row in the group that it seeks."""
        keys, starts = np.sort(groups * stride + turn), sought[events] * stride
        return int(
            (
                np.searchsorted(keys, starts + stride)
                - np.searchsorted(keys, starts + turn[events], "right")
            ).sum()
        )

    # A lower rank has the same leading bits, and then a 0 where this one has a 1.
    prefixes = (ranks >> bit for bit in range(int(ranks.max()).bit_length()))
    lower = sum(count_later(prefix, prefix - 1, died & (prefix % 2 == 1)) for prefix in prefixes)
    everyone = np.zeros_like(ranks)
    return np.array(
        [lower + count_later(ranks, ranks, died) / 2, count_later(everyone, everyone, died)]
    )
