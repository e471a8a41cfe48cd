"""The rules that keep the sums of a formula from disclosing records. All thresholds count people.

They follow those of DataSHIELD: Gaye et al., DataSHIELD: taking the analysis to the data, not the
data to the analysis, International Journal of Epidemiology 43, 2014.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations, product
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl

from fedcore.analyses.errors import DataRule, DisclosureRiskError
from fedcore.analyses.expressions.evaluation import evaluate
from fedcore.analyses.expressions.parser import Expression
from fedcore.analyses.regression.blocks import Floats, LazyMatrix, RowIndex, join_columns
from fedcore.analyses.regression.design import (
    DesignColumn,
    choose_levels,
    list_columns,
    list_terms,
    name_term,
)
from fedcore.analyses.regression.leverage import ColumnSpace
from fedcore.analyses.regression.model_frame import EVENT_MODELS, ModelFrame, number_cells
from fedcore.analyses.regression.weight_checks import (
    check_effective_size,
    check_weighted_columns,
    check_weights,
    effective_size,
    sum_weights,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.analyses.base.rows import SiteRows
    from fedcore.analyses.regression.formula import FormulaVariable

MAX_LEVELS = 40
"""Maximum number of categories of a predictor, and of strata, at a site with a policy."""
_FIRST_ROWS = 4096
_CHOOSING = ("ifelse", "coalesce", "pmin", "pmax")


def check_frame(frame: ModelFrame) -> None:
    """Raise `DisclosureRiskError` if sums over these rows must not leave, at any coefficients."""
    formula = frame.formula
    if not frame.rows.rules.has_thresholds:
        return
    _check_people(frame)
    _check_categories(frame)
    if frame.model == "curves":
        return
    check_size(frame.rows, list_columns(formula, choose_levels(formula, frame.category_counts)))
    if not frame.is_guarded:
        return

    _check_entries(frame)

    # With all categories of the codebook, this covers the columns of any request.
    columns = list_columns(formula, choose_levels(formula))
    if formula.time is None:
        _check_spread(frame.rows, formula.outcome.name, frame.outcome)
    for offset in (*map(frame.compute, formula.offsets), frame.offset):
        _check_spread(frame.rows, "the offset", offset)
    for term, values in _each_column(frame, columns):
        _check_spread(frame.rows, term, values)
    _check_knots(frame)
    _check_dominance(frame, columns)
    if frame.weights is not None:
        check_weighted_columns(frame.summed_columns(columns), frame.weights, frame.rows.people)
    _check_products(frame, columns)


def check_size(rows: SiteRows, columns: Sequence[DesignColumn]) -> None:
    """Raise `DisclosureRiskError` if there are too few people for this many parameters."""
    ratio = rows.rules.max_parameter_ratio
    people: float = rows.count_people()
    if rows.weights is not None and rows.weights.any():
        people = effective_size(*sum_weights(rows.weights, rows.people))
    if len(columns) > ratio * people:
        message = f"too few people for {len(columns)} parameters (maxParameterRatio is {ratio:g})"
        raise DisclosureRiskError(message, DataRule.PARAMETERS)


def check_subset(rows: SiteRows, subset: FormulaVariable, is_chosen: NDArray[np.bool_]) -> None:
    """Decline if a part of a subset, given as bool of shape (rows,), singles out a person."""
    if rows.rules.min_category_count > 1:
        steps = [values for _, values in _compute_steps(rows.table, [subset])]
        columns = join_columns(is_chosen.astype(float), *steps)
        ColumnSpace(columns, rows.people).check("the conditions of the subset")


def _check_people(frame: ModelFrame) -> None:
    rows = frame.rows
    needed = max(rows.rules.min_count, rows.rules.min_category_count)
    setting = "minCount" if needed == rows.rules.min_count else "minCategoryCount"
    if rows.count_people() < needed:
        raise DisclosureRiskError(f"fewer than {needed} people have complete rows ({setting})")
    if rows.weights is not None:
        check_weights(rows.weights, rows.people, needed)
        _check_weighted_cells(rows, frame.stratum, "a stratum")
        if frame.model in EVENT_MODELS:
            _check_weighted_cells(rows, frame.outcome, "an outcome")
    if frame.model == "cox" and frame.at_risk:
        people = rows.count_people(frame.outcome == 1)
        _require(rows, people, "events occurred in", DataRule.SPREAD, frame.formula.outcome.name)
        if rows.count_people(np.concatenate(frame.at_risk)) < needed:
            raise DisclosureRiskError(
                f"fewer than {needed} people are at risk at any event ({setting})"
            )


def _check_entries(frame: ModelFrame) -> None:
    """Decline a start that affects only a few people, or that cuts the risk sets into tiny ones."""
    rows = frame.rows
    if frame.formula.start is None or frame.start is None or not frame.at_risk:
        return
    name = frame.formula.start.name
    _check_spread(rows, name, frame.start)

    is_late = np.zeros(len(rows), bool)
    sizes_by_stratum = []
    for members in frame.at_risk:
        stops = frame.time[members]
        event_times = stops[frame.outcome[members] == 1]
        is_in_stratum = frame.stratum == frame.stratum[members[0]]
        is_late |= is_in_stratum & (frame.start >= event_times.min())
        entered = np.searchsorted(np.sort(frame.trim_starts(members)), event_times)
        left = np.searchsorted(np.sort(stops), event_times)
        sizes_by_stratum.append(entered - left)

    # The model without a start differs from this one only by those who enter after an event.
    _require(rows, rows.count_people(is_late), f"{name} delays", DataRule.SPREAD, name)

    # The first and the last risk sets are small in any study.
    sizes = np.concatenate(sizes_by_stratum)
    _require(rows, int(np.median(sizes)), "half of the risk sets have", DataRule.SPREAD, name)
    if sizes.max() < rows.rules.min_count:
        raise DisclosureRiskError(f"no risk set has {rows.rules.min_count} people (minCount)")


def _check_categories(frame: ModelFrame) -> None:
    rows = frame.rows
    if frame.stratum.max() >= MAX_LEVELS:
        raise DisclosureRiskError(f"there are more than {MAX_LEVELS} strata", DataRule.STRATUM)
    _require(rows, _people_by_cell(rows, frame.stratum).min(), "a stratum has", DataRule.STRATUM)

    # A number with only two values counts as categorical.
    discrete = []
    for index, variable in enumerate(frame.formula.predictors):
        if np.count_nonzero(frame.category_counts[index]) > MAX_LEVELS:
            message = f"{variable.name} has more than {MAX_LEVELS} categories"
            raise DisclosureRiskError(message, DataRule.VALUES, variable.name)
        values = frame.predictors[index]
        if variable.categories or np.isin(values, (values.min(), values.max())).all():
            discrete.append(index)

    # Check each of them, and the cells of their interactions.
    terms = [[index] for index in discrete] + list_terms(frame.formula)
    crossings = [tuple(index for index in term if index in discrete) for term in terms]
    for indexes in dict.fromkeys(filter(None, crossings)):
        name = name_term(frame.formula, indexes)
        cells = number_cells([frame.predictors[index] for index in indexes], len(rows))
        people = _people_by_cell(rows, cells).min()
        _require(rows, people, f"a category of {name} has", DataRule.CATEGORY, name)
        _check_weighted_cells(rows, cells, f"a category of {name}")


def _check_weighted_cells(rows: SiteRows, cells: NDArray[Any], subject: str) -> None:
    if rows.weights is None:
        return
    needed = rows.rules.min_category_count
    for cell in np.unique(cells):
        is_member = cells == cell
        check_effective_size(rows.weights[is_member], rows.people[is_member], needed, subject)


def _check_knots(frame: ModelFrame) -> None:
    """Count the people in each range outside which a spline, or a product of two, can be 0."""
    for variable, values in zip(frame.formula.predictors, frame.predictors, strict=True):
        if not variable.knots:
            continue
        subject = f"a range between the knots of {variable.name} has"
        for low, high in product([-np.inf, *variable.knots[:-2]], [*variable.knots[2:], np.inf]):
            people = frame.rows.count_people((low < values) & (values < high))
            _require(frame.rows, people, subject, DataRule.SPREAD, variable.name)


def _check_spread(rows: SiteRows, name: str, values: Floats) -> None:
    """Decline a variable that is constant except for a few people."""
    # Usually, a row of each of the first people shows that enough differ from any one value.
    _, sample = np.unique(rows.people[:_FIRST_ROWS], return_index=True)
    _, repeats = np.unique(values[sample], return_counts=True)
    if len(sample) - repeats.max() >= rows.rules.min_category_count or not np.ptp(values):
        return
    _, codes = np.unique(values, return_inverse=True)
    people = rows.count_people(codes != _people_by_cell(rows, codes).argmax())
    _require(rows, people, f"{name} differs from its most common value in", DataRule.SPREAD, name)


def _check_dominance(frame: ModelFrame, columns: Sequence[DesignColumn]) -> None:
    """Check the leverage. Intermediate results count, or adding a known column would hide them."""
    summed = frame.summed_columns(columns)
    steps = [values for _, values in _compute_steps(frame.rows.table, frame.formula.variables())]
    strata = np.arange(frame.stratum.max() + 1)

    def join(block: RowIndex) -> Floats:
        others = [values[block] for values in (frame.offset, *steps)]
        return join_columns(summed[block], *others, frame.stratum[block, None] == strata)

    ColumnSpace(LazyMatrix(len(summed), join), frame.rows.people).check("the formula's variables")


def _check_products(frame: ModelFrame, columns: Sequence[DesignColumn]) -> None:
    """Check the products of two variables, which the derivatives sum and leverage does not see."""
    formula = frame.formula

    def check_overlap(first: str, second: str, is_in_both: NDArray[np.bool_]) -> None:
        people = frame.rows.people[is_in_both]
        if len(people) and not np.ptp(people):
            message = f"{first} and {second} together single out one person"
            raise DisclosureRiskError(message, DataRule.DOMINANCE)

    variables = [*formula.predictors, *formula.offsets]
    outcomes = [frame.outcome != 0]
    if frame.model in EVENT_MODELS:
        outcomes.append(frame.outcome == 0)
    else:
        variables.append(formula.outcome)

    # Two subgroups that the formula itself defines.
    subgroups = []
    for name, values in _compute_steps(frame.rows.table, variables):
        subgroups.append((name, values != 0))
        if np.isin(values, (0, 1)).all():
            subgroups.append((name, values == 0))
    for (first, is_in_first), (second, is_in_second) in combinations(subgroups, 2):
        check_overlap(first, second, is_in_first & is_in_second)

    # A column of numbers and an outcome.
    for term, values in _each_column(frame, columns):
        if not np.isin(values, (0, 1)).all():
            for has_outcome in outcomes:
                check_overlap(term, formula.outcome.name, has_outcome & (values != 0))


def _each_column(
    frame: ModelFrame, columns: Sequence[DesignColumn]
) -> Iterator[tuple[str, Floats]]:
    for column in columns:
        yield column.term, frame.design([column])[:].ravel()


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


def _people_by_cell(rows: SiteRows, cells: NDArray[np.intp]) -> NDArray[np.intp]:
    # np.unique hashes integers, which is much slower than sorting them.
    pairs = np.sort(rows.people * len(rows) + cells)
    is_first = np.diff(pairs, prepend=-1) > 0
    return np.bincount(pairs[is_first] % len(rows))


def _require(rows: SiteRows, people: int, subject: str, rule: DataRule, variable: str = "") -> None:
    needed = rows.rules.min_category_count
    if 0 < people < needed:
        message = f"{subject} fewer than {needed} people (minCategoryCount)"
        raise DisclosureRiskError(message, rule, variable)
