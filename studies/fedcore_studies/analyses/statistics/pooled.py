"""Pooled thresholds: the sites have sent exact sums, and the organizer erases the small cells."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore_studies.analyses.statistics.quartiles import QUARTILES
from fedcore_studies.analyses.statistics.summary import Cells, Summary, Variable, hide_means
from fedcore_studies.analyses.statistics.suppression import (
    choose_hidden_cells,
    is_small,
    mean_reveals_someone,
)

if TYPE_CHECKING:
    from fedcore.tasks.disclosure_thresholds import DatasetRules


def suppress_totals(summary: Summary, groups: range, sites: range, rules: DatasetRules) -> None:
    """Erase what the result must not have. The sites have applied their rules to their columns."""
    threshold = rules.min_cell_count
    summary.hide_overlap(groups, threshold)
    if is_small(summary.rows.people[groups], threshold).any():
        summary.hide(groups)

    hidden_sites = _choose_hidden_sites(summary.rows, sites, threshold)
    for variable in summary.variables.values():
        cells = variable.values
        if variable.is_number:
            _suppress_number(variable, groups.stop, rules.min_count)
        else:
            people = cells.people[: groups.stop]
            is_hidden = choose_hidden_cells(people, threshold, np.zeros(len(people), bool))
            cells.hide(is_hidden.nonzero())
        cells.hide(_choose_hidden_sites(cells, sites, threshold, first=tuple(hidden_sites)))
    summary.hide(hidden_sites)


def _suppress_number(variable: Variable, columns: int, min_count: int) -> None:
    """Apply a site's rules to the values as the histograms show them."""
    is_unsafe = []
    for column, clusters in enumerate(variable.clusters[:columns]):
        means = np.array([cluster.mean for cluster in clusters])
        of_people = means.repeat([cluster.people for cluster in clusters])
        is_unsafe.append(
            is_small(variable.values.people[column, 0], min_count)
            or mean_reveals_someone(of_people, np.arange(len(of_people)), min_count)
        )

        # A quartile may be somebody's value, so it needs enough people on either side.
        for name, share in QUARTILES.items():
            people_beyond = min(share, 1 - share) * variable.values.people[column, 0]
            if people_beyond < min_count and min_count > 1:
                variable.quartiles[column].pop(name, None)
    hide_means(variable.values, is_unsafe)


def _choose_hidden_sites(
    cells: Cells, sites: range, threshold: int, first: tuple[int, ...] = ()
) -> list[int]:
    """Return the sites that withhold a cell, and enough others to prevent a subtraction."""
    if cells.withholding[0].any():
        return list(sites)
    hidden = [site for site in sites if cells.withholding[site].any()]
    if not hidden:
        return []
    shown = [site for site in sites if site not in hidden and cells.counts[site].any()]
    shown.sort(key=lambda site: (site not in first, cells.counts[site].sum()))
    occurs = cells.people[0] > 0
    while shown:
        hidden.append(shown.pop(0))
        remainder = cells.people[0] - cells.people[shown].sum(axis=0)
        if (remainder[occurs] >= threshold).all():
            break
    return hidden
