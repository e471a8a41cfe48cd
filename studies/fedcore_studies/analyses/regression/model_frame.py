"""The variables of a formula as arrays, like R's ``model.frame``."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl

from fedcore_studies.analyses.expressions.evaluation import as_numbers, evaluate
from fedcore_studies.analyses.regression.blocks import Floats, LazyMatrix, RowIndex, join_columns
from fedcore_studies.analyses.regression.design import DesignColumn, category_shape
from fedcore_studies.analyses.regression.prediction import design_matrix

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.formula import FormulaVariable, ModelFormula

TIME_TOLERANCE = 2.0**-26
"""Times that differ by less than this share of a typical time are equal, as in R's ``aeqSurv``."""
EVENT_MODELS = ("logistic", "cox", "curves")
"""The models whose outcome is 0 or 1."""


class ModelFrame:
    """The variables of some rows, each of shape (rows,): float64, or the codes of categories.

    An undefined value becomes 0. Only the rows outside a subset can have one.
    """

    def __init__(self, rows: SiteRows, formula: ModelFormula, model: str) -> None:
        self.rows = rows
        self.formula = formula
        self.model = model
        self.is_guarded = rows.rules.min_category_count > 1
        """Whether no person may dominate a sum. Allowing categories of one person gives that up."""
        self.outcome = np.asarray(self.compute(formula.outcome), np.float64)
        self.weights = rows.weights
        self.predictors = [self.compute(variable) for variable in formula.predictors]
        self.offset = sum(map(self.compute, formula.offsets), np.zeros(len(rows)))
        self.stratum = number_cells(map(self.compute, formula.strata), len(rows))
        self.time: Floats = np.zeros(0)
        self.start: Floats | None = None
        if formula.time and formula.start:
            limits = np.concatenate([self.compute(formula.start), self.compute(formula.time)])
            self.start, self.time = np.split(_merge_times(limits), 2)
        elif formula.time:
            self.time = _merge_times(self.compute(formula.time))

    def compute(self, variable: FormulaVariable) -> NDArray[Any]:
        """Return a variable as float64 or integer codes, of shape (rows,)."""
        column = evaluate(variable.expression, self.rows.table)
        if variable.categories:
            return column.to_physical().cast(pl.Int16).fill_null(0).to_numpy()
        values = as_numbers(column).to_numpy()
        is_defined = np.abs(values) <= 1e100
        return values if is_defined.all() else np.where(is_defined, values, 0)

    @cached_property
    def at_risk(self) -> list[NDArray[np.intp]]:
        """For each stratum with events, the rows at risk at any: integers of shape (count,)."""
        order = np.argsort(self.stratum, kind="stable")
        ends = np.cumsum(np.bincount(self.stratum))
        strata = []
        for members in np.split(order, ends[:-1]):
            times = self.time[members]
            starts = -np.inf if self.start is None else self.start[members]
            event_times = np.sort(times[(self.outcome[members] == 1) & (starts < times)])
            if len(event_times):
                before_entry = np.searchsorted(event_times, starts, side="right")
                before_exit = np.searchsorted(event_times, times, side="right")
                strata.append(members[before_entry < before_exit])
        return strata

    def trim_starts(self, rows: RowIndex) -> Floats:
        """Return starts with which a person's rows do not overlap, as float64 of shape (count,)."""
        assert self.start is not None
        columns = {"person": self.rows.people, "start": self.start, "stop": self.time}
        covered_until = pl.col("stop").cum_max().shift().over("person", order_by="start")
        trimmed = pl.max_horizontal("start", covered_until).clip(upper_bound="stop")
        return pl.DataFrame(columns)[rows].select(trimmed).to_series().to_numpy()

    @cached_property
    def has_overlaps(self) -> bool:
        """Whether the rows of a person overlap. With a start, it takes enough people to tell."""
        if self.start is None:
            return True
        overlaps = self.trim_starts(slice(None)) > self.start
        return self.rows.count_people(overlaps) >= self.rows.rules.min_cell_count

    @cached_property
    def has_repeated_events(self) -> bool:
        """Whether people have several events, and enough of them to tell."""
        events_per_person = np.bincount(self.rows.people[self.outcome > 0])
        return bool((events_per_person > 1).sum() >= self.rows.rules.min_cell_count)

    @property
    def needs_clusters(self) -> bool:
        """False for disjoint ``(start, stop]`` rows with at most one event for each person."""
        return self.has_overlaps or self.has_repeated_events

    @cached_property
    def category_counts(self) -> NDArray[np.int64]:
        """The rows in each category of each predictor, as int64 of shape `category_shape`."""
        counts = np.zeros(category_shape(self.formula), np.int64)
        for index, variable in enumerate(self.formula.predictors):
            if variable.categories:
                counts[index] = np.bincount(self.predictors[index], minlength=counts.shape[1])
        return counts

    def design(self, columns: Sequence[DesignColumn]) -> LazyMatrix:
        """Return the design matrix with these columns."""
        factors = [column.factors for column in columns]

        def compute(block: RowIndex) -> Floats:
            values = [predictor[block] for predictor in self.predictors]
            return design_matrix(factors, values, len(self.outcome[block]))

        return LazyMatrix(len(self.rows), compute)

    def design_column(self, column: DesignColumn) -> Floats:
        """Return one column of the design matrix, as float64 of shape (rows,)."""
        return self.design([column])[:].ravel()

    def summed_offset(self) -> Floats:
        """Return the offset, or a Poisson model's exposure, as float64 of shape (rows,)."""
        return np.exp(self.offset.clip(max=200)) if self.model == "poisson" else self.offset

    def summed_columns(self, columns: Sequence[DesignColumn]) -> LazyMatrix:
        """Return the design, the outcome and the `summed_offset`."""
        design = self.design(columns)
        offset = self.summed_offset()
        return LazyMatrix(
            len(design),
            lambda block: join_columns(design[block], self.outcome[block], offset[block]),
        )


def number_cells(variables: Iterable[NDArray[Any]], rows: int) -> NDArray[np.intp]:
    """Return an index for each row's combination of values, as integers of shape (rows,)."""
    cells = np.zeros(rows, np.intp)
    for values in variables:
        _, codes = np.unique(values, return_inverse=True)
        _, cells = np.unique(cells * rows + codes, return_inverse=True)
    return cells


def _merge_times(times: Floats) -> Floats:
    """Replace times that differ only by rounding, like 0.3 and 61.7 - 61.4, with the smallest."""
    distinct, positions = np.unique(times, return_inverse=True)
    tolerance = TIME_TOLERANCE * max(1, np.abs(distinct).mean())
    is_first = np.diff(distinct, prepend=-np.inf) > tolerance
    merged = distinct[is_first][np.cumsum(is_first) - 1]
    return np.where(np.abs(merged) > tolerance, merged, 0)[positions]
