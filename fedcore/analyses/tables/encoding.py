"""Turn a raw table into the features of trees or a network, in the same way for training,
validation and prediction.
"""

from __future__ import annotations

import difflib
import json
from typing import TYPE_CHECKING, Any, Literal, Self

import numpy as np
from pydantic import BaseModel, ConfigDict, PositiveFloat

from fedcore.analyses.tables.categories import (
    MISSING,
    REMEDY,
    TREATMENTS,
    as_categories,
    category_codes,
    find_lookalikes,
)
from fedcore.tasks.errors import TableError

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.tables.categories import Treatment

DESCRIPTION = "description"
"""The tensor in which a model on tables describes itself: JSON as uint8, whose ``kind`` is
regression, boosting or network."""


class TableEncoding(BaseModel):
    """The columns that a model reads, and how they become numbers."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    features: tuple[str, ...]
    """The columns, in the model's order."""
    categories: dict[str, tuple[str, ...]] = {}
    """The categories of each categorical column."""
    scales: dict[str, tuple[float, PositiveFloat]] = {}
    """Center and scale of each column that is standardized."""
    dates: tuple[str, ...] = ()
    """The columns that are dates. They count in seconds since 1970."""

    def encode_column(
        self, column: pl.Series, unknown_categories: Treatment = "error", remedy: str = REMEDY
    ) -> NDArray[np.float32]:
        """Return positions of categories or standardized numbers, as float32 of shape (rows,), with
        NaN where a value is missing.

        ``remedy`` ends the error about an unknown category.

        Raises
        ------
        TableError
            The column is of another kind, or has an unknown category.
        """
        import polars as pl

        name, dtype = column.name, column.dtype
        if name in self.categories:
            codes = category_codes(column, self.categories[name], unknown_categories, remedy)
            return np.where(codes == MISSING, np.nan, codes).astype(np.float32)
        is_date = isinstance(dtype, pl.Date | pl.Datetime)
        if column.count() and not (
            is_date if name in self.dates else dtype.is_numeric() or dtype == pl.Boolean
        ):
            kind = "date" if name in self.dates else "number"
            raise TableError(
                f"{name} must be a {kind}",
                (
                    f'column "{name}" is not a {kind}; declare its format (see '
                    "docs/reference/tables.md)"
                ),
            )
        center, scale = self.scales.get(name, (0, 1))
        numbers = (column.dt.epoch("s") if is_date else column).cast(pl.Float64)
        return ((numbers - center) / scale).cast(pl.Float32).to_numpy()

    def ordinal(
        self, table: pl.DataFrame, unknown_categories: Treatment = "error"
    ) -> NDArray[np.float32]:
        """Return the input of trees, as float32 of shape (rows, columns); see `encode_column`.

        Infinite values raise `TableError`.
        """
        columns = {
            column.name: self.encode_column(column, unknown_categories)
            for column in select_columns(table, self.features)
        }
        for name, values in columns.items():
            if (np.abs(values) >= np.finfo(np.float32).max).any():
                problem = (
                    f'column "{name}" has values that are infinite or too large for float32; '
                    "declare them as missing"
                )
                raise TableError(problem, problem)
        return np.column_stack(list(columns.values()))

    def one_hot(
        self, table: pl.DataFrame, unknown_categories: Treatment = "error"
    ) -> NDArray[np.float32]:
        """Return the input of a network, as float32 of shape (rows, len(one_hot_names())).

        Missing and infinite values become 0.
        """
        blocks: list[NDArray[Any]] = [np.empty((table.height, 0), np.float32)]
        for column in select_columns(table, self.features):
            values = self.encode_column(column, unknown_categories)[:, None]
            if column.name in self.categories:
                blocks.append(values == np.arange(len(self.categories[column.name])))
            else:
                blocks.append(np.nan_to_num(values, posinf=0, neginf=0))
        return np.hstack(blocks)

    def one_hot_names(self) -> list[str]:
        """Return the names of the columns of `one_hot`: that of a number or date, or
        ``NAME=CATEGORY``.
        """
        names = []
        for name in self.features:
            names += (
                [f"{name}={category}" for category in self.categories[name]]
                if name in self.categories
                else [name]
            )
        return names

    def encode_target(self, column: pl.Series) -> NDArray[np.float32]:
        """Return an outcome as float32 of shape (rows,).

        An unknown class is always an error: leaving it out would bias every metric.
        """
        return self.encode_column(
            column, remedy="correct the table, because no treatment applies to an outcome"
        )

    def describe_gaps(self, table: pl.DataFrame) -> list[str]:
        """Return a warning for each feature in a table that has no values, or has unknown
        categories that count as missing.
        """
        warnings = []
        for column in (
            table[name] for name in self.features if name in table.columns and table.height
        ):
            values = (as_categories(column) if column.name in self.categories else column).count()
            if not (known := int(np.sum(~np.isnan(self.encode_column(column, "missing"))))):
                warnings.append(
                    f'warning: the column "{column.name}" has no value that the model can use'
                )
            elif column.name in self.categories and known < values:
                warnings.append(
                    f'warning: unknown categories of "{column.name}" count as missing in '
                    f"{values - known} of {len(column)} rows"
                )
        return warnings

    def describe_lookalikes(self) -> list[str]:
        """Return a warning for each column in which the sites may spell a category differently."""
        pairs = {
            name: pair
            for name, categories in self.categories.items()
            if (pair := find_lookalikes(categories))
        }
        return [
            f'{name} has both "{first}" and "{second}", which count as different categories'
            for name, (first, second) in pairs.items()
        ]


class ModelDescription(TableEncoding):
    """The content of `DESCRIPTION` for trees and networks.

    ``categories`` and ``scales`` also cover the target.
    """

    kind: Literal["boosting", "network"]
    objective: Literal["regression", "binary", "multiclass"]
    target: str

    @classmethod
    def from_tensor(cls, tensor: NDArray[np.uint8]) -> Self:
        """Read uint8 of shape (bytes,). Raise ValueError if it is not a description."""
        return cls.model_validate_json(tensor.tobytes())

    def to_tensor(self) -> NDArray[np.uint8]:
        """Return the description as uint8 of shape (bytes,)."""
        return np.frombuffer(bytearray(json.dumps(self.model_dump()).encode()), np.uint8)

    @property
    def outputs(self) -> dict[str, str]:
        """The meaning of each column of the predictions, by name."""
        if self.objective == "regression":
            return {"prediction": f"the expected value of {self.target}"}
        classes = self.categories[self.target]
        named = (
            {"probability": classes[1]}
            if self.objective == "binary"
            else {f"probability_{name}": name for name in classes}
        )
        return {
            column: f'the probability that {self.target} is "{name}"'
            for column, name in named.items()
        }

    def to_frame(self, predictions: NDArray[Any]) -> pl.DataFrame:
        """Name the columns of predictions, which are float32 or float64 of shape (rows, outputs) or
        (rows,).
        """
        import polars as pl

        return pl.DataFrame(
            dict(zip(self.outputs, predictions.reshape(-1, len(self.outputs)).T, strict=True))
        )


def select_columns(
    table: pl.DataFrame, names: Sequence[str], absent_columns: Treatment = "error"
) -> pl.DataFrame:
    """Return these columns of a table.

    Raise `TableError` if it lacks any, unless ``absent_columns`` is ``"missing"``.
    """
    import polars as pl

    absent = [name for name in names if name not in table.columns]
    if absent and absent_columns != "missing":
        problem = "the table has no column " + ", ".join(f'"{name}"' for name in absent)
        unused = {name.casefold(): name for name in table.columns if name not in names}
        similar = [
            f'"{unused[match]}"'
            for name in absent
            for match in difflib.get_close_matches(name.casefold(), unused, 1)
        ]
        raise TableError(
            problem,
            problem
            + (f", but it has {', '.join(similar)}" if similar else "")
            + "; rename or add columns",
        )
    empty = pl.repeat(None, table.height, dtype=pl.Float64, eager=True)
    return pl.DataFrame([empty.alias(name) if name in absent else table[name] for name in names])


def check_treatments(*treatments: str) -> None:
    """Raise ValueError unless each argument is a `Treatment`."""
    for treatment in treatments:
        if treatment not in TREATMENTS:
            raise ValueError(
                f"unknown treatment {treatment!r}; use {' or '.join(map(repr, TREATMENTS))}"
            )
