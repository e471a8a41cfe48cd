"""Write a summary as a table for readers, and each of its numbers as a row for programs."""

from __future__ import annotations

import math
from datetime import date, timedelta
from itertools import combinations
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore_studies.analyses.base.result import ResultTable
from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.statistics.differences import standardized_difference
from fedcore_studies.analyses.statistics.quartiles import QUARTILES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import polars as pl

    from fedcore.spec.sections.codebook import Codebook
    from fedcore_studies.analyses.statistics.summary import Cells, Summary

WITHHELD = "withheld"
_INCOMPLETE = "incomplete"
_UNDEFINED = "-"
_REVEALING = "Withheld: could reveal a few people, directly or by subtraction."
_TOO_COARSE = "Median or quartile withheld below a mean: too few people to give it closely enough."
_MAX_ROUNDING = 0.004
"""The share by which printing may change a quartile."""
_LONG_HEAD = ["variable", "category", "column", "statistic", "value", "status"]


def _status(cells: Cells, column: int, category: int = 0) -> str:
    if not cells.withholding[column, category]:
        return "exact"
    return _INCOMPLETE if cells.bases[column, category] else WITHHELD


def _count_decimals(value: float) -> int:
    """Return the fewest decimals that keep a value within `_MAX_ROUNDING`."""
    decimals = 0
    while abs(round(value, decimals) - value) > _MAX_ROUNDING * abs(value):
        decimals += 1
    return decimals


class Printer:
    """Prints columns of a summary, and collects their numbers for `long_table`."""

    def __init__(
        self, summary: Summary, headings: Sequence[str], codebook: Codebook, schema: pl.DataFrame
    ) -> None:
        self._summary = summary
        self._headings = headings
        self._codebook = codebook
        self._schema = schema
        self._has_repeats = summary.people.counts[0, 0] < summary.rows.counts[0, 0]
        self._numbers: dict[tuple[str, str, int | None, str], list[Any]] = {}
        self._notes: set[str] = set()

    def table(self, title: str, parts: range, names: Sequence[str], by: str = "") -> ResultTable:
        """Return the overall column beside ``parts``, which are sites or the groups of ``by``."""
        self._notes = set()
        columns = [0, *parts]
        head = ["Characteristic", *(self._headings[column] for column in columns)]
        rows = [["People, n", *self._sizes("people", self._summary.people, columns)]]
        sizes = list(self._sizes("rows", self._summary.rows, columns))
        if self._has_repeats:
            rows.append(["Rows, n", *sizes])
            self._notes.add("People have several rows, and each row with a value counts.")
        for position, column in enumerate(columns, 1):
            if _status(self._summary.rows, column) == _INCOMPLETE:
                head[position] += "†"
                sites = count(self._summary.rows.withholding[column, 0], "site")
                self._notes.add(f"† Without {sites} with a small group, counted only in Overall.")

        for name in names:
            block = list(self._variable_rows(name, [0] if name == by else columns))
            if by and name != by:
                block[0].append(self._difference(name, parts))
            rows += block
        if by:
            head.append("SMD")
            self._notes.add("SMD: standardized mean difference, averaged over all pairs of groups.")
        padded = [row + [""] * (len(head) - len(row)) for row in rows]
        return ResultTable(title=title, head=head, rows=padded, notes=sorted(self._notes))

    def long_table(self) -> ResultTable:
        """Return the numbers of the tables so far, with all digits."""
        rows = list(self._numbers.values())
        return ResultTable(title="Statistics", head=_LONG_HEAD, rows=rows, is_printed=False)

    def _record(
        self,
        name: str,
        category: str,
        column: int | None,
        status: str,
        reason: str = _REVEALING,
        /,
        **numbers: float,
    ) -> None:
        heading = "" if column is None else self._headings[column]
        for statistic, number in numbers.items():
            value = None if status == WITHHELD or math.isnan(number) else number
            row = [name, category, heading, statistic, value, status]
            self._numbers[name, category, column, statistic] = row
        if status == WITHHELD:
            self._notes.add(reason)

    def _mark(self, cells: Cells, column: int, category: int = 0) -> str:
        """Return an asterisk if a cell lacks more sites than its whole column does."""
        is_incomplete = _status(cells, column, category) == _INCOMPLETE
        lacking = self._summary.rows.withholding[column, 0]
        if is_incomplete and cells.withholding[column, category] > lacking:
            self._notes.add(
                "* Incomplete: only from the sites that could release it, so it may be biased."
            )
            return "*"
        return ""

    def _sizes(self, statistic: str, cells: Cells, columns: Sequence[int]) -> Iterator[str]:
        for column in columns:
            size = int(cells.counts[column, 0])
            status = _status(cells, column)
            self._record("", "", column, status, **{statistic: size})
            yield WITHHELD if status == WITHHELD else f"{size}{self._mark(cells, column)}"

    def _variable_rows(self, name: str, columns: Sequence[int]) -> Iterator[list[str]]:
        variable = self._summary.variables[name]
        label = self._codebook.label(name)
        if variable.is_number:
            means, medians = zip(*(self._number(name, column) for column in columns), strict=True)
            yield [f"{label}, mean (SD)", *means]
            yield ["  Approximate median [IQR]", *medians]
        else:
            yield [f"{label}, n (%)", *[""] * len(columns)]
            self._notes.add("Percentages leave out missing values.")
        for code, category in enumerate(categories_of(self._schema[name])):
            yield [f"  {category}", *(self._count(name, code, column) for column in columns)]

        row = ["  Missing, n"]
        for column in columns:
            missing = int(variable.missing.counts[column, 0])
            status = _status(variable.missing, column)
            self._record(name, "", column, status, missing=missing)
            row.append(WITHHELD if status == WITHHELD else str(missing))
        if variable.missing.counts.any():
            yield row

    def _count(self, name: str, code: int, column: int) -> str:
        cells = self._summary.variables[name].values
        category = categories_of(self._schema[name])[code]
        rows = int(cells.counts[column, code])
        base = int(cells.bases[column, code])
        percent = 100 * rows / base if base else math.nan
        status = _status(cells, column, code)
        self._record(name, category, column, status, count=rows, base=base, percent=percent)
        if not base:
            return WITHHELD if status == WITHHELD else "0"
        if self._mark(cells, column, code):
            # A percentage would be too high, since sites withhold a category where it is rare.
            return f"{rows} of {base}*"
        return f"{rows} ({percent:.1f})"

    def _number(self, name: str, column: int) -> tuple[str, str]:
        """Return the cells for the mean and for the median."""
        variable = self._summary.variables[name]
        values = int(variable.values.counts[column, 0])
        status = _status(variable.values, column)
        if not values:
            nothing = dict.fromkeys(["mean", "sd", *QUARTILES], math.nan)
            self._record(name, "", column, status, count=0, **nothing)
            text = WITHHELD if status == WITHHELD else _UNDEFINED
            return text, text

        mean = variable.means[column]
        deviation = variable.deviation(column)
        self._record(name, "", column, status, count=values, mean=mean, sd=deviation)
        is_date = self._schema[name].dtype.is_temporal()
        spread = f"{deviation:.0f} days" if is_date else self._show(name, deviation)
        mean_text = f"{self._show(name, mean)} ({spread if values > 1 else _UNDEFINED})"
        if mark := self._mark(variable.values, column):
            mean_text += f", n = {values}{mark}"

        quartile_status = "approximate" if status == "exact" else status
        median, low, high = self._quartiles(name, column, quartile_status)
        if not variable.quartiles[column]:
            return mean_text, WITHHELD
        return mean_text, f"{median} [{low}, {high}]{mark}"

    def _quartiles(self, name: str, column: int, status: str) -> Iterator[str]:
        """Record each of `QUARTILES`, and yield its text."""
        known = self._summary.variables[name].quartiles[column]
        is_positive = min(known.values(), default=0) >= 0
        for statistic in QUARTILES:
            if statistic not in known:
                self._record(name, "", column, WITHHELD, _TOO_COARSE, **{statistic: math.nan})
                yield WITHHELD
                continue
            value = known[statistic]
            self._record(name, "", column, status, **{statistic: value})
            # A quartile of skewed values can be far smaller than their standard deviation.
            yield self._show(name, value, _count_decimals(value) if is_positive else 0)

    def _show(self, name: str, value: float, min_decimals: int = 0) -> str:
        """Round to the decimals at which the overall standard deviation has about three digits."""
        if self._schema[name].dtype.is_temporal():
            return str(date(1970, 1, 1) + timedelta(round(value)))
        deviation = self._summary.variables[name].deviation(0)
        if deviation > 1e-12 * abs(value):
            decimals = max(min_decimals, 2 - round(math.log10(deviation) - 0.3))
            return f"{value:z.{decimals}f}"
        return f"{value:g}"

    def _difference(self, name: str, groups: range) -> str:
        variable = self._summary.variables[name]
        filled = [group for group in groups if self._summary.rows.counts[group, 0]]
        distances = [standardized_difference(variable, *pair) for pair in combinations(filled, 2)]
        if not distances or not math.isfinite(sum(distances)):
            return _UNDEFINED
        difference = sum(distances) / len(distances)
        withholding = variable.values.withholding[filled]
        self._record(name, "", None, _INCOMPLETE if withholding.any() else "exact", smd=difference)
        mark = "*" if (withholding > self._summary.rows.withholding[filled]).any() else ""
        return f"{difference:.2f}{mark}"
