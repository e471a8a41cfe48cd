"""Turn a cohort's variables into the input of trees or a network, for training and prediction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Self

import numpy as np
import polars as pl
from pydantic import BaseModel, ConfigDict, PositiveFloat

from fedcore.spec.sections.codebook import Codebook  # noqa: TC001 - pydantic reads the annotations
from fedcore_studies.analyses.cohort.building import empty_cohort
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.expressions.evaluation import categories_of
from fedcore_studies.analyses.expressions.parser import parse_expression

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from numpy.typing import NDArray

DESCRIPTION = "description"
"""The tensor in which a model on tables describes itself: JSON as uint8, with its ``codebook``, and
a ``kind`` that is regression, boosting or network."""
MAX_FLOAT32 = float(np.finfo(np.float32).max)


def with_sources(codebook: Codebook, names: Iterable[str]) -> list[str]:
    """Return these variables, and all from which they are derived, directly or not."""
    needed = list(names)
    for name in needed:  # the list grows
        if name in codebook.derived:
            sources = parse_expression(codebook.derived[name].value).columns()
            needed += sorted(set(sources).difference(needed))
    return needed


class ModelDescription(BaseModel):
    """The content of `DESCRIPTION` for trees and networks."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    kind: Literal["boosting", "network"]
    codebook: Codebook
    target: str
    features: tuple[str, ...]
    categories: dict[str, list[str]]
    """Those of each feature and of the target. A number has none."""
    scales: dict[str, tuple[float, PositiveFloat]] = {}
    """Center and scale of each number that is standardized."""

    @classmethod
    def choose(cls, kind: Any, codebook: Codebook, target: str, features: Sequence[str]) -> Self:
        """Describe a model of these variables, or raise ValueError. ``features`` may be empty."""
        usable = {
            column.name: categories_of(column)
            for column in empty_cohort(codebook)
            if column.dtype not in (pl.Datetime, pl.String)
        }
        if not features:
            # The target's sources would give it away, and so might a derived variable.
            measured = usable.keys() & codebook.variables
            features = sorted(measured.difference(with_sources(codebook, [target])))
        names = [*features, target]
        for name in names:
            if name not in usable:
                raise ValueError(f'the codebook has no number or categorical variable "{name}"')
        if not features or len(set(names)) < len(names):
            raise ValueError("the features must be distinct variables, without the target")
        if len(usable[target]) == 1:
            raise ValueError(f"{target} has one category, but a classifier needs two")
        return cls(
            kind=kind,
            codebook=codebook,
            target=target,
            features=tuple(features),
            categories={name: usable[name] for name in names},
        )

    @classmethod
    def from_tensor(cls, tensor: NDArray[np.uint8]) -> Self:
        """Read uint8 of shape (bytes,). Raise ValueError if it is not a description."""
        return cls.model_validate_json(tensor.tobytes())

    def to_tensor(self) -> NDArray[np.uint8]:
        """Return the description as uint8 of shape (bytes,)."""
        text = self.model_dump_json(exclude_defaults=True)
        return np.frombuffer(bytearray(text.encode()), np.uint8)

    def matches(self, tensor: NDArray[np.uint8]) -> bool:
        """Return whether uint8 of shape (bytes,) describes a model of the same variables.

        The rest of the codebook may have been amended since the training.
        """
        other = self.from_tensor(tensor)
        for name in with_sources(self.codebook, self.categories):
            if self.codebook.entries[name] != other.codebook.entries.get(name):
                return False
        other.codebook = self.codebook
        return other == self

    @property
    def classes(self) -> list[str]:
        """The categories of the target."""
        return self.categories[self.target]

    @property
    def objective(self) -> str:
        """``regression``, ``binary`` or ``multiclass``."""
        return {0: "regression", 2: "binary"}.get(len(self.classes), "multiclass")

    @property
    def category_counts(self) -> NDArray[np.int64]:
        """The number of categories of each feature, as int64 of shape (features,)."""
        return np.array([len(self.categories[name]) for name in self.features])

    @property
    def outputs(self) -> dict[str, str]:
        """The meaning of each column of the predictions, by name."""
        label = self.codebook.label(self.target)
        meanings = {name: f'the probability that {label} is "{name}"' for name in self.classes}
        if self.objective == "regression":
            return {"prediction": f"the expected value of {label}"}
        if self.objective == "binary":
            return {"probability": meanings[self.classes[1]]}
        return {f"probability_{name}": meaning for name, meaning in meanings.items()}

    def encode(self, column: pl.Series) -> NDArray[np.float32]:
        """Return standardized numbers or positions of categories, as float32 of shape (rows,).

        A missing value is NaN. Raise `DataRuleError` if a value is too large.
        """
        center, scale = self.scales.get(column.name, (0, 1))
        numbers = (column.to_physical().cast(pl.Float64) - center) / scale
        values = numbers.cast(pl.Float32).to_numpy()
        is_too_large = np.abs(values) >= MAX_FLOAT32
        if is_too_large.any():
            message = f"{column.name} is too large for float32 in row {is_too_large.argmax() + 1}"
            raise DataRuleError(message, DataRule.VALUES, column.name)
        return values

    def ordinal(self, table: pl.DataFrame) -> NDArray[np.float32]:
        """Return the input of trees, as float32 of shape (rows, features)."""
        return np.array([self.encode(table[name]) for name in self.features]).T

    def one_hot(self, table: pl.DataFrame) -> NDArray[np.float32]:
        """Return the input of a network, as float32 of shape (rows, inputs).

        It has a column for each number and for each category. Missing values become 0.
        """
        blocks = []
        for values, size in zip(self.ordinal(table).T, self.category_counts, strict=True):
            if size:
                blocks.append(values[:, None] == np.arange(size))
            else:
                blocks.append(np.nan_to_num(values))
        return np.column_stack(blocks).astype(np.float32)
