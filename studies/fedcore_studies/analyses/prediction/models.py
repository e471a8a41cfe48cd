"""The three kinds of models on tables, behind one interface."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import polars as pl

from fedcore._util.text import count
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.runs.model_files import describe_loading
from fedcore.spec.sections.codebook import Codebook, MeasuredVariable
from fedcore_studies.analyses.boosting.export import to_xgboost
from fedcore_studies.analyses.boosting.options import MAX_DEPTH
from fedcore_studies.analyses.boosting.trees import (
    add_leaf_values,
    at_roots,
    descend,
    is_valid,
    iterations,
)
from fedcore_studies.analyses.cohort.building import empty_cohort
from fedcore_studies.analyses.errors import DataRuleError
from fedcore_studies.analyses.network.export import to_onnx
from fedcore_studies.analyses.network.layers import list_layers, network_margins
from fedcore_studies.analyses.objectives import to_predictions
from fedcore_studies.analyses.prediction.new_data import read_variables
from fedcore_studies.analyses.regression.prediction import predict as apply_formula
from fedcore_studies.analyses.tables.encoding import DESCRIPTION, ModelDescription, with_sources

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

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
    codebook : Codebook
        That of its study.
    inputs : sequence of str
        The variables that it reads, measured or derived.
    outputs : dict of str to str
        The columns that `predict` returns, each with its meaning.
    notes : list of str
        What a user of the predictions should know.
    """

    kind: str
    summary: str
    codebook: Codebook
    inputs: Sequence[str]
    outputs: dict[str, str]
    notes: list[str]

    @property
    def columns(self) -> dict[str, MeasuredVariable]:
        """The measured variables that a table must provide."""
        needed = with_sources(self.codebook, self.inputs)
        return {name: entry for name, entry in self.codebook.variables.items() if name in needed}

    def predict(self, table: pl.DataFrame | Path) -> pl.DataFrame:
        """Predict for each row of a table, whether it is eligible for the study or not.

        Parameters
        ----------
        table : polars.DataFrame or Path
            A table with the `columns`; others are ignored. A file or folder is read with the format
            and the mapping beside it.

        Returns
        -------
        polars.DataFrame
            The ``outputs`` as Float64, with a row for each row of the table. A regression gives
            null for a row with a missing value.

        Raises
        ------
        ValueError
            A column is absent, or does not fit the codebook.
        """
        try:
            values = self._predict(read_variables(table, self.codebook, self.inputs))
        except DataRuleError as error:
            raise ValueError(str(error)) from None
        return pl.DataFrame(dict(zip(self.outputs, values.T, strict=True))).fill_nan(None)

    @abstractmethod
    def files(self) -> dict[str, bytes]:
        """Return the model in a standard format, and its preprocessing as JSON, by file name."""

    @abstractmethod
    def _predict(self, table: pl.DataFrame) -> NDArray[np.float64]:
        """Return the shape (rows, outputs), given a mapped and derived table."""


def load_model(path: Path | str) -> TableModel:
    """Read a regression, a boosting model or a `fedcore_studies.analyses.network.TableNetwork`.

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
            return _KINDS[kind](weights)
    except (WeightsFormatError, ValueError, LookupError, TypeError) as error:
        raise ValueError(
            f"{path} is damaged, or is not a model from this version of FedCore"
        ) from error
    raise ValueError(
        f"{path} has plain weights, which you can use as they are: {describe_loading(path)}. "
        "Only regressions, boosted trees and TableNetworks can be converted, and a script's model "
        "with `fedcore export --project`"
    )


class _RegressionModel(TableModel):
    kind = "regression"

    def __init__(self, weights: Weights) -> None:
        description = json.loads(weights[DESCRIPTION].tobytes())
        self._description = description
        self._coefficients = weights["coefficients"]
        output, meaning = _REGRESSION_OUTPUTS[description["model"]]
        self.summary = f"{description['model'].capitalize()} regression: {description['formula']}"
        self.outputs = {output: meaning.format(description["outcome"])}
        self.codebook = Codebook.model_validate(description["codebook"])
        self.inputs = description["columns"]
        self.notes = [
            "A missing value, an undefined term or an unseen category gives no prediction."
        ]
        if description["model"] == "cox":
            self.summary += ", stratified by site"
        if description["baseline"]:
            for time in description["baseline"]["times"]:
                name = np.format_float_positional(time, trim="-")
                meaning = f"the probability of {description['outcome']} up to the time {name}"
                self.outputs[f"risk_{name}"] = meaning
            self.notes.append(
                "The risks use the sites' average baseline hazard, so they can be too high or too "
                "low at any one site. They assume constant predictors and no competing events."
            )
        elif description["model"] == "cox":
            self.notes.append(
                "The model was fitted without times and has no baseline hazard, so it gives no "
                "probability of survival."
            )
        if description["subset"]:
            self.notes.append(
                f"The model was fitted only to rows with {description['subset']}, but predicts "
                "for all rows."
            )

    def files(self) -> dict[str, bytes]:
        fitted = {"coefficients": self._coefficients.tolist(), "outputs": self.outputs}
        return {"model.json": json.dumps(self._description | fitted, indent=2).encode()}

    def _predict(self, table: pl.DataFrame) -> NDArray[np.float64]:
        values = apply_formula(self._description, self._coefficients, table)
        return values.reshape(-1, len(self.outputs))


class _EncodedModel(TableModel):
    """A model with a `ModelDescription`."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._description = ModelDescription.from_tensor(weights[DESCRIPTION])
        self.kind = self._description.kind
        self.codebook = self._description.codebook
        self.inputs = self._description.features
        self.outputs = self._description.outputs
        self.predict(empty_cohort(self.codebook))  # raises if the arrays do not fit together

    def files(self) -> dict[str, bytes]:
        return {"preprocessing.json": self._description.model_dump_json(indent=2).encode()}


class _BoostingModel(_EncodedModel):
    def __init__(self, weights: Weights) -> None:
        super().__init__(weights)
        trees = len(weights["ends"]) * len(self.outputs)
        self.summary = f"Gradient boosting with {count(trees, 'tree')}"
        self.notes = [
            "Each split has a direction for missing values.",
            "The thresholds of the trees can be the values of individual records.",
        ]

    def files(self) -> dict[str, bytes]:
        return {"model.json": to_xgboost(self._weights).encode()} | super().files()

    def _predict(self, table: pl.DataFrame) -> NDArray[np.float64]:
        columns = self._description.ordinal(table).T
        outputs = len(self.outputs)
        margins = np.tile(self._weights["base"].astype(np.float64), (table.height, 1))
        for nodes in iterations(self._weights):
            if not is_valid(nodes, self._description.category_counts, outputs, MAX_DEPTH):
                raise ValueError("the trees are invalid")
            leaves = descend(nodes, columns, at_roots(outputs, table.height))
            add_leaf_values(margins, nodes, leaves)
        return to_predictions(self._description.objective, margins)


class _NetworkModel(_EncodedModel):
    def __init__(self, weights: Weights) -> None:
        super().__init__(weights)
        inputs = "-".join(str(len(weight)) for weight, _ in list_layers(weights))
        units = f"{inputs}-{len(self.outputs)}"
        self.summary = f"Neural network with {units} units and tanh activations"
        self.notes = [
            "A missing number counts as the middle of its range, or as 0 if it is derived.",
            "A missing category counts as none of the categories.",
        ]

    def files(self) -> dict[str, bytes]:
        return {"model.onnx": to_onnx(self._weights)} | super().files()

    def _predict(self, table: pl.DataFrame) -> NDArray[np.float64]:
        features = self._description.one_hot(table)
        margins = network_margins(self._weights, self._description, features)
        return to_predictions(self._description.objective, margins)


_KINDS: dict[str, Callable[[Weights], TableModel]] = {
    "regression": _RegressionModel,
    "boosting": _BoostingModel,
    "network": _NetworkModel,
}
