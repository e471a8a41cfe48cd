"""The cells of Table 1, and what a site contributes to them.

The first column is the overall one. The groups follow, and then the sites.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.statistics.clusters import Cluster, form_clusters
from fedcore_studies.analyses.statistics.suppression import (
    Array,
    choose_hidden_cells,
    is_dominated,
    is_small,
    mean_reveals_someone,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tasks.disclosure_thresholds import DatasetRules
    from fedcore_studies.analyses.base.rows import SiteRows

SECONDS_PER_DAY = 86_400


class Cells(NamedTuple):
    """Counts that add up over the sites. Each field is int64 of shape (columns, categories)."""

    counts: Array
    bases: Array
    """The denominators of the percentages, from the sites that have released the cell."""
    withholding: Array
    """The number of sites that have not."""
    people: Array

    @classmethod
    def of(cls, counts: Any, people: Any, totals: Any) -> Cells:
        """Return exact cells, given the total of each column."""
        counts = np.array(counts, np.int64).reshape(len(totals), -1)
        zeros = np.zeros_like(counts)
        bases = zeros + np.reshape(totals, (-1, 1))
        return cls(counts, bases, zeros, np.array(people, np.int64).reshape(counts.shape))

    def hide(self, where: Any) -> None:
        """Erase the columns or the cells that an index selects."""
        for numbers in self:
            numbers[where] = 0
        self.withholding[where] = 1


@dataclass
class Variable:
    """The statistics of a variable in each column."""

    values: Cells
    """A cell for each category. A number has a single one, for the values behind its mean."""
    missing: Cells
    means: Array = field(default_factory=lambda: np.zeros(0))
    squares: Array = field(default_factory=lambda: np.zeros(0))
    """The sums of squared distances from the means."""
    clusters: list[list[Cluster]] = field(default_factory=list)
    quartiles: list[dict[str, float]] = field(default_factory=list)
    """Those that the result shows, by name. Only the organizer computes them."""

    @property
    def is_number(self) -> bool:
        """Whether it has means, and not categories. Dates are numbers of days."""
        return bool(len(self.means))

    def deviation(self, column: int) -> float:
        """Return the sample standard deviation, which is NaN for a single value."""
        freedom = self.values.counts[column, 0] - 1
        return math.sqrt(self.squares[column] / freedom) if freedom > 0 else math.nan


class Summary(NamedTuple):
    """The statistics of one site, or their totals."""

    rows: Cells
    people: Cells
    variables: dict[str, Variable]

    def cells(self) -> dict[str, Cells]:
        """Return all counts, by their names in a site's reply."""
        cells = {"size": self.rows, "people": self.people}
        for name, variable in self.variables.items():
            cells[f"values/{name}"] = variable.values
            cells[f"missing/{name}"] = variable.missing
        return cells

    def hide(self, columns: Any) -> None:
        """Erase whole columns."""
        for cells in self.cells().values():
            cells.hide(columns)

    def hide_overlap(self, groups: range, threshold: int) -> None:
        """Hide the groups' people if their sum shows that a few have rows in several groups."""
        if is_small(self.people.counts[groups].sum() - self.people.counts[0, 0], threshold):
            self.people.hide(groups)


def summarize(rows: SiteRows, names: Sequence[str], by: str, rules: DatasetRules) -> Summary:
    """Return what a site releases for the overall column, and for any groups of ``by``."""
    members = [np.ones(len(rows), bool)]
    if by:
        codes = rows.table[by].to_physical().to_numpy()
        members += [codes == code for code in range(len(categories_of(rows.table[by])))]
    groups = range(1, len(members))
    sizes = np.sum(members, axis=1)
    people = np.array([rows.count_people(selection) for selection in members])
    summary = Summary(Cells.of(sizes, people, sizes), Cells.of(people, people, people), {})

    # The other groups would give a small one by subtraction. A single one shows everyone's value.
    needed = max(rules.min_count, rules.min_cell_count)
    has_one_group = needed > 1 and np.count_nonzero(people[groups]) == 1
    withholds_groups = has_one_group or is_small(people, needed).any()
    without_groups = [members[0]] + [~members[0]] * len(groups)
    for name in names:
        selections = without_groups if withholds_groups or name == by else members
        summary.variables[name] = _summarize_variable(rows, name, np.array(selections), rules)
    summary.hide_overlap(groups, rules.min_cell_count)
    if withholds_groups:
        summary.hide(groups)
    if people[0] < needed:
        summary.hide(0)
    return summary


def _summarize_variable(rows: SiteRows, name: str, members: Array, rules: DatasetRules) -> Variable:
    """Describe a variable. ``members`` is bool of shape (columns, rows)."""
    column = rows.table[name]
    has_value = members & column.is_not_null().to_numpy()
    sizes = has_value.sum(axis=1)
    gaps = members.sum(axis=1) - sizes
    # Missing values are counted exactly, as in the account of the rows.
    missing = Cells.of(gaps, np.zeros_like(gaps), sizes + gaps)
    if categories_of(column):
        return Variable(_count_categories(rows, name, has_value, rules), missing)

    if column.dtype.is_temporal():
        column = column.dt.epoch("s") / SECONDS_PER_DAY
    samples = [(column.to_numpy()[selection], rows.people[selection]) for selection in has_value]
    cells = Cells.of(sizes, [rows.count_people(selection) for selection in has_value], sizes)
    hide_means(cells, [mean_reveals_someone(*sample, rules.min_count) for sample in samples])
    variable = Variable(cells, missing, np.zeros(len(sizes)), np.zeros(len(sizes)))
    variable.clusters = [[] for _ in sizes]
    for position in np.flatnonzero(cells.counts):
        values, people = samples[position]
        variable.means[position] = math.fsum(values) / len(values)
        variable.squares[position] = math.fsum((values - variable.means[position]) ** 2)
        variable.clusters[position] = form_clusters(values, people, rules.min_count)
    if rules.min_count > 1 and cells.counts[1:].any():
        # Two ways of clustering the same rows could differ by one person.
        variable.clusters[0] = list(chain(*variable.clusters[1:]))
    return variable


def hide_means(cells: Cells, is_unsafe: Sequence[bool]) -> None:
    """Hide the unsafe columns, and with them all groups, which add up to the overall column."""
    if any(is_unsafe):
        cells.hide(range(1, len(is_unsafe)))
    if is_unsafe[0]:
        cells.hide(0)


def _count_categories(rows: SiteRows, name: str, has_value: Array, rules: DatasetRules) -> Cells:
    column = rows.table[name]
    codes = column.to_physical().cast(int).fill_null(0).to_numpy()
    shape = (2, len(categories_of(column)))
    tables = np.array([rows.tabulate([selection, codes], shape) for selection in has_value])
    selected = tables[:, :, 1]  # the axes: selection, rows or people, category
    counts = selected[:, 0]
    people = selected[:, 1]
    cells = Cells.of(counts, people, counts.sum(axis=1))

    is_unsafe = np.array([is_dominated(rows.people[some], rules.min_count) for some in has_value])
    if rules.min_cell_count > 1:
        is_unsafe |= np.count_nonzero(counts, axis=1) == 1  # it would show everyone's value
    cells.hide(choose_hidden_cells(people, rules.min_cell_count, is_unsafe))
    return cells
