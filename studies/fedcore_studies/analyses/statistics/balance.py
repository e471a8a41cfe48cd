"""Table 1 with weights. A variable is shown only if every site releases all of its cells."""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.base.result import ResultTable
from fedcore_studies.analyses.errors import DisclosureRiskError
from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.regression.weight_checks import (
    check_effective_size,
    check_weighted_columns,
    effective_size,
    sum_weights,
)
from fedcore_studies.analyses.statistics.differences import standardized_difference
from fedcore_studies.analyses.statistics.printing import WITHHELD
from fedcore_studies.analyses.statistics.summary import SECONDS_PER_DAY, Cells, Summary, Variable
from fedcore_studies.analyses.statistics.suppression import Array, is_small

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.analysis import Analysis
    from fedcore_studies.analyses.base.rows import SiteRows


def sum_balance(rows: SiteRows, summary: Summary, by: str) -> Weights:
    """Return float64 of shape (groups, categories, 5) for each variable, with zeros if withheld.

    A cell has 1 for the site, `sum_weights`, and the weighted sums of a number and of its square.
    """
    sums = {}
    for name, variable in summary.variables.items():
        if name == by:
            continue
        shape = (*variable.values.counts[1:].shape, 5)
        sums[f"balance/{name}"] = np.zeros(shape)
        if rows and not variable.values.withholding.any():
            with suppress(DisclosureRiskError):
                sums[f"balance/{name}"] = _sum_cells(rows, name, by, shape)
    return sums


def _sum_cells(rows: SiteRows, name: str, by: str, shape: tuple[int, ...]) -> Array:
    assert rows.weights is not None
    column = rows.table[name]
    if column.dtype.is_temporal():
        column = column.dt.epoch("s") / SECONDS_PER_DAY
    values = column.to_physical().cast(float).to_numpy()
    groups = rows.table[by].to_physical().to_numpy()
    is_number = not categories_of(column)
    needed = rows.rules.min_count if is_number else rows.rules.min_cell_count

    sums = np.zeros(shape)
    for group, code in np.ndindex(shape[:2]):
        # Other variables give the group's weight, and so that of its missing values.
        is_missing = (groups == group) & np.isnan(values)
        if is_small(rows.count_people(is_missing), rows.rules.min_cell_count):
            raise DisclosureRiskError("too few people lack the variable")
        check_effective_size(
            rows.weights[is_missing], rows.people[is_missing], rows.rules.min_cell_count, name
        )
        is_member = (groups == group) & ~is_missing & (is_number | (values == code))
        weights = rows.weights[is_member]
        people = rows.people[is_member]
        powers = values[is_member, None] ** [1, 2]
        if len(people) and needed > 1:
            check_effective_size(weights, people, needed, name)
            check_weighted_columns(powers[:, :1], weights, people)
        sums[group, code] = [1, *sum_weights(weights, people), *(weights @ powers)]
    return sums


@np.errstate(invalid="ignore")  # a group may be empty
def tabulate_balance(analysis: Analysis, summary: Summary, totals: Weights, by: str) -> ResultTable:
    """Return the table for the totals of `sum_balance`."""
    groups = categories_of(analysis.schema[by])
    columns = range(1, 1 + len(groups))
    rules = analysis.pooled_rules
    rows: list[list[Any]] = []
    for name, unweighted in summary.variables.items():
        if name == by:
            continue
        label = analysis.codebook.label(name)
        sites, weights, squared_weights, sums, squares = totals[f"balance/{name}"].transpose(
            2, 0, 1
        )
        cells = Cells(*(numbers[columns] for numbers in unweighted.values))
        sizes = np.vectorize(effective_size)(weights, squared_weights)
        needed = rules.min_count if unweighted.is_number else rules.min_cell_count
        lacks_sites = sites.min() < analysis.account.sites
        if lacks_sites or cells.withholding.any() or is_small(sizes, needed).any():
            rows.append([label, *[WITHHELD] * len(groups), None])
            continue

        if unweighted.is_number:
            # As in R's survey::svyvar, the variance gets the factor n / (n - 1).
            means = (sums / weights).ravel()
            variances = ((squares / weights).ravel() - means**2).clip(0)
            variable = Variable(cells, unweighted.missing, means, variances * cells.counts.ravel())
            deviations = map(variable.deviation, range(len(groups)))
            block = [[f"{label}, mean", *means, None], [f"{label}, SD", *deviations, None]]
        else:
            bases = np.broadcast_to(weights.sum(axis=1, keepdims=True), weights.shape)
            variable = Variable(cells._replace(counts=weights, bases=bases), unweighted.missing)
            percentages = 100 * weights / bases
            block = [
                [f"{label}: {category}, %", *percentages[:, code], None]
                for code, category in enumerate(categories_of(analysis.schema[name]))
            ]
        if pairs := list(combinations(np.flatnonzero(weights.any(axis=1)).tolist(), 2)):
            block[0][-1] = np.mean([standardized_difference(variable, *pair) for pair in pairs])
        rows += block
    head = ["Characteristic", *groups, "SMD"]
    return ResultTable(title="Balance after weighting", head=head, rows=rows)
