"""Table 1: its parameters, and what the sites are asked.

A site computes its summary once, before it sends anything. Whatever the organizer then asks, it
learns nothing beyond that summary.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import polars as pl

from fedcore.tasks.errors import DeclinedError, InvalidParameterError
from fedcore_studies.analyses.base.analysis import NO_THRESHOLDS, Analysis, Steps, site_sum
from fedcore_studies.analyses.base.result import AnalysisResult
from fedcore_studies.analyses.errors import DataRule, DataRuleError, DisclosureRiskError
from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.regression.weight_checks import check_weights, require_positive
from fedcore_studies.analyses.regression.weighting import RowWeighting
from fedcore_studies.analyses.statistics.balance import sum_balance, tabulate_balance
from fedcore_studies.analyses.statistics.clusters import (
    FIRST_EDGES,
    from_histogram,
    refine_edges,
    split_at_quantiles,
    to_histogram,
)
from fedcore_studies.analyses.statistics.differences import FAR, is_far
from fedcore_studies.analyses.statistics.pooled import suppress_totals
from fedcore_studies.analyses.statistics.printing import Printer
from fedcore_studies.analyses.statistics.quartiles import QUARTILES, estimate_quartiles
from fedcore_studies.analyses.statistics.summary import Cells, Summary, Variable, summarize

if TYPE_CHECKING:
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.statistics.suppression import Array
    from fedcore_studies.disclosure_level import Disclosure

_MAX_GROUPS = 8
_REFINEMENTS = 2


class SummaryColumns(NamedTuple):
    """A site's summary, and the columns of the table that it adds to."""

    summary: Summary
    columns: range
    balance: Weights


class TableOne(Analysis):
    """Counts, means and quartiles of the cohort: overall, by group and by site."""

    name = "statistics"
    _site_rules = NO_THRESHOLDS

    def configure(self, parameters: ParameterReader) -> None:
        """Read ``variables``, ``by``, ``bySite`` and ``baseline``."""
        usable = [name for name in self.codebook.entries if self.schema[name].dtype != pl.String]
        listed = parameters.text("variables", "")
        self._variables = [name.strip() for name in listed.split(",")] if listed else usable
        if not self._variables or not set(self._variables) <= set(usable):
            allowed = f"some of these, separated by commas: {', '.join(usable)}"
            raise InvalidParameterError("variables", listed, allowed)

        self._by = parameters.text("by", "")
        groups = categories_of(self.schema[self._by]) if self._by in usable else ()
        if self._by and not 1 < len(groups) <= _MAX_GROUPS:
            allowed = f"a variable of the codebook with 2 to {_MAX_GROUPS} categories"
            raise InvalidParameterError("by", self._by, allowed)
        self._baseline = parameters.text("baseline", "")
        if self._baseline not in ["", *usable]:
            allowed = "a variable of the codebook that orders each person's rows"
            raise InvalidParameterError("baseline", self._baseline, allowed)
        self.by_site = parameters.choice("bySite", "false", ("false", "true")) == "true"
        self._weighting = RowWeighting(parameters, self)
        if self._weighting and not self._by:
            raise InvalidParameterError("by", "", "the groups that the weights should balance")
        self._described = list(dict.fromkeys(filter(None, [self._by, *self._variables])))
        self.columns = list(dict.fromkeys(self._described + self._weighting.columns))
        self._numbers = [name for name in self._described if not categories_of(self.schema[name])]

        self._headings = ["Overall", *groups, *(self.sites if self.by_site else ())]
        self._group_columns = range(1, 1 + len(groups))
        self._site_columns = range(1 + len(groups), len(self._headings))
        self.leaves = self._describe_what_leaves()

    def _describe_what_leaves(self) -> str:
        text = "Counts of categories and of missing values, means, standard deviations, and "
        if self.is_pooled:
            text += "fine histograms, all without thresholds."
        else:
            text += "the means of clusters of similar values."
        if self._by:
            text += f" The same for each group of {self._by}."
        if self._weighting:
            text += " Also weighted counts, means and standard deviations, and effective sizes."
        if self._by and not self.is_pooled:
            text += (
                " A site with a small group contributes to the overall column and to no group, so"
                " subtraction can show its overall figures."
            )
        if self.by_site:
            text += " The result also shows each site's own figures, under its own thresholds."
        return text

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals about a site's records."""
        return replace(super().disclosure, needs_masks=True)

    def load_rows(self, context: Context) -> SiteRows:
        """Also keep the site's own thresholds, which its column has even if others are pooled."""
        self._site_rules = context.dataset or self.local_rules
        return super().load_rows(context)

    def prepare(self, rows: SiteRows) -> list[SummaryColumns]:
        """Summarize the rows that have a group."""
        if self._baseline:
            _keep_first_rows(rows, self._baseline)
        rows.drop_incomplete([self._by, *self._weighting.required] if self._by else [])
        summary = summarize(rows, self._described, self._by, rows.rules)
        if self._weighting and rows:
            rows.weights = self._weighting.compute(rows)
            require_positive(rows.weights)
            check_weights(rows.weights, rows.people, rows.rules.min_count)
        balance = sum_balance(rows, summary, self._by) if self._weighting else {}
        contributions = [SummaryColumns(summary, range(self._group_columns.stop), balance)]
        if self.by_site:
            # Otherwise the site's column is its share of the overall one, and reveals no more.
            if self.is_pooled:
                summary = summarize(rows, self._described, "", self._site_rules)
            column = self._site_columns[rows.site]
            contributions.append(SummaryColumns(summary, range(column, column + 1), {}))
        return contributions

    # `summarize` has applied the thresholds to each group and cell.
    @site_sum(all_rows=True)
    def describe(self, contributions: list[SummaryColumns], **grids: Array) -> Weights:
        """Return a site's arrays, whose shapes start with the table's columns.

        A number has float64 moments about ``center/NAME``, and a histogram over ``edges/NAME``.
        """
        sums: Weights = {}
        for summary, columns, balance in contributions:
            sums |= balance
            arrays = {}
            for key, cells in summary.cells().items():
                # The people of all categories would show the few who are in several.
                people = cells.people if self.is_pooled else np.zeros_like(cells.people)
                arrays[key] = np.stack(cells._replace(people=people), axis=1)
            for name in self._numbers:
                arrays |= _sum_number(name, summary.variables[name], grids)
            for key, array in arrays.items():
                shape = (len(self._headings), *array.shape[1:])
                sums.setdefault(key, np.zeros(shape, array.dtype))[columns] = array[: len(columns)]
        return sums

    def run(self) -> Steps[AnalysisResult]:
        """Ask for the sums, and then again with better centers and finer histograms."""
        grids: dict[str, Any] = {}
        for name in self._numbers:
            grids[f"center/{name}"] = np.zeros(1)
            grids[f"edges/{name}"] = FIRST_EDGES
        totals = yield self.describe(**grids)
        refinements = _REFINEMENTS if self._numbers else 0  # categories need only one round
        for _ in range(refinements):
            for name in self._numbers:
                variable = _read_variable(name, totals, grids)
                edges = _next_edges(totals[f"histogram/{name}"], grids[f"edges/{name}"])
                # These resolve values that are large and close together.
                distances = np.nan_to_num(variable.deviation(0)) * np.linspace(-4, 4, 65)
                grids[f"edges/{name}"] = np.union1d(edges, variable.means[0] + distances)
                grids[f"center/{name}"] = variable.means[:1]
            totals = yield self.describe(**grids)

        variables = {name: _read_variable(name, totals, grids) for name in self._described}
        for name in self._numbers:
            variable = variables[name]
            columns = range(len(self._headings))
            variable.quartiles = [self._find_quartiles(variable, column) for column in columns]
        summary = Summary(_read_cells(totals["size"]), _read_cells(totals["people"]), variables)
        if self.is_pooled:
            suppress_totals(summary, self._group_columns, self._site_columns, self.pooled_rules)
        result = self._report(summary)
        if self._weighting:
            balance = tabulate_balance(self, summary, totals, self._by)
            result.tables["table_1"].title += ", before weighting"
            result.tables = {"balance": balance, **result.tables}
            result.methods += f" For balance, rows were weighted by {self._weighting.description}."
        return result

    def _find_quartiles(self, variable: Variable, column: int) -> dict[str, float]:
        # Each site clusters each of its groups by itself.
        sites = 1 if column in self._site_columns else self.account.sites
        groups = 1 if column in self._group_columns else max(1, len(self._group_columns))
        size = int(variable.values.counts[column, 0])
        deviation = variable.deviation(column) if size > 1 else 0.0
        return estimate_quartiles(
            variable.clusters[column], size, variable.means[column], deviation, sites * groups
        )

    def _report(self, summary: Summary) -> AnalysisResult:
        title = "Characteristics of the cohort"
        methods = (
            "Categorical variables are given as counts and percentages of the recorded values, and "
            "numbers as means with standard deviations and as approximate medians with quartiles."
        )
        if self._baseline:
            title = "Baseline characteristics of the cohort"
            order = self.codebook.label(self._baseline)
            methods += f" Only each person's first row by {order} was used."
        if self._by:
            label = self.codebook.label(self._by)
            title += f" by {label}"
            methods += f" The groups of {label} were compared by standardized mean differences."
        if any(cells.withholding.any() for cells in summary.cells().values()):
            methods += " Figures that could reveal individuals were withheld, as the table marks."

        warnings = []
        if self.account.people < self.account.used:
            warnings.append("each row counts; to count people, name their first row with baseline")
        names = [name for name in self._described if name != self._by]
        if summary.rows.withholding[self._group_columns].any():
            warnings.append("some people are only in the overall column, since a group is small")
            names.insert(0, self._by)  # the sizes of the groups do not give its distribution
        for name, variable in summary.variables.items():
            warnings += [
                f"{self.codebook.label(name)} at {self._headings[site]} is far from the other "
                f"sites (SMD above {FAR:g}); check its unit and codes"
                for site in self._site_columns
                if is_far(variable, site, self._site_columns)
            ]

        printer = Printer(summary, self._headings, self.codebook, self.schema)
        tables = {"table_1": printer.table(title, self._group_columns, names, self._by)}
        if self.by_site:
            site_title = "Characteristics of the cohort by site"
            tables["by_site"] = printer.table(site_title, self._site_columns, self._described)
        tables["statistics"] = printer.long_table()
        return AnalysisResult(title=title, methods=methods, tables=tables, warnings=warnings)


def _keep_first_rows(rows: SiteRows, order: str) -> None:
    """Keep the row of each person in which a variable is lowest."""
    values = pl.lit(rows.table[order].to_physical())
    visits = pl.select(value=values, person=rows.people)
    is_lowest = pl.col("value").eq_missing(pl.col("value").min().over("person"))
    is_first = visits.select(is_lowest).to_series().to_numpy()
    if is_first.sum() > rows.count_people():
        message = f"{order} does not tell which of a person's rows is the first"
        raise DataRuleError(message, DataRule.VALUES, order)
    # The later rows are the difference from the table of all rows.
    if 0 < rows.count_people(~is_first) < rows.rules.min_count:
        raise DisclosureRiskError("too few people have later rows", DataRule.LEFT_OUT, order)
    rows.keep_subset(is_first)


def _sum_number(name: str, variable: Variable, grids: Weights) -> Weights:
    center = grids.get(f"center/{name}", np.zeros(0))
    edges = grids.get(f"edges/{name}", np.zeros(0))
    if center.shape != (1,) or edges.ndim != 1 or len(edges) < 2 or (np.diff(edges) <= 0).any():
        raise DeclinedError("the request is malformed")
    counts = variable.values.counts[:, 0]
    squares = variable.squares + counts * (variable.means - center) ** 2
    moments = np.column_stack([counts * variable.means, squares])
    histograms = np.array([to_histogram(some, edges) for some in variable.clusters])
    moments[counts == 0] = 0
    histograms[counts == 0] = 0
    return {f"moments/{name}": moments, f"histogram/{name}": histograms}


def _next_edges(histograms: Array, edges: Array) -> Array:
    """Return finer bins wherever there are values, and the finest at the quartiles."""
    everywhere = refine_edges(histograms, edges)
    at_quartiles = split_at_quantiles(histograms, edges, QUARTILES.values())
    return np.union1d(everywhere, at_quartiles)


def _read_cells(total: Array) -> Cells:
    return Cells(*total.swapaxes(0, 1))


def _read_variable(name: str, totals: Weights, grids: Weights) -> Variable:
    values = _read_cells(totals[f"values/{name}"])
    missing = _read_cells(totals[f"missing/{name}"])
    if f"moments/{name}" not in totals:
        return Variable(values, missing)
    counts = values.counts[:, 0]
    sums, squares = totals[f"moments/{name}"].T
    means = sums / counts.clip(1)
    squares = squares - counts * (means - grids[f"center/{name}"]) ** 2
    edges = grids[f"edges/{name}"]
    clusters = [from_histogram(bins, edges) for bins in totals[f"histogram/{name}"]]
    return Variable(values, missing, means, squares.clip(0), clusters)
