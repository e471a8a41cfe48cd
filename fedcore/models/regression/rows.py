"""The complete rows of a site for one formula, and the rules that keep their sums from disclosing records.

The rules follow those of DataSHIELD: Gaye et al., DataSHIELD: taking the analysis to the data, not the data to the analysis, International
Journal of Epidemiology 43, 2014.
"""

from __future__ import annotations

import hmac
import itertools
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.models.regression.formula import MAX_CATEGORY_BYTES, MAX_PARAMETERS
from fedcore.models.regression.leverage import ColumnSpace
from fedcore.tables.statistics.summary import count_holders, identify_people
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.models.regression.formula import FormulaVariable, Levels, ModelFormula
    from fedcore.tasks.task import DatasetRules

MAX_LEVELS = 40
"""Maximum number of categories of a factor, and of strata, at a site with a policy."""


class CompleteRows:
    """The variables of a formula, in the rows that have all its columns. Each is an array of shape (count,): float64, or strings.

    All thresholds count people. A worker without a policy trusts the organizer, and leaves out the checks against attacks.

    Raises
    ------
    DeclinedError
        The table does not fit the formula, or the rows are below a threshold. The message names columns, but no values.
    """

    def __init__(self, table: pl.DataFrame, formula: ModelFormula, model: str, limits: DatasetRules, *, has_policy: bool) -> None:
        self._formula, self._model, self._limits = formula, model, limits
        self.is_guarded = has_policy and limits.min_category_count > 1
        """Whether no person may dominate a sum. A site that allows categories of one person has given that up."""
        self._columns, self.is_complete = _read_columns(table, formula.columns())
        self.people = identify_people(table, limits.person)[self.is_complete]
        self.outcome = self._numbers(formula.outcome)
        self.count = len(self.outcome)
        self.dropped = len(table) - self.count
        self.time = np.zeros(self.count) if formula.time is None else self._numbers(formula.time)
        self.offset = sum(map(self._numbers, formula.offsets), np.zeros(self.count))
        self.predictors = [self._values(variable) for variable in formula.predictors]
        self.levels: Levels = [np.unique(values).tolist() if values.dtype.kind == "U" else None for values in self.predictors]
        """The site's own categories."""
        cells = self._cells([self._values(variable) for variable in formula.strata])
        self._strata = np.split(np.argsort(cells, kind="stable"), np.cumsum(np.bincount(cells))[:-1])
        at_risk = [rows[self.time[rows] >= self.time[rows][self.outcome[rows] == 1].min(initial=np.inf)] for rows in self._strata]
        self.at_risk = [rows for rows in at_risk if len(rows)]
        """In a Cox model: the indexes of the rows that are at risk at some event, for each stratum that has any."""
        self._check_values(model, MAX_LEVELS if has_policy else MAX_PARAMETERS)
        if has_policy and len(self._strata) > MAX_LEVELS:
            raise DeclinedError(f"there are more than {MAX_LEVELS} strata")
        self._check_counts(model)

    def checksum(self, key: bytes) -> int:
        """Return 24 bits that show whether the rows have changed, in any order. Without a secret key, they confirm a guess of the rows."""
        order = np.lexsort(list(self._columns.values()))
        return int.from_bytes(hmac.digest(key, b"".join(values[order].tobytes() for values in self._columns.values()), "sha256")[:3])

    def subgroups(self) -> list[tuple[str, NDArray[np.bool_]]]:
        """Return the rows on each side of the formula's comparisons, as bool of shape (count,), with the name of the variable."""
        steps = self._steps(self._formula.variables())
        return [(name, values == side) for name, values in steps if np.isin(values, (0, 1)).all() for side in (0, 1)]

    def summed(self, design: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the design, the outcome and the offset, as float64 of shape (count, parameters + 2). Poisson's offset is the exposure."""
        return np.column_stack([design, self.outcome, np.exp(self.offset.clip(max=200)) if self._model == "poisson" else self.offset])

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
        if len(names) > (ratio := self._limits.max_parameter_ratio) * len(np.unique(self.people)):
            raise DeclinedError(f"too few people for {len(names)} parameters (maxParameterRatio is {ratio:g})")
        for name, column in zip(names, design.T, strict=True):
            self._check_spread(name.partition("[")[0], column)
        if self.is_guarded:
            self._check_dominance(names, design)
        return design

    def _steps(self, variables: Sequence[FormulaVariable]) -> list[tuple[str, NDArray[np.float64]]]:
        steps = {step.expression: step for variable in variables for step in variable.steps()}
        return [(step.name, step.evaluate(self._columns).clip(-1e100, 1e100)) for step in steps.values()]

    def _check_dominance(self, names: list[str], design: NDArray[np.float64]) -> None:
        """Check the sums that do not depend on coefficients. Intermediate results count too, or adding a known column would hide them."""
        formula, is_event = self._formula, self._model in {"logistic", "cox"}
        steps = [values for _, values in self._steps(formula.variables())]
        strata = [np.bincount(rows, minlength=self.count) for rows in self._strata]
        ColumnSpace(np.column_stack([self.summed(design), self.offset, *steps, *strata]), self.people).check("the formula's variables")
        # The derivatives also sum products of two variables, which leverage does not see.
        subgroups = [
            (name, rows)
            for name, values in self._steps([*formula.predictors, *formula.offsets, *([] if is_event else [formula.outcome])])
            for rows in ([values == 0, values == 1] if np.isin(values, (0, 1)).all() else [values != 0])
        ]
        sides = [self.outcome == 0, self.outcome == 1] if is_event else [self.outcome != 0]
        outcomes = [(formula.outcome.name, rows) for rows in sides]
        numbers = [(name, column != 0) for name, column in zip(names, design.T, strict=True) if not np.isin(column, (0, 1)).all()]
        for (first, rows), (second, others) in itertools.chain(itertools.combinations(subgroups, 2), itertools.product(numbers, outcomes)):
            if len(both := self.people[rows & others]) and (both == both[0]).all():
                raise DeclinedError(f"{first.partition('[')[0]} and {second} together single out one person")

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

    def _check_values(self, model: str, max_levels: int) -> None:
        formula, name = self._formula, self._formula.outcome.name
        if model == "poisson" and ((self.outcome < 0) | (self.outcome % 1 != 0)).any():
            raise DeclinedError(f"{name} must be a count: a whole number of at least 0")
        if model not in {"linear", "poisson"} and not np.isin(self.outcome, (0, 1)).all():
            raise DeclinedError(f"{name} must be 0 or 1; for other codes, write a comparison such as {name} == 2")
        if formula.time is not None and (self.time < 0).any():
            raise DeclinedError(f"{formula.time.name} is negative in some rows")
        for variable, own in zip(formula.predictors, self.levels, strict=True):
            if own and len(own) > max_levels:
                raise DeclinedError(f"{variable.name} has more than {max_levels} categories; if it is a number, declare the table's format")
            if own and max(len(category.encode()) for category in own) > MAX_CATEGORY_BYTES:
                raise DeclinedError(f"{variable.name} has a category of more than {MAX_CATEGORY_BYTES} bytes")

    def _check_counts(self, model: str) -> None:
        formula = self._formula
        least = max(self._limits.min_count, self._limits.min_category_count)
        setting = "minCount" if least == self._limits.min_count else "minCategoryCount"
        if len(np.unique(self.people)) < least:
            raise DeclinedError(f"fewer than {least} people have complete rows ({setting})")
        if formula.time is None:
            self._check_spread(formula.outcome.name, self.outcome)
        elif model == "cox" and self.at_risk:
            self._check_count("there are events of", len(np.unique(self.people[self.outcome == 1])))
            if len(np.unique(self.people[np.concatenate(self.at_risk)])) < least:
                raise DeclinedError(f"fewer than {least} people are at risk at any event ({setting})")
        self._check_count("a stratum has", min(len(np.unique(self.people[rows])) for rows in self._strata))
        for offset in (*map(self._numbers, formula.offsets), self.offset):
            self._check_spread("the offset", offset)
        is_discrete = [values.dtype.kind == "U" or len(np.unique(values)) <= 2 for values in self.predictors]
        for term in [[index] for index in range(len(is_discrete))] + formula.terms():
            if factors := [index for index in term if is_discrete[index]]:
                name = ":".join(formula.predictors[index].name for index in factors)
                smallest = count_holders(self._cells([self.predictors[index] for index in factors]), self.people).min()
                self._check_count(f"a category of {name} has", smallest)

    def _check_spread(self, name: str, values: NDArray[np.float64]) -> None:
        codes = np.unique(values, return_inverse=True)[1]
        others = self.people[codes != count_holders(codes, self.people).argmax()]
        self._check_count(f"{name} differs from its most common value in", len(np.unique(others)))

    def _check_count(self, subject: str, count: int) -> None:
        if 0 < count < self._limits.min_category_count:
            raise DeclinedError(f"{subject} fewer than {self._limits.min_category_count} people (minCategoryCount)")


def _includes(given: Any, own: list[str] | None) -> bool:
    if own is None or not isinstance(given, list):
        return given is own
    is_valid = len(given) <= MAX_PARAMETERS and all(isinstance(one, str) and len(one) <= MAX_CATEGORY_BYTES for one in given)
    return is_valid and len(set(given)) == len(given) and set(own) <= set(given)


def _read_columns(table: pl.DataFrame, names: list[str]) -> tuple[dict[str, NDArray[Any]], NDArray[np.bool_]]:
    """Return these columns as float64 or strings, without the rows in which any is missing, and which rows remain."""
    import polars as pl

    columns = []
    for name in names:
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
    is_complete = np.logical_and.reduce([column.is_not_null().to_numpy() for column in columns])
    complete = pl.DataFrame(columns).filter(is_complete)
    if complete.is_empty():
        raise DeclinedError("no row has all columns of the formula")
    values = {column.name: np.array(column.to_list(), str) if column.dtype == pl.String else column.to_numpy() for column in complete}
    return values, is_complete
