"""Compute an expression for each row of a table, with R's treatment of missing values.

A column is Float64, Boolean, Enum or Datetime. Every error depends only on these types, and never
on a value. So evaluating an expression on a table without rows finds all its mistakes, and also
gives its type and its categories.
"""

from __future__ import annotations

import difflib
import inspect
import operator
from datetime import datetime
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl

from fedcore_studies.analyses.tables.categories import category_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_studies.analyses.expressions.parser import Expression

_MICROSECONDS_PER_DAY = 86_400e6
_MATH = ("log", "log2", "log10", "log1p", "exp", "sqrt", "abs")
_ARITHMETIC = {"+": np.add, "*": np.multiply, "/": np.divide, "^": np.power}
_ORDER = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_STATEFUL = {"center", "scale", "standardize", "poly", "mean", "median", "sd", "lag"}
_INSTEAD = {
    **dict.fromkeys(["bs", "ns", "pspline", "s"], "for a spline, write rcs(x, c(50, 60, 70))"),
    "as.factor": "in a formula, write factor(x)",
    "cluster": "set standardErrors to clustered, which uses each site's person column",
}


def evaluate(expression: Expression, table: pl.DataFrame) -> pl.Series:
    """Return an expression's value in each row, with null where it is missing or undefined.

    Raises
    ------
    ValueError
        It names an unknown variable, category or function, or mixes types.
    """
    evaluator = _RowEvaluator(table)
    return evaluator.column(evaluator.compute(expression))


def evaluate_condition(expression: Expression, table: pl.DataFrame) -> pl.Series:
    """Return whether each row meets a condition. As in R's ``subset``, missing counts as false."""
    values = evaluate(expression, table)
    if values.dtype != pl.Boolean:
        raise ValueError("it must be true or false; write a comparison")
    return values.fill_null(value=False)


def categories_of(column: pl.Series) -> list[str]:
    """Return a column's categories, in the order of the codes that ``to_physical`` gives.

    A number or a date has none.
    """
    if isinstance(column.dtype, pl.Enum):
        return column.dtype.categories.to_list()
    return ["false", "true"] if column.dtype == pl.Boolean else []


def as_numbers(column: pl.Series) -> pl.Series:
    """Return a column as Float64. Raise ValueError for dates, and for categories that are words."""
    if column.dtype == pl.Datetime:
        raise ValueError(
            'a date is not a number; subtract another, such as "2020-01-31", to get days'
        )
    if column.dtype != pl.Enum:
        return column.cast(pl.Float64)
    categories = categories_of(column)
    try:
        numbers = [float({"false": "0", "true": "1"}.get(name, name)) for name in categories]
    except ValueError:
        raise ValueError(
            f'categories such as "{categories[-1]}" are not numbers; use ==, != or %in%'
        ) from None
    return pl.Series(numbers).fill_nan(None).gather(column.to_physical())


class _RowEvaluator:
    """A value is a column, a constant, or the list of constants that ``c`` returns."""

    def __init__(self, table: pl.DataFrame) -> None:
        self._table = table
        self._functions: dict[str, Callable[..., Any]] = {
            **{name: partial(self._apply, getattr(np, name)) for name in _MATH},
            "ifelse": self._ifelse,
            "pmin": partial(self._extreme, pl.min_horizontal),
            "pmax": partial(self._extreme, pl.max_horizontal),
            "coalesce": lambda *values: self._unify(*values).select(pl.coalesce("*")).to_series(),
            "is.na": lambda x: self.column(x).is_null(),
            "cut": self._cut,
            "c": _list_constants,
        }
        self._operators: dict[str, Callable[..., Any]] = {
            **{sign: partial(self._apply, ufunc) for sign, ufunc in _ARITHMETIC.items()},
            **{sign: partial(self._compare, compare) for sign, compare in _ORDER.items()},
            "-": self._subtract,
            "==": self._equal,
            "!=": lambda left, right: ~self._equal(left, right),
            "%in%": self._is_among,
            "&": lambda left, right: self._truth(left) & self._truth(right),
            "|": lambda left, right: self._truth(left) | self._truth(right),
            "!": lambda value: ~self._truth(value),
        }

    def compute(self, expression: Expression) -> Any:
        name = expression.operation
        if name == "<constant>":
            return expression.value
        if name == "<column>":
            return self._read(str(expression.value))
        if name in _STATEFUL:
            raise ValueError(
                f"{name}() would differ between the sites; use fixed numbers, as in "
                "I((age - 60) / 10) or I(age^2)"
            )
        function = self._operators.get(name) or self._functions.get(name)
        if function is None:
            advice = _INSTEAD.get(name, f"the functions are I, {', '.join(self._functions)}")
            raise ValueError(f"{name}() cannot be used here; {advice}")

        arguments = []
        keywords = {}
        for operand in expression.operands:
            if operand.operation == "<keyword>":
                keywords[str(operand.value).replace(".", "_")] = self.compute(operand.operands[0])
            else:
                arguments.append(self.compute(operand))
        try:
            inspect.signature(function).bind(*arguments, **keywords)
        except TypeError as error:
            raise ValueError(f"{name}(): {error}") from None
        return function(*arguments, **keywords)

    def column(self, value: Any) -> pl.Series:
        """Repeat a constant for each row."""
        if isinstance(value, pl.Series):
            return value
        if isinstance(value, list):
            raise ValueError("c(...) can only follow %in%, or be an argument of cut")  # noqa: TRY004 - the user's mistake
        dtype = pl.Enum([value]) if isinstance(value, str) else None
        return pl.Series([value], dtype=dtype).new_from_index(0, self._table.height)

    def _read(self, name: str) -> pl.Series:
        if name not in self._table.columns:
            similar = difflib.get_close_matches(name, self._table.columns, n=1)
            hint = f"; did you mean {similar[0]}?" if similar else ""
            raise ValueError(f"the codebook has no variable {name}{hint}")
        if self._table[name].dtype == pl.String:
            raise ValueError(f"{name} is free text; list its categories in the codebook")
        return self._table[name]

    def _numbers(self, value: Any) -> pl.Series:
        return as_numbers(self.column(value))

    def _truth(self, value: Any) -> pl.Series:
        return self._numbers(value) != 0

    def _unify(self, *values: Any) -> pl.DataFrame:
        """Convert values to one type, as the columns of a table."""
        if any(map(_is_date, values)):
            values = tuple(map(_as_date, values))
        columns = [self.column(value) for value in values]
        types = {column.dtype.base_type() for column in columns} - {pl.Null}
        if types == {pl.Enum}:
            names = dict.fromkeys(name for column in columns for name in categories_of(column))
            columns = [column.cast(pl.String).cast(pl.Enum(list(names))) for column in columns]
        elif len(types) == 1:
            columns = [column.cast(next(iter(types))) for column in columns]
        else:
            columns = [as_numbers(column) for column in columns]
        return pl.DataFrame({str(position): column for position, column in enumerate(columns)})

    def _apply(self, function: np.ufunc, /, *values: Any) -> pl.Series:
        if len(values) != function.nin:
            raise ValueError(f"{function.__name__}() takes one argument")
        with np.errstate(all="ignore"):
            result = function(*(self._numbers(value).to_numpy() for value in values))
        return pl.Series(result, nan_to_null=True)

    def _subtract(self, left: Any, right: Any) -> pl.Series:
        if not _is_date(left) and not _is_date(right):
            return self._apply(np.subtract, left, right)
        later, earlier = self._unify(left, right)
        microseconds = (later - earlier).dt.total_microseconds()
        return self._apply(np.divide, microseconds, _MICROSECONDS_PER_DAY)

    def _compare(self, compare: Callable[..., pl.Series], left: Any, right: Any) -> pl.Series:
        if _is_date(left) or _is_date(right):
            return compare(*self._unify(left, right))
        return compare(self._numbers(left), self._numbers(right))

    def _equal(self, left: Any, right: Any) -> pl.Series:
        if left is None or right is None:
            raise ValueError("a comparison with NA is never true; use is.na()")
        if not isinstance(left, pl.Series):
            left, right = right, left
        column = self.column(left)
        if column.dtype == pl.Enum and not isinstance(right, pl.Series):
            return column == _find_category(column, right)
        first, second = self._unify(left, right)
        return first == second

    def _is_among(self, value: Any, constants: Any) -> pl.Series:
        if not isinstance(constants, list):
            raise ValueError('%in% needs a list such as c("a", "b")')  # noqa: TRY004 - as above
        is_among = self.column(value=False)
        for constant in constants:
            is_among |= self._equal(value, constant)
        return is_among.fill_null(value=False)  # as in R

    def _ifelse(self, test: Any, yes: Any, no: Any) -> pl.Series:
        is_true = self._truth(test)
        if_true, if_false = self._unify(yes, no)
        return pl.select(pl.when(is_true).then(if_true).when(~is_true).then(if_false)).to_series()

    def _extreme(self, choose: Any, first: Any, /, *others: Any, na_rm: Any = False) -> pl.Series:
        values = [first, *others]
        if not any(map(_is_date, values)):
            values = [self._numbers(value) for value in values]
        has_result = pl.all_horizontal(pl.all().is_not_null()) | _read_flag(na_rm)
        return self._unify(*values).select(pl.when(has_result).then(choose("*"))).to_series()

    def _cut(
        self,
        x: Any,
        breaks: Any,
        labels: Any = None,
        *,
        right: Any = True,
        include_lowest: Any = False,
    ) -> pl.Series:
        has_numbers = isinstance(breaks, list) and {type(limit) for limit in breaks} == {float}
        if not has_numbers or len(breaks) < 2 or breaks != sorted(set(breaks)):
            raise ValueError("cut() needs rising limits, such as c(0, 50, 65, Inf)")
        names = _name_intervals(breaks, right=_read_flag(right), closed=_read_flag(include_lowest))
        if labels is not None:
            if not isinstance(labels, list) or len(labels) != len(names):
                raise ValueError(f"cut() needs {len(names)} labels")
            names = [category_name(label) for label in labels]

        # Number the intervals from 1. Missing values sort after the last limit.
        numbers = self._numbers(x).to_numpy()
        positions = np.searchsorted(breaks, numbers, side="left" if right else "right")
        if include_lowest:
            positions[numbers == breaks[0]] = 1
            positions[numbers == breaks[-1]] = len(names)
        dtype = pl.Enum(list(dict.fromkeys(names)))
        return pl.Series([None, *names, None], dtype=dtype).gather(positions)


def _name_intervals(breaks: list[float], *, right: bool, closed: bool) -> list[str]:
    names = []
    for low, high in pairwise(breaks):
        opening = "[" if not right or (closed and low == breaks[0]) else "("
        closing = "]" if right or (closed and high == breaks[-1]) else ")"
        names.append(f"{opening}{low:.15g},{high:.15g}{closing}".replace("inf", "Inf"))
    return names


def _find_category(column: pl.Series, constant: Any) -> str:
    categories = categories_of(column)
    for category in categories:
        if category_name(category) == category_name(constant):
            return category
    raise ValueError(
        f'{column.name or "it"} has no category "{category_name(constant)}"; it has '
        f"{', '.join(categories)}"
    )


def _list_constants(*values: Any) -> list[Any]:
    if any(isinstance(value, pl.Series | list) for value in values):
        raise ValueError("c(...) can only list numbers, or text in quotes")
    return list(values)


def _read_flag(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    raise ValueError("right, include.lowest and na.rm must be TRUE or FALSE")


def _is_date(value: Any) -> bool:
    return isinstance(value, pl.Series) and value.dtype == pl.Datetime


def _as_date(value: Any) -> Any:
    return datetime.fromisoformat(value).replace(tzinfo=None) if isinstance(value, str) else value
