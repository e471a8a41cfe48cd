"""The rules that keep the sums of a formula from disclosing records. All thresholds count people.

They follow those of DataSHIELD: Gaye et al., DataSHIELD: taking the analysis to the data, not the
data to the analysis, International Journal of Epidemiology 43, 2014.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.errors import DataRule, DisclosureRiskError
from fedcore_studies.analyses.regression.design import (
    DesignColumn,
    choose_levels,
    list_columns,
    list_terms,
    name_term,
)
from fedcore_studies.analyses.regression.model_frame import EVENT_MODELS, ModelFrame, number_cells
from fedcore_studies.analyses.regression.singling_out import (
    check_dominance,
    check_outcome_products,
    check_subgroups,
)
from fedcore_studies.analyses.regression.weight_checks import (
    check_effective_size,
    check_weighted_columns,
    check_weights,
    effective_size,
    sum_weights,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.blocks import Floats

MAX_LEVELS = 40
"""Maximum number of categories of a predictor, and of strata, at a site with a policy."""
_FIRST_ROWS = 4096
"""Number of rows in which `_check_spread` looks for a quick answer."""


def check_frame(frame: ModelFrame) -> None:
    """Raise `DisclosureRiskError` if sums over these rows must not leave, at any coefficients.

    The error names only the first rule that fails, since each tells something about the rows.
    """
    rows = frame.rows
    formula = frame.formula
    if not rows.rules.has_thresholds:
        return

    # 1. Each group that is counted needs enough people. Curves send nothing but counts.
    _check_people(frame)
    _check_strata(frame)
    _check_categories(frame)
    if frame.model == "curves":
        return

    # 2. A model with nearly as many parameters as people would reproduce their rows.
    own_levels = choose_levels(formula, frame.category_counts)
    check_size(rows, list_columns(formula, own_levels))

    # A site that allows categories of one person has waived the remaining rules.
    if not frame.is_guarded:
        return

    # 3. No variable may set only a few people apart. With all categories of the codebook, these
    # columns cover those of any request.
    columns = list_columns(formula, choose_levels(formula))
    _check_entries(frame)
    _check_spreads(frame, columns)
    _check_knots(frame)

    # 4. Nor may several variables together single out one person.
    check_dominance(frame, columns)
    if frame.weights is not None:
        check_weighted_columns(frame.summed_columns(columns), frame.weights, rows.people)
    check_subgroups(frame)
    check_outcome_products(frame, columns)


def check_size(rows: SiteRows, columns: Sequence[DesignColumn]) -> None:
    """Raise `DisclosureRiskError` if there are too few people for this many parameters."""
    ratio = rows.rules.max_parameter_ratio
    people: float = rows.count_people()
    if rows.weights is not None and rows.weights.any():
        people = effective_size(*sum_weights(rows.weights, rows.people))
    if len(columns) > ratio * people:
        message = f"too few people for {len(columns)} parameters (maxParameterRatio is {ratio:g})"
        raise DisclosureRiskError(message, DataRule.PARAMETERS)


def _check_people(frame: ModelFrame) -> None:
    """Count the people in all rows, with and without weights, and in a Cox model's risk sets."""
    rows = frame.rows
    needed = max(rows.rules.min_count, rows.rules.min_category_count)
    setting = "minCount" if needed == rows.rules.min_count else "minCategoryCount"
    if rows.count_people() < needed:
        raise DisclosureRiskError(f"fewer than {needed} people have complete rows ({setting})")

    # Weights can reduce many people to a few.
    if rows.weights is not None:
        check_weights(rows.weights, rows.people, needed)
        _check_weighted_cells(rows, frame.stratum, "a stratum")
        if frame.model in EVENT_MODELS:
            _check_weighted_cells(rows, frame.outcome, "an outcome")

    # A Cox model sums only over the events, and over those who are at risk at one.
    if frame.model == "cox" and frame.at_risk:
        people = rows.count_people(frame.outcome == 1)
        _require(rows, people, "events occurred in", DataRule.OUTCOME, frame.formula.outcome.name)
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

    # Find who enters after the first event of their stratum, and the size of each risk set.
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


def _check_strata(frame: ModelFrame) -> None:
    """Decline too many strata, or a small one."""
    name = ":".join(variable.name for variable in frame.formula.strata)
    sizes = _people_by_cell(frame.rows, frame.stratum)
    if len(sizes) > MAX_LEVELS:
        raise DisclosureRiskError(f"there are more than {MAX_LEVELS} strata", DataRule.LEVELS, name)
    _require(frame.rows, int(sizes.min()), "a stratum has", DataRule.STRATUM, name)


def _check_categories(frame: ModelFrame) -> None:
    """Decline too many categories, a small one, or a small cell of an interaction."""
    rows = frame.rows
    for index, variable in enumerate(frame.formula.predictors):
        if np.count_nonzero(frame.category_counts[index]) > MAX_LEVELS:
            message = f"{variable.name} has more than {MAX_LEVELS} categories"
            raise DisclosureRiskError(message, DataRule.LEVELS, variable.name)

    for indexes in _list_categorical_terms(frame):
        name = name_term(frame.formula, indexes)
        cells = number_cells([frame.predictors[index] for index in indexes], len(rows))
        smallest = int(_people_by_cell(rows, cells).min())
        _require(rows, smallest, f"a category of {name} has", DataRule.CATEGORY, name)
        _check_weighted_cells(rows, cells, f"a category of {name}")


def _list_categorical_terms(frame: ModelFrame) -> list[list[int]]:
    """Return the index of each categorical predictor, and then the indexes of those that interact.

    For ``age * sex * ward``, these stand for ``sex``, ``ward`` and ``sex:ward``.
    """
    categorical = []
    for index, variable in enumerate(frame.formula.predictors):
        # A number with only two values divides the rows as categories do.
        values = frame.predictors[index]
        is_binary = np.isin(values, (values.min(), values.max())).all()
        if variable.categories or is_binary:
            categorical.append(index)

    terms = [[index] for index in categorical]
    for term in list_terms(frame.formula):
        categorical_part = [index for index in term if index in categorical]
        if categorical_part and categorical_part not in terms:
            terms.append(categorical_part)
    return terms


def _check_weighted_cells(rows: SiteRows, cells: NDArray[Any], subject: str) -> None:
    """Decline weights that leave a cell with too small an effective size."""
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
            _require(frame.rows, people, subject, DataRule.KNOTS, variable.name)


def _check_spreads(frame: ModelFrame, columns: Sequence[DesignColumn]) -> None:
    """Apply `_check_spread` to the outcome, to each offset and their sum, and to each column."""
    rows = frame.rows
    formula = frame.formula
    if formula.time is None:  # `_check_people` counts the events of a Cox model
        _check_spread(rows, formula.outcome.name, frame.outcome, DataRule.OUTCOME)
    for offset in formula.offsets:
        _check_spread(rows, "the offset", frame.compute(offset))
    _check_spread(rows, "the offset", frame.offset)
    for column in columns:
        _check_spread(rows, column.term, frame.design_column(column))


def _check_spread(
    rows: SiteRows, name: str, values: Floats, rule: DataRule = DataRule.SPREAD
) -> None:
    """Decline a variable that is constant except for a few people."""
    # Usually, one row of each of the first people shows that enough differ from any one value.
    _, sample = np.unique(rows.people[:_FIRST_ROWS], return_index=True)
    _, repeats = np.unique(values[sample], return_counts=True)
    differing_in_sample = len(sample) - repeats.max()
    if differing_in_sample >= rows.rules.min_category_count:
        return

    # A constant sets nobody apart.
    if values.min() == values.max():
        return

    _, codes = np.unique(values, return_inverse=True)
    most_common = _people_by_cell(rows, codes).argmax()
    differing = rows.count_people(codes != most_common)
    _require(rows, differing, f"{name} differs from its most common value in", rule, name)


def _people_by_cell(rows: SiteRows, cells: NDArray[np.intp]) -> NDArray[np.intp]:
    """Count the people in each cell, given each row's cell as integers of shape (rows,)."""
    # Find the distinct pairs of person and cell. np.unique hashes, which is slower than sorting.
    pairs = np.sort(rows.people * len(rows) + cells)
    is_first = np.diff(pairs, prepend=-1) > 0
    return np.bincount(pairs[is_first] % len(rows))


def _require(rows: SiteRows, people: int, subject: str, rule: DataRule, variable: str) -> None:
    """Decline a number of people that is neither zero nor enough for a category."""
    needed = rows.rules.min_category_count
    if 0 < people < needed:
        message = f"{subject} fewer than {needed} people (minCategoryCount)"
        raise DisclosureRiskError(message, rule, variable)
