"""Turn a table into the design matrix of a regression.

Fits, validation and predictions all use these functions.

Each result depends on a single row, so it is the same at all sites. ``fedcore export`` copies this
module.

A fitted model has the tensor ``description``, which is JSON as uint8:

- ``kind``: ``regression``
- ``model``, ``formula``: as in the task's parameters, as is ``subset``, which predictions ignore
- ``outcome``: its name
- ``columns``: the columns that predictions need
- ``predictors``, ``offsets``: ``name`` and ``expression`` of each; for predictors also
  ``categories``, or null
- ``parameters``: ``name`` and ``factors`` of each coefficient
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore.analyses.tables.categories import (
    MISSING,
    as_categories,
    as_float64,
    category_codes,
    category_name,
    find_lookalikes,
    stored_name,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    import polars as pl
    from numpy.typing import ArrayLike, NDArray

    from fedcore.analyses.tables.categories import Treatment

Expression: TypeAlias = tuple[Any, ...]
"""``("column", name)``, ``("number", value)``, ``("text", value)``, or an operation followed by its
operands."""
Factors: TypeAlias = list[tuple[int, int | None]]
"""What a column of the design is the product of: the index of each predictor, and that of its
category or None for a number."""

FUNCTIONS = {
    "log": np.log,
    "log2": np.log2,
    "log10": np.log10,
    "log1p": np.log1p,
    "exp": np.exp,
    "sqrt": np.sqrt,
    "abs": np.abs,
}
COMPARISONS = {
    "==": np.equal,
    "!=": np.not_equal,
    "<": np.less,
    "<=": np.less_equal,
    ">": np.greater,
    ">=": np.greater_equal,
}
_LOGIC = {"&": np.logical_and, "|": np.logical_or, "!": np.logical_not}
_ARITHMETIC = {"+": np.add, "-": np.subtract, "*": np.multiply, "/": np.divide, "**": np.power}
_UFUNCS: dict[str, Any] = {**FUNCTIONS, **COMPARISONS, **_LOGIC, **_ARITHMETIC}
OPERATIONS = {*_UFUNCS, "%in%"}
CONDITIONS = {*COMPARISONS, *_LOGIC, "%in%"}


def predict(
    description: Mapping[str, Any],
    coefficients: ArrayLike,
    table: pl.DataFrame,
    *,
    allow_unknown: bool = False,
) -> NDArray[np.float64]:
    """Return each row's mean, probability, expected count or relative hazard, as float64 of shape
    (rows,).

    ``coefficients`` is float64 of shape (parameters,). A row with a missing value gets NaN, and
    with ``allow_unknown`` so does a row with an unknown category. Raise ValueError if the table
    does not fit the model.
    """
    result = np.full(len(table), np.nan)
    columns, is_complete = read_columns(table, description["columns"])
    if not (rows := int(is_complete.sum())):
        return result
    values, is_known = list[Any](), np.ones(rows, bool)
    for predictor in description["predictors"]:
        name, expression, categories = (
            predictor["name"],
            predictor["expression"],
            predictor["categories"],
        )
        if categories is None:
            values.append(compute_numbers(name, expression, columns))
        else:
            values.append(
                encode(
                    name,
                    compute_variable(name, expression, columns),
                    categories,
                    "missing" if allow_unknown else "error",
                )
            )
            is_known &= values[-1] != MISSING
    design = design_matrix(
        [parameter["factors"] for parameter in description["parameters"]], values, rows
    )
    offset = sum(
        compute_numbers(one["name"], one["expression"], columns) for one in description["offsets"]
    )
    result[is_complete] = np.where(
        is_known,
        _inverse_link(description["model"], design @ np.asarray(coefficients) + offset),
        np.nan,
    )
    return result


def _inverse_link(model: str, predictor: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the predictions for a linear predictor. Both are float64 of shape (rows,)."""
    if model == "linear":
        return predictor
    with np.errstate(over="ignore"):
        return np.asarray(
            np.exp(-np.logaddexp(0, -predictor) if model == "logistic" else predictor)
        )


def design_matrix(
    parameters: Sequence[Factors], values: Sequence[NDArray[Any]], rows: int
) -> NDArray[np.float64]:
    """Return the design as float64 of shape (rows, parameters), given each predictor as float64 or
    integer codes of shape (rows,).
    """
    design = np.empty((len(parameters), rows))
    for column, factors in zip(design, parameters, strict=True):
        parts = (
            values[index] if category is None else values[index] == category
            for index, category in factors
        )
        column[:] = next(parts, 1)  # the intercept has no factors
        for part in parts:
            np.multiply(column, part, out=column)
    return design.T


def read_columns(
    table: pl.DataFrame, names: Sequence[str]
) -> tuple[dict[str, NDArray[Any]], NDArray[np.bool_]]:
    """Return these columns in the rows that have all of them, and which rows these are, as bool of
    shape (rows,).

    A column is float64, bool, datetime64 or strings. Raise ValueError if one is absent, or has
    another type.
    """
    import polars as pl

    columns, is_complete = [], np.ones(len(table), bool)
    for name in names:
        if name not in table.columns:
            raise ValueError(f"the table has no column {name}")
        column = table[name]
        if column.dtype.is_numeric() or column.dtype == pl.Null:
            column = as_float64(column)
            column = column.fill_nan(None) if column.is_nan().any() else column
        elif column.dtype in (pl.String, pl.Categorical, pl.Enum):
            column = as_categories(column)
            column = (
                column == "true" if column.drop_nulls().is_in(["false", "true"]).all() else column
            )
        elif column.dtype not in (pl.Boolean, pl.Date, pl.Datetime):
            raise ValueError(
                f"the column {name} has the type {column.dtype}; a formula needs numbers, text or "
                "dates"
            )
        columns.append(column)
        if column.has_nulls():
            is_complete &= column.is_not_null().to_numpy()
    arrays = {
        column.name: (column if is_complete.all() else column.filter(is_complete)).to_numpy()
        for column in columns
    }
    return {
        name: array.astype(str) if array.dtype == object else array
        for name, array in arrays.items()
    }, is_complete


def encode(
    name: str, values: NDArray[Any], categories: Sequence[str], unknown: Treatment
) -> NDArray[np.int64]:
    """Return the `category_codes` of float64, bool or strings, as int64.

    Both have the shape (rows,).
    """
    import polars as pl

    distinct, positions = np.unique(values, return_inverse=True)
    return category_codes(pl.Series(name, distinct), categories, unknown)[positions]


def name_categories(values: NDArray[Any]) -> NDArray[np.str_]:
    """Return the categories of float64, bool or strings of shape (rows,), as strings of the same
    shape.
    """
    if values.dtype.kind == "U":
        return values
    distinct, positions = np.unique(values, return_inverse=True)
    return np.array([category_name(value) for value in distinct.tolist()], str)[positions]


def compute_variable(
    name: str, expression: Expression, columns: Mapping[str, NDArray[Any]]
) -> NDArray[Any]:
    """Return a variable as float64, bool or strings of shape (rows,).

    Raise ValueError, with its name but no values, if it is invalid.
    """
    values = evaluate(name, expression, columns)
    _check_spelling(name, expression, columns)
    if values.dtype.kind == "M":
        raise ValueError(
            f'{name} is a date; subtract another date to get days, as in I({name} - "2020-01-01")'
        )
    if (
        values.dtype.kind == "f"
        and not -1e100 < values.min(initial=0) <= values.max(initial=0) < 1e100
    ):
        raise ValueError(f"{name} is infinite or undefined in some rows")
    return values.astype(bool) if expression[0] in CONDITIONS else values


def compute_numbers(
    name: str, expression: Expression, columns: Mapping[str, NDArray[Any]]
) -> NDArray[np.float64]:
    """Return a variable that must not be text, as float64 of shape (rows,).

    Raise like `compute_variable`.
    """
    values = compute_variable(name, expression, columns)
    if values.dtype.kind == "U":
        raise ValueError(
            f"{name} is text, but must be a number; declare its missing-value codes, or for an "
            f'event write {name} == "VALUE"'
        )
    return np.asarray(values, np.float64)


def walk(expression: Expression) -> Iterator[Expression]:
    """Yield an expression and all its parts."""
    yield expression
    if expression[0] in OPERATIONS:
        for operand in expression[1:]:
            yield from walk(operand)


def evaluate(
    name: str, expression: Expression, columns: Mapping[str, NDArray[Any]]
) -> NDArray[Any]:
    """Return the values of an expression.

    An operation gives float64 of shape (rows,), with NaN where it is undefined.
    """
    operation, *operands = expression
    if operation not in OPERATIONS:
        return columns[operands[0]] if operation == "column" else np.asarray(operands[0])
    arrays = [evaluate(name, operand, columns) for operand in operands]
    kinds = {array.dtype.kind for array in arrays}
    if "M" in kinds:
        return _combine_dates(name, operation, arrays)
    if operation == "%in%" or (operation in {"==", "!="} and arrays[0].ndim != arrays[1].ndim):
        values, *constants = sorted(arrays, key=lambda array: -array.ndim)
        result = _is_among(name, values, [constant.item() for constant in constants]) != (
            operation == "!="
        )
    elif kinds == {"U"} and operation in {"==", "!="}:
        result = _UFUNCS[operation](*arrays)
    elif "U" in kinds:
        raise _mixed(name)
    else:
        with np.errstate(all="ignore"):
            result = _UFUNCS[operation](*(np.asarray(array, np.float64) for array in arrays))
    for array in arrays:
        if array.dtype.kind == "f":
            result = np.where(np.isnan(array), np.nan, result)  # a comparison would hide it
    return np.asarray(result, np.float64)


def _mixed(name: str) -> ValueError:
    return ValueError(
        f"{name} mixes text and numbers; text can only be compared with text in quotes, by ==, != "
        "or %in%"
    )


def _is_among(name: str, values: NDArray[Any], constants: list[Any]) -> NDArray[np.bool_]:
    """Compare as categories do, so that ``"2"`` also finds the number 2, and 0.1 a float32 that was
    widened.
    """
    import polars as pl

    if values.dtype.kind == "U":
        if not all(isinstance(constant, str) for constant in constants):
            raise _mixed(name)
        return np.isin(values, [category_name(constant) for constant in constants])
    numbers = []
    for constant in constants:
        category = stored_name(constant, pl.Float64()) if isinstance(constant, str) else constant
        try:
            numbers.append(float({"false": 0, "true": 1}.get(category, category)))
        except ValueError:
            continue  # such as the "2a" of c("1", "2a"), at a site that has only numbers
    if not numbers:
        raise _mixed(name)
    widened = [
        float(np.float32(one))
        for one in numbers
        if not one.is_integer() and category_name(np.float32(one)) == category_name(one)
    ]
    return np.isin(values, numbers + widened)


def _combine_dates(
    name: str, operation: str, arrays: Sequence[NDArray[Any]]
) -> NDArray[np.float64]:
    is_date = (
        one.dtype.kind == "M" or (not one.ndim and re.fullmatch(r"\d{4}-\d\d-\d\d", str(one)))
        for one in arrays
    )
    if operation not in {"-", *COMPARISONS} or not all(is_date):
        raise ValueError(
            f"{name} misuses a date, which can only be compared with or subtracted from another, "
            'such as "2020-01-31"'
        )
    first, second = (array.astype("datetime64[us]") for array in arrays)
    days = (first - second) / np.timedelta64(1, "D")
    return np.asarray(_UFUNCS[operation](days, 0), np.float64)


def _check_spelling(name: str, expression: Expression, columns: Mapping[str, NDArray[Any]]) -> None:
    """Refuse a column that has ``Yes`` if the variable looks only for ``yes`` in it."""
    sought: dict[str, set[str]] = {}
    for operation, *operands in walk(expression):
        if operation in {"==", "!=", "%in%"}:
            for column in (
                one[1]
                for one in operands
                if one[0] == "column" and columns[one[1]].dtype.kind == "U"
            ):
                sought.setdefault(column, set()).update(
                    category_name(one[1]) for one in operands if one[0] == "text"
                )
    for column, texts in sought.items():
        others = set(np.unique(columns[column]).tolist()) - texts
        for text in sorted(texts):
            if any(find_lookalikes([text, other]) for other in others):
                raise ValueError(
                    f'{name} misses another spelling of "{text}" in the column {column}; correct '
                    "the table, "
                    "or name both: with %in% c(...) if they mean the same, and otherwise with & "
                    "and !="
                )
