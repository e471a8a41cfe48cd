"""Apply a fitted regression to a table. ``fedcore export`` copies this module.

A model has the tensor ``description``, which is JSON as uint8:

- ``kind``: ``regression``
- ``model``, ``formula``, ``codebook``: those of the job, as is ``subset``, which predictions ignore
- ``outcome``, ``outcome_categories``: its label, and none or two categories, the event last
- ``columns``: the variables that predictions need
- ``predictors``: ``name``, ``expression`` and ``categories`` (null for a number) of each
- ``offsets``: their expressions
- ``parameters``: ``name`` and ``factors`` of each coefficient
- ``baseline``: null, or ``times`` and the ``cumulative_hazard`` at the linear predictor ``center``
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import polars as pl

from fedcore_studies.analyses.expressions.evaluation import as_numbers, evaluate
from fedcore_studies.analyses.expressions.parser import parse_expression

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import ArrayLike, NDArray

Factors: TypeAlias = tuple[tuple[int, int | tuple[float, ...] | None], ...]
"""What a column of the design is the product of: the index of each predictor, and that of its
category, None for a number, or the knots of a `_spline_column`."""


def predict(
    description: Mapping[str, Any], coefficients: ArrayLike, table: pl.DataFrame
) -> NDArray[np.float64]:
    """Return each row's mean, probability, count or relative hazard, as float64 of shape (rows,).

    ``coefficients`` is float64 of shape (parameters,), and the table is mapped and derived. A row
    gets NaN if it is incomplete, if a term is undefined, or if the fit has not seen its category.
    With a baseline, the risk up to each time follows, and the shape is (rows, 1 + times).
    """
    values = [
        _compute(predictor["expression"], table, predictor["categories"])
        for predictor in description["predictors"]
    ]
    factors = [parameter["factors"] for parameter in description["parameters"]]
    with np.errstate(all="ignore"):
        design = design_matrix(factors, values, len(table))
        linear: NDArray[np.float64] = design @ np.asarray(coefficients, np.float64)
        for offset in description["offsets"]:
            linear += _compute(offset, table)
        for column in (*values, linear):
            linear[~np.isfinite(column)] = np.nan
        if description["model"] == "linear":
            return linear
        if description["model"] == "logistic":
            return np.asarray(np.exp(-np.logaddexp(0, -linear)))
        if baseline := description["baseline"]:
            hazards = np.outer(np.exp(linear - baseline["center"]), baseline["cumulative_hazard"])
            return np.column_stack([np.exp(linear), -np.expm1(-hazards)])
        return np.exp(linear)


def _compute(
    text: str, table: pl.DataFrame, categories: list[str] | None = None
) -> NDArray[np.float64]:
    """Return numbers, or positions in ``categories``, with NaN where there is none."""
    expression = parse_expression(text)
    column = evaluate(expression, table)
    if categories:
        column = column.cast(pl.String).cast(pl.Enum(categories), strict=False).to_physical()
    values = as_numbers(column).to_numpy(writable=True)
    for name in expression.required_columns():
        values[table[name].is_null().to_numpy()] = np.nan
    return values


def design_matrix(
    columns: Sequence[Factors], values: Sequence[NDArray[Any]], rows: int
) -> NDArray[np.float64]:
    """Return float64 of shape (rows, columns), given each predictor's numbers or codes."""
    design = np.empty((len(columns), rows))
    for column, factors in zip(design, columns, strict=True):
        parts = (_compute_factor(values[index], code) for index, code in factors)
        column[:] = next(parts, 1)  # the intercept has no factors
        for part in parts:
            np.multiply(column, part, out=column)
    return design.T


def _compute_factor(values: NDArray[Any], code: int | Sequence[float] | None) -> NDArray[Any]:
    if code is None:
        return values
    if isinstance(code, int):
        return np.asarray(values == code)
    return _spline_column(values, *code)


def _spline_column(
    values: NDArray[Any], first: float, knot: float, next_to_last: float, last: float
) -> NDArray[Any]:
    """Return a nonlinear column of rms::rcs (Harrell, Regression Modeling Strategies, 2.4.5)."""
    inside = np.minimum(values, last)
    restriction = (inside - next_to_last).clip(0) ** 3 * (last - knot) / (last - next_to_last)
    cubic = (inside - knot).clip(0) ** 3 - restriction
    # The tail is written as a line, because cubes that cancel would leave rounding errors.
    tail = 3 * (last - knot) * (next_to_last - knot) * (values - inside)
    return np.asarray((cubic + tail) / (last - first) ** 2)
