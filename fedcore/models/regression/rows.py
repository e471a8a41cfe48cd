"""The complete rows of a site for one formula, and the rules that keep their sums from disclosing records.

The rules follow those of DataSHIELD: Gaye et al., DataSHIELD: taking the analysis to the data, not the data to the analysis, International
Journal of Epidemiology 43, 2014.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.models.regression.formula import MAX_CATEGORY_BYTES, MAX_PARAMETERS
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.models.regression.formula import FormulaVariable, Levels, ModelFormula
    from fedcore.tasks.task import RegressionLimits


class CompleteRows:
    """The variables of a formula, in the rows that have all its columns. Each is an array of shape (count,): float64, or strings.

    Raises
    ------
    DeclinedError
        The table does not fit the formula, or the rows are below a threshold. The message names columns, but no values.
    """

    def __init__(self, table: pl.DataFrame, formula: ModelFormula, model: str, limits: RegressionLimits) -> None:
        self._formula, self._limits = formula, limits
        self._columns = _read_columns(table, [name for variable in formula.variables() for name in variable.columns()])
        self.outcome = self._numbers(formula.outcome)
        self.count = len(self.outcome)
        self.dropped = len(table) - self.count
        self.time = np.zeros(self.count) if formula.time is None else self._numbers(formula.time)
        self.offset = sum(map(self._numbers, formula.offsets), np.zeros(self.count))
        self.predictors = [self._values(variable) for variable in formula.predictors]
        self.levels: Levels = [np.unique(values).tolist() if values.dtype.kind == "U" else None for values in self.predictors]
        """The site's own categories."""
        cells = self._cells([self._values(variable) for variable in formula.strata])
        self.strata = np.split(np.argsort(cells, kind="stable"), np.cumsum(np.bincount(cells))[:-1])
        """The indexes of each stratum's rows."""
        order = np.lexsort(list(self._columns.values()))
        digest = hashlib.sha256(b"".join(values[order].tobytes() for values in self._columns.values())).digest()
        self.checksum = int.from_bytes(digest[:3])
        """24 bits that show whether the rows have changed, regardless of their order."""
        self._check_values(model)
        self._check_counts(model)

    def codes(self, levels: Any) -> list[NDArray[Any]]:
        """Return the predictors, of shape (count,): float64, or integer indexes into ``levels``, which comes from the coordinator."""
        if not isinstance(levels, list) or len(levels) != len(self.levels) or not all(map(_includes, levels, self.levels)):
            raise DeclinedError("the categories in the request do not include those of this site; has its table changed?")
        return [
            values if known is None else np.argsort(known)[np.searchsorted(np.sort(known), values)]
            for values, known in zip(self.predictors, levels, strict=True)
        ]

    def design(self, levels: Any) -> NDArray[np.float64]:
        """Return the design matrix for these categories, as float64 of shape (count, parameters), if the thresholds allow it."""
        try:
            names, design = self._formula.design(self.codes(levels), levels, self.count)
        except ValueError as error:
            raise DeclinedError(str(error)) from None
        if len(names) > (ratio := self._limits.max_parameter_ratio) * self.count:
            raise DeclinedError(f"too few complete rows for {len(names)} parameters (maxParameterRatio is {ratio:g})")
        for name, column in zip(names, design.T, strict=True):
            self._check_spread(name.partition("[")[0], column)
        return design

    def _values(self, variable: FormulaVariable) -> NDArray[Any]:
        try:
            values = variable.evaluate(self._columns)
        except ValueError as error:
            raise DeclinedError(str(error)) from None
        if values.dtype.kind == "U":
            return values
        if not (np.abs(values) < 1e100).all():
            raise DeclinedError(f"{variable.name} is infinite or undefined in some rows")
        if not variable.is_category:
            return values
        distinct, positions = np.unique(values + 0.0, return_inverse=True)  # -0.0 becomes 0.0
        return np.array([repr(value).removesuffix(".0") for value in distinct.tolist()])[positions]

    def _numbers(self, variable: FormulaVariable) -> NDArray[np.float64]:
        values = self._values(variable)
        if values.dtype.kind == "U":
            raise DeclinedError(f'{variable.name} is text, but must be a number; for an event, write {variable.name} == "VALUE"')
        return values

    def _cells(self, variables: Sequence[NDArray[Any]]) -> NDArray[np.intp]:
        """Return the index of each row's combination of values."""
        cells = np.zeros(self.count, np.intp)
        for values in variables:
            cells = np.unique(cells * self.count + np.unique(values, return_inverse=True)[1], return_inverse=True)[1]
        return cells

    def _check_values(self, model: str) -> None:
        formula, name = self._formula, self._formula.outcome.name
        if model == "poisson" and ((self.outcome < 0) | (self.outcome % 1 != 0)).any():
            raise DeclinedError(f"{name} must be a count: a whole number of at least 0")
        if model not in {"linear", "poisson"} and not np.isin(self.outcome, (0, 1)).all():
            raise DeclinedError(f"{name} must be 0 or 1; for other codes, write a comparison such as {name} == 2")
        if formula.time is not None and (self.time < 0).any():
            raise DeclinedError(f"{formula.time.name} is negative in some rows")
        for variable, own in zip(formula.predictors, self.levels, strict=True):
            if own and len(own) > MAX_PARAMETERS:
                raise DeclinedError(
                    f"{variable.name} has more than {MAX_PARAMETERS} categories; if it is a number, declare the table's format"
                )
            if own and max(len(category.encode()) for category in own) > MAX_CATEGORY_BYTES:
                raise DeclinedError(f"{variable.name} has a category of more than {MAX_CATEGORY_BYTES} bytes")

    def _check_counts(self, model: str) -> None:
        formula = self._formula
        self._check_count("there are", self.count, "complete rows")
        if formula.time is None:
            self._check_spread(formula.outcome.name, self.outcome)
        elif model == "cox":
            self._check_count("there are", int(self.outcome.sum()), "events")
        self._check_count("a stratum has", min(map(len, self.strata)), "rows")
        is_discrete = [values.dtype.kind == "U" or len(np.unique(values)) <= 2 for values in self.predictors]
        for term in [[index] for index in range(len(is_discrete))] + formula.terms():
            if factors := [index for index in term if is_discrete[index]]:
                name = ":".join(formula.predictors[index].name for index in factors)
                smallest = np.bincount(self._cells([self.predictors[index] for index in factors])).min()
                self._check_count(f"a category of {name} has", smallest, "rows")

    def _check_spread(self, name: str, values: NDArray[np.float64]) -> None:
        others = self.count - np.unique(values, return_counts=True)[1].max()
        self._check_count(f"{name} differs from its most common value in", others, "rows")

    def _check_count(self, subject: str, count: int, noun: str) -> None:
        if 0 < count < self._limits.min_category_count:
            raise DeclinedError(f"{subject} fewer than {self._limits.min_category_count} {noun} (minCategoryCount)")


def _includes(given: Any, own: list[str] | None) -> bool:
    if own is None or not isinstance(given, list):
        return given is own
    is_valid = len(given) <= MAX_PARAMETERS and all(isinstance(one, str) and len(one) <= MAX_CATEGORY_BYTES for one in given)
    return is_valid and len(set(given)) == len(given) and set(own) <= set(given)


def _read_columns(table: pl.DataFrame, names: list[str]) -> dict[str, NDArray[Any]]:
    """Return these columns as float64 or strings, without the rows in which any is missing."""
    import polars as pl

    columns = []
    for name in dict.fromkeys(names):
        if name not in table.columns:
            raise DeclinedError(f"the table has no column {name}")
        column = table[name]
        if column.null_count() == len(column):
            raise DeclinedError(f"the column {name} has no values")
        if column.dtype.is_numeric() or column.dtype == pl.Boolean:
            columns.append(column.cast(pl.Float64).fill_nan(None))
        elif column.dtype in (pl.String, pl.Categorical, pl.Enum):
            columns.append(column.cast(pl.String).str.strip_chars())
        else:
            raise DeclinedError(f"the column {name} has the type {column.dtype}; a formula needs numbers or text")
    complete = pl.DataFrame(columns).drop_nulls()
    if complete.is_empty():
        raise DeclinedError("no row has all columns of the formula")
    return {column.name: np.array(column.to_list(), str) if column.dtype == pl.String else column.to_numpy() for column in complete}
