"""The three kinds of models on tables, behind one interface."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.analyses.boosting.export import to_xgboost
from fedcore.analyses.boosting.options import MAX_DEPTH
from fedcore.analyses.boosting.trees import add_leaf_values, at_roots, descend, is_valid, iterations
from fedcore.analyses.network.export import to_onnx
from fedcore.analyses.network.layers import list_layers, network_margins
from fedcore.analyses.objectives import to_predictions
from fedcore.analyses.prediction.made_up_rows import values_for_encoding, values_for_formula
from fedcore.analyses.regression import features as regression
from fedcore.analyses.tables.encoding import (
    DESCRIPTION,
    ModelDescription,
    check_treatments,
    select_columns,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.tables.categories import Treatment
    from fedcore.tasks.task import Weights

_REGRESSION_OUTPUTS = {
    "linear": ("prediction", "the expected value of {}"),
    "logistic": ("probability", "the probability of {}"),
    "poisson": ("prediction", "the expected count of {}"),
    "cox": (
        "relative_hazard",
        "the hazard of {}, relative to a row of the same site and stratum whose terms are all 0",
    ),
}


class TableModel(ABC):
    """A finished model with its preprocessing, from `load_model`.

    Attributes
    ----------
    kind : {"regression", "boosting", "network"}
        The kind of model.
    summary : str
        A phrase that describes it.
    columns : dict of str to str
        The columns that it reads, each with what it must contain.
    outputs : dict of str to str
        The columns that `predict` returns, each with its meaning.
    notes : list of str
        What a user of the predictions should know.
    """

    kind: str
    summary: str
    columns: dict[str, str]
    outputs: dict[str, str]
    notes: list[str]

    def predict(
        self,
        table: pl.DataFrame,
        *,
        unknown_categories: Treatment = "error",
        absent_columns: Treatment = "error",
    ) -> pl.DataFrame:
        """Predict for each row of a raw table.

        Parameters
        ----------
        table : polars.DataFrame
            As from `fedcore.analyses.read_table`. The order of its columns does not matter, and
            further ones are ignored.
        unknown_categories : {"error", "missing"}, default "error"
            Whether a category that the model does not know is refused, or treated as a missing
            value.
        absent_columns : {"error", "missing"}, default "error"
            Whether a table that lacks a column is refused, or the column is treated as missing in
            every row.

        Returns
        -------
        polars.DataFrame
            The ``outputs`` as Float64, with a row for each row of the table. A regression gives
            null for a row with a missing value.

        Raises
        ------
        ValueError
            A column is absent, is of another kind, or has an unknown category.
        """
        check_treatments(unknown_categories, absent_columns)
        return self._predict(
            table.with_columns(select_columns(table, list(self.columns), absent_columns)),
            unknown_categories,
        )

    def describe_gaps(self, table: pl.DataFrame) -> list[str]:
        """Return warnings about columns from which `predict` learns less than it seems to.

        Parameters
        ----------
        table : polars.DataFrame
            A table that `predict` accepts.

        Returns
        -------
        list of str
            One for each column without usable values, or with unknown categories. None for a
            regression, which predicts null there.
        """
        del table
        return []

    @abstractmethod
    def files(self) -> dict[str, bytes]:
        """Return the model in a standard format, and its preprocessing as JSON, by file name."""

    @abstractmethod
    def made_up_values(self) -> dict[str, Sequence[Any]]:
        """Return a few possible values for each of the ``columns``.

        Apart from the names of categories, they do not depend on any data.
        """

    @abstractmethod
    def _predict(self, table: pl.DataFrame, unknown_categories: Treatment) -> pl.DataFrame: ...


def load_model(path: Path | str) -> TableModel:
    """Read a regression, a boosting model or a `fedcore.analyses.network.TableNetwork`.

    No code of its job is needed or run.

    Parameters
    ----------
    path : Path or str
        A run's model.safetensors or best.safetensors.

    Returns
    -------
    TableModel
        The model.

    Raises
    ------
    OSError
        The file cannot be read.
    ValueError
        It is damaged, or has another kind of model.
    """
    try:
        weights = WeightsFile(bytearray(Path(path).read_bytes())).tensors()
        if DESCRIPTION in weights:
            kind = json.loads(weights[DESCRIPTION].tobytes())["kind"]
            return {model.kind: model for model in _KINDS}[kind](weights)
    except (WeightsFormatError, ValueError, LookupError, TypeError) as error:
        raise ValueError(
            f"{path} is damaged, or is not a model from this version of FedCore"
        ) from error
    advice = "load its weights in your own code (see docs/tutorials/your-model.md#use-the-model)"
    raise ValueError(f"{path} is not a regression, boosted trees or a TableNetwork; {advice}")


class _RegressionModel(TableModel):
    kind = "regression"

    def __init__(self, weights: Weights) -> None:
        description = self._description = json.loads(weights[DESCRIPTION].tobytes())
        self._coefficients = weights["coefficients"]
        output, meaning = _REGRESSION_OUTPUTS[description["model"]]
        self.summary = f"{description['model'].capitalize()} regression: {description['formula']}"
        self.outputs = {output: meaning.format(description["outcome"])}
        self.columns = dict.fromkeys(
            description["columns"], "the original value; the model applies the formula"
        )
        for predictor in description["predictors"]:
            if predictor["name"] in self.columns:
                self.columns[predictor["name"]] = (
                    _list_categories(predictor["categories"])
                    if predictor["categories"]
                    else "a number"
                )
        self.notes = ["A row with a missing value gets no prediction."]
        if description["model"] == "cox":
            self.summary += ", stratified by site"
            self.notes.append(
                "The model is stratified by site and has no baseline hazard, so it gives no "
                "probability of survival."
            )
        if description["subset"]:
            self.notes.append(
                f"The model was fitted only to rows with {description['subset']}, but predicts "
                "for all rows."
            )

    def files(self) -> dict[str, bytes]:
        return {
            "model.json": _to_json(
                self._description
                | {"coefficients": self._coefficients.tolist(), "output": next(iter(self.outputs))}
            )
        }

    def made_up_values(self) -> dict[str, Sequence[Any]]:
        return values_for_formula(self._description)

    def _predict(self, table: pl.DataFrame, unknown_categories: Treatment) -> pl.DataFrame:
        import polars as pl

        values = regression.predict(
            self._description,
            self._coefficients,
            table,
            allow_unknown=unknown_categories == "missing",
        )
        return pl.DataFrame(dict.fromkeys(self.outputs, values)).fill_nan(None)


class _EncodedModel(TableModel):
    """A model with a `ModelDescription`."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        description = self._description = ModelDescription.from_tensor(weights[DESCRIPTION])
        self.outputs = description.outputs
        self.notes = [f"The column {warning}." for warning in description.describe_lookalikes()]
        self.columns = {name: self._describe_column(name) for name in description.features}

    def files(self) -> dict[str, bytes]:
        return {"preprocessing.json": _to_json(self._description.model_dump())}

    def describe_gaps(self, table: pl.DataFrame) -> list[str]:
        return self._description.describe_gaps(table)

    def made_up_values(self) -> dict[str, Sequence[Any]]:
        return values_for_encoding(self._description)

    def _describe_column(self, name: str) -> str:
        description = self._description
        if name in description.categories:
            return _list_categories(description.categories[name])
        if name in description.dates:
            return "a date"
        if name in description.scales:
            return (
                "a raw number, which the preprocessing centers at {:g} and divides by {:g}".format(
                    *description.scales[name]
                )
            )
        return "a number"

    def _predict(self, table: pl.DataFrame, unknown_categories: Treatment) -> pl.DataFrame:
        return self._description.to_frame(
            to_predictions(self._description.objective, self._margins(table, unknown_categories))
        )

    @abstractmethod
    def _margins(
        self, table: pl.DataFrame, unknown_categories: Treatment
    ) -> NDArray[np.float64]: ...


class _BoostingModel(_EncodedModel):
    kind = "boosting"

    def __init__(self, weights: Weights) -> None:
        super().__init__(weights)
        sizes, outputs = (
            np.array([len(self._description.categories.get(name, ())) for name in self.columns]),
            len(self.outputs),
        )
        if weights["base"].shape != (outputs,) or not all(
            is_valid(nodes, sizes, outputs, MAX_DEPTH) for nodes in iterations(weights)
        ):
            raise ValueError("the trees are invalid")
        self.summary = f"Gradient boosting with {count(len(weights['ends']) * outputs, 'tree')}"
        self.notes += [
            "Each split has a direction for missing values.",
            "The thresholds of the trees can be the values of individual records.",
        ]

    def files(self) -> dict[str, bytes]:
        return {"model.json": to_xgboost(self._weights).encode()} | super().files()

    def _margins(self, table: pl.DataFrame, unknown_categories: Treatment) -> NDArray[np.float64]:
        columns = np.ascontiguousarray(self._description.ordinal(table, unknown_categories).T)
        margins = np.tile(self._weights["base"].astype(np.float64), (table.height, 1))
        for nodes in iterations(self._weights):
            add_leaf_values(
                margins, nodes, descend(nodes, columns, at_roots(margins.shape[1], table.height))
            )
        return margins


class _NetworkModel(_EncodedModel):
    kind = "network"

    def __init__(self, weights: Weights) -> None:
        super().__init__(weights)
        inputs = len(self._description.one_hot_names())
        if network_margins(weights, self._description, np.zeros((1, inputs), np.float32)).shape != (
            1,
            len(self.outputs),
        ):
            raise ValueError("the layers are invalid")
        units = "-".join(str(len(bias)) for _, bias in list_layers(weights))
        self.summary = f"Neural network with {inputs}-{units} units and tanh activations"
        self.notes.append(
            "A missing or infinite number counts as its column's center, and a missing category "
            "as none of the categories."
        )

    def files(self) -> dict[str, bytes]:
        return {"model.onnx": to_onnx(self._weights)} | super().files()

    def _margins(self, table: pl.DataFrame, unknown_categories: Treatment) -> NDArray[np.float64]:
        return network_margins(
            self._weights, self._description, self._description.one_hot(table, unknown_categories)
        )


_KINDS: list[type[_RegressionModel | _BoostingModel | _NetworkModel]] = [
    _RegressionModel,
    _BoostingModel,
    _NetworkModel,
]


def _list_categories(names: Sequence[str]) -> str:
    return "one of " + ", ".join(f'"{name}"' for name in names)


def _to_json(value: Any) -> bytes:
    return (json.dumps(value, indent=2, ensure_ascii=False) + "\n").encode()
