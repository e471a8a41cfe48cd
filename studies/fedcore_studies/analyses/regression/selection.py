"""Choose the rows of a site that a formula uses, and check them."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

import numpy as np
import polars as pl

from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.errors import (
    DataRule,
    DataRuleError,
    DisclosureRiskError,
    EmptySubsetError,
)
from fedcore_studies.analyses.expressions.evaluation import evaluate, evaluate_condition
from fedcore_studies.analyses.regression.disclosure_checks import check_frame
from fedcore_studies.analyses.regression.model_frame import EVENT_MODELS, ModelFrame
from fedcore_studies.analyses.regression.singling_out import check_subset
from fedcore_studies.analyses.regression.weight_checks import MAX_WEIGHT, require_positive

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.formula import FormulaVariable, ModelFormula
    from fedcore_studies.analyses.regression.weighting import RowWeighting

_R_KEEPS_MORE = (
    "rows with missing values were left out that R would keep, as with |, &, %in% or ifelse(); to "
    "keep them, derive the variable in the codebook"
)
_OUTCOME_LOST = "leaving out the rows with missing values removed all events, or all non-events"
_REPEATED = "people have several events; if the rows repeat one follow-up, choose one with subset"
_CONSTANT = "{} is {} true; check that all sites use the same codes and units"


def list_warnings(formula: ModelFormula) -> list[str]:
    """Return all warnings that `select_frame` can give."""
    warnings = [_R_KEEPS_MORE, _OUTCOME_LOST, _REPEATED]
    for name in formula.comparisons.values():
        warnings += [_CONSTANT.format(name, "never"), _CONSTANT.format(name, "always")]
    return warnings


def select_frame(
    rows: SiteRows, formula: ModelFormula, model: str, weighting: RowWeighting | None = None
) -> ModelFrame:
    """Narrow ``rows`` to the complete ones in the subset, and return their variables.

    Raise `DataRuleError` if they do not fit the model, or are below a threshold.
    """
    # 1. Drop the incomplete rows.
    required = set(weighting.required if weighting else ())
    for variable in formula.inputs():
        required |= variable.expression.required_columns()
    _warn_about_incomplete(rows, formula, model, rows.find_complete(required))
    rows.drop_incomplete(required)
    if not rows:
        raise DataRuleError("no row has all variables of the formula")
    _warn_about_constants(rows, formula)
    if weighting:
        rows.weights = weighting.compute(rows).clip(0, 2 * MAX_WEIGHT)  # finite outside the subset

    # 2. Split them by the subset.
    left_out = None
    if formula.subset:
        is_chosen = rows.compute(formula.subset.name, formula.subset.expression).to_numpy()
        check_subset(rows, formula.subset, is_chosen)
        left_out = copy.copy(rows)
        left_out.keep_subset(~is_chosen)
        rows.keep_subset(is_chosen)
        rows.has_chosen_subset = True
        if not rows:
            raise EmptySubsetError("no complete row is in the subset")

    # 3. Check the rows that are used.
    frame = ModelFrame(rows, formula, model)
    _check_values(frame)
    check_frame(frame)
    if formula.time and frame.has_repeated_events and frame.has_overlaps:
        rows.warnings.add(_REPEATED)

    # 4. The sums of the others are the difference of two jobs, so they must meet the thresholds.
    # They need not be valid: the subset may exist to leave out the logarithm of 0.
    if left_out:
        try:
            check_frame(ModelFrame(left_out, formula, model))
        except DeclinedError as error:
            message = f"among the rows that are left out, {error}"
            term = error.variable if isinstance(error, DataRuleError) else ""
            raise DisclosureRiskError(message, DataRule.LEFT_OUT, term or "the model") from None
    return frame


def _warn_about_constants(rows: SiteRows, formula: ModelFormula) -> None:
    for comparison, name in formula.comparisons.items():
        is_true = evaluate_condition(comparison, rows.table)
        if is_true.n_unique() == 1:
            rows.warnings.add(_CONSTANT.format(name, "always" if is_true[0] else "never"))


def _warn_about_incomplete(
    rows: SiteRows, formula: ModelFormula, model: str, is_complete: NDArray[np.bool_]
) -> None:
    """Add warnings about the rows that will be dropped, if they are about enough people."""
    if is_complete.all():
        return
    is_wanted = np.ones(len(rows), bool)
    if formula.subset:
        is_wanted = evaluate_condition(formula.subset.expression, rows.table).to_numpy()

    only_r_keeps = is_wanted & ~is_complete
    for variable in formula.variables():
        only_r_keeps &= evaluate(variable.expression, rows.table).is_not_null().to_numpy()
    if rows.count_people(only_r_keeps) >= rows.rules.min_cell_count:
        rows.warnings.add(_R_KEEPS_MORE)

    if model in EVENT_MODELS:
        outcome = evaluate(formula.outcome.expression, rows.table).to_physical().cast(pl.Float64)
        for value in (0, 1):
            has_value = is_wanted & (outcome.to_numpy() == value)
            is_lost = not has_value[is_complete].any()
            if is_lost and rows.count_people(has_value) >= rows.rules.min_cell_count:
                rows.warnings.add(_OUTCOME_LOST)


def _check_values(frame: ModelFrame) -> None:
    formula = frame.formula
    outcome = frame.outcome
    for variable in formula.variables():
        frame.rows.compute(variable.name, variable.expression)  # raises if it is undefined
    if frame.weights is not None:
        require_positive(frame.weights)
    if frame.model == "poisson" and ((outcome < 0) | (outcome % 1 != 0)).any():
        raise _unusable(formula.outcome, "must be a count: a whole number of at least 0")
    needs_zero_or_one = frame.model in EVENT_MODELS and not formula.outcome.categories
    if needs_zero_or_one and not np.isin(outcome, (0, 1)).all():
        raise _unusable(formula.outcome, "must be 0 or 1; for other codes, write a comparison")
    if formula.time and (frame.time < 0).any():
        raise _unusable(formula.time, "is negative in some rows")
    if formula.start and frame.start is not None and np.any(frame.time <= frame.start):
        raise _unusable(formula.start, "must be before the stop in every row")


def _unusable(variable: FormulaVariable, problem: str) -> DataRuleError:
    return DataRuleError(f"{variable.name} {problem}", DataRule.VALUES, variable.name)
