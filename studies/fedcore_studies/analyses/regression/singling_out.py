"""Decline a formula whose terms together single out one person, and name those terms.

A *step* is any intermediate result of an expression, such as ``age > 90`` in ``I(dose + (age >
90))``. Steps are checked like terms, or adding a known column would hide them.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from itertools import combinations, groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import polars as pl

from fedcore_studies.analyses.errors import DataRule, DisclosureRiskError, name_pair
from fedcore_studies.analyses.expressions.evaluation import evaluate
from fedcore_studies.analyses.expressions.parser import Expression
from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    Matrix,
    RowIndex,
    join_columns,
)
from fedcore_studies.analyses.regression.leverage import ColumnSpace
from fedcore_studies.analyses.regression.model_frame import EVENT_MODELS, ModelFrame

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.design import DesignColumn
    from fedcore_studies.analyses.regression.formula import FormulaVariable

_CHOOSING = ("ifelse", "coalesce", "pmin", "pmax")
"""The functions that return one of their arguments."""


class _FormulaPart(NamedTuple):
    """The columns of a term, or of one of its steps."""

    term: str
    columns: Matrix
    is_step: bool = False


def check_subset(rows: SiteRows, subset: FormulaVariable, is_chosen: NDArray[np.bool_]) -> None:
    """Decline if a part of a subset, given as bool of shape (rows,), singles out a person."""
    if rows.rules.min_category_count == 1:
        return
    steps = [values for _, values in _compute_steps(rows.table, [subset])]
    space = ColumnSpace(join_columns(is_chosen.astype(float), *steps), rows.people)
    space.check("the conditions of the subset", rule=DataRule.SUBSET, term=subset.name)


def check_dominance(frame: ModelFrame, columns: Sequence[DesignColumn]) -> None:
    """Decline if one person dominates any linear combination of the terms and their steps."""
    parts = _list_parts(frame, columns)
    try:
        _check_leverage(frame.rows, parts)
    except DisclosureRiskError as error:
        rule, terms = _find_cause(frame.rows, parts)
        raise DisclosureRiskError(f"{error} in {terms}", rule, terms) from None


def _list_parts(frame: ModelFrame, columns: Sequence[DesignColumn]) -> list[_FormulaPart]:
    """Return all that a site sums, and then the steps."""
    formula = frame.formula
    strata = np.arange(frame.stratum.max() + 1)
    is_in_stratum = LazyMatrix(len(frame.rows), lambda block: frame.stratum[block, None] == strata)
    parts = [
        _FormulaPart(formula.outcome.name, frame.outcome),
        _FormulaPart("the offset", frame.offset),
        _FormulaPart("the offset", frame.summed_offset()),
        _FormulaPart("the strata", is_in_stratum),
    ]
    for term, of_term in groupby(columns, lambda column: column.term):
        parts.append(_FormulaPart(term, frame.design(list(of_term))))
    for term, values in _compute_steps(frame.rows.table, formula.variables()):
        parts.append(_FormulaPart(term, values, is_step=True))
    return parts


def _check_leverage(rows: SiteRows, parts: Sequence[_FormulaPart]) -> None:
    def join(block: RowIndex) -> Floats:
        return np.asarray(join_columns(*(part.columns[block] for part in parts)), np.float64)

    ColumnSpace(LazyMatrix(len(rows), join), rows.people).check("the formula's variables")


def _find_cause(rows: SiteRows, parts: list[_FormulaPart]) -> tuple[DataRule, str]:
    """Return the rule, and the term or pair to change, for parts that a person dominates."""

    def is_dominated(*some_parts: _FormulaPart) -> bool:
        try:
            _check_leverage(rows, some_parts)
        except DisclosureRiskError:
            return True
        return False

    # 1. Leverage grows with each part, so bisection finds the one that takes it over the limit.
    position = bisect_left(
        range(len(parts) - 1), x=True, key=lambda last: is_dominated(*parts[: last + 1])
    )
    culprit = parts[position]

    # 2. The steps come last, so the model itself is fine if a step is at fault.
    if culprit.is_step:
        return DataRule.STEP, culprit.term
    if is_dominated(culprit):
        return DataRule.DOMINANCE, culprit.term

    # 3. Otherwise find an earlier term that it takes as well.
    partner = bisect_left(
        range(position), x=True, key=lambda last: is_dominated(*parts[: last + 1], culprit)
    )
    return DataRule.DOMINANCE, name_pair(parts[partner].term, culprit.term)


def check_subgroups(frame: ModelFrame) -> None:
    """Decline two steps whose subgroups have exactly one person in common.

    The derivatives sum products of two variables, which leverage does not see.
    """
    formula = frame.formula
    variables = [*formula.predictors, *formula.offsets]
    if frame.model not in EVENT_MODELS:
        variables.append(formula.outcome)

    # A step selects the rows in which it is not 0. A condition also selects all others.
    subgroups = []
    for term, values in _compute_steps(frame.rows.table, variables):
        subgroups.append((term, values != 0))
        if _is_indicator(values):
            subgroups.append((term, values == 0))

    for (first, is_in_first), (second, is_in_second) in combinations(subgroups, 2):
        if _is_one_person(frame.rows, is_in_first & is_in_second):
            raise _pair_error(DataRule.STEP, first, second)


def check_outcome_products(frame: ModelFrame, columns: Sequence[DesignColumn]) -> None:
    """Decline a column of numbers whose product with an outcome is one person's value."""
    outcomes = [frame.outcome != 0]
    if frame.model in EVENT_MODELS:
        outcomes.append(frame.outcome == 0)

    for column in columns:
        values = frame.design_column(column)
        if _is_indicator(values):
            continue
        for has_outcome in outcomes:
            if _is_one_person(frame.rows, has_outcome & (values != 0)):
                raise _pair_error(DataRule.DOMINANCE, column.term, frame.formula.outcome.name)


def _is_indicator(values: NDArray[Any]) -> bool:
    return bool(np.isin(values, (0, 1)).all())


def _is_one_person(rows: SiteRows, is_selected: NDArray[np.bool_]) -> bool:
    people = rows.people[is_selected]
    return len(people) > 0 and bool(people.min() == people.max())


def _pair_error(rule: DataRule, first: str, second: str) -> DisclosureRiskError:
    message = f"{first} and {second} together single out one person"
    return DisclosureRiskError(message, rule, name_pair(first, second))


def _compute_steps(
    table: pl.DataFrame, variables: Sequence[FormulaVariable]
) -> Iterator[tuple[str, NDArray[Any]]]:
    """Yield each intermediate result as numbers or indicators, with the name of its variable."""
    steps = {
        step: variable.name
        for variable in variables
        for step in _list_steps(variable.expression, table.clear())
    }
    for step, name in steps.items():
        column = evaluate(step, table)
        values = column.to_physical().cast(pl.Float64).to_numpy()
        if column.dtype == pl.Enum:
            for code in np.unique(values):
                yield name, values == code
        else:
            yield name, np.nan_to_num(values, posinf=0, neginf=0).clip(-1e100, 1e100)


def _list_steps(expression: Expression, schema: pl.DataFrame) -> Iterator[Expression]:
    """Yield the parts of an expression that compute something from a column."""
    for part in expression.walk():
        if part.operation in {"<column>", "<keyword>"} or not part.columns():
            continue
        yield part
        if part.operation not in _CHOOSING:
            continue

        # Such a function can return a known argument for everyone but one person.
        sign = "-" if evaluate(part, schema).dtype == pl.Float64 else "!="
        for operand in part.operands:
            argument = operand.operands[0] if operand.operation == "<keyword>" else operand
            yield Expression("is.na", (argument,))
            difference = Expression(sign, (part, argument))
            with suppress(ValueError):  # the test of ifelse may have another type
                evaluate(difference, schema)
                yield difference
