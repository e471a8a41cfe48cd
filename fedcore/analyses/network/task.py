"""A task that trains a network on a site's table."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from fedcore._util.text import count
from fedcore.analyses.holdout import hold_out
from fedcore.analyses.network.layers import descend, forward, network_margins, new_layers
from fedcore.analyses.objectives import log_probabilities, score_margins, to_predictions
from fedcore.analyses.statistics.schema import schema_encoding
from fedcore.analyses.tables import read_site_table
from fedcore.analyses.tables.categories import TREATMENTS, category_name
from fedcore.analyses.tables.encoding import (
    DESCRIPTION,
    ModelDescription,
    TableEncoding,
    select_columns,
)
from fedcore.tasks.batches import Batches
from fedcore.tasks.errors import TableError, TaskRefusedError
from fedcore.tasks.job_disclosure_level import Disclosure
from fedcore.tasks.parameters import Parameters
from fedcore.tasks.task import Evaluated, Trained

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.statistics.schema import Schema
    from fedcore.analyses.tables.categories import Treatment
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work


class TableNetwork:
    """A multilayer perceptron on a site's table, with tanh activations, trained by SGD.

    It needs no PyTorch.

    It reads the table with `fedcore.analyses.site_table`, and keeps the preprocessing in its
    weights, so ``fedcore predict``, ``export`` and ``evaluate`` work on raw tables. A missing
    number counts as its column's center, and a missing category as none of the categories.

    Parameters
    ----------
    context : Context
        The worker and its data. With the task parameter ``unknownCategories: missing``, an unknown
        category of a feature counts as missing.
    target : str or polars.Expr
        The column to predict, or an expression such as ``(pl.col("stage") > 0).alias("ill")``. Rows
        without a value are left out. The columns that it reads are never features.
    classes : sequence, optional
        The values of a classifier's target. With two, the model predicts the probability of the
        second. Without ``classes``, it predicts a number, whose center and scale must be in
        ``numbers`` or ``schema``.
    numbers : mapping of str to (float, float), optional
        The numeric columns, each with a center and a scale, such as the mean and the standard
        deviation across all sites.
    categories : mapping of str to sequence, optional
        The categorical columns, each with its categories.
    schema : Schema, optional
        Instead of ``numbers`` and ``categories``: use the columns and statistics that
        ``fedcore stats --schema`` has written.
    hidden : sequence of int, default (16,)
        Number of units in each hidden layer.
    learning_rate : float, default 0.1
        Step size for the mean cross-entropy of a batch, or for half its mean squared error in units
        of the target's scale.
    batch_size : int, default 16
        Number of rows in a batch.
    validation_fraction : float, default 0.25
        Probability that a person is held out, with all their rows. A worker that only evaluates
        uses all rows.

    Raises
    ------
    TaskSetupError
        An argument is invalid, the table lacks a column or has an unknown category, or the site's
        dataset does not allow a column.
    """

    def __init__(
        self,
        context: Context,
        *,
        target: str | pl.Expr,
        classes: Sequence[Any] | None = None,
        numbers: Mapping[str, tuple[float, float]] | None = None,
        categories: Mapping[str, Sequence[Any]] | None = None,
        schema: Schema | None = None,
        hidden: Sequence[int] = (16,),
        learning_rate: float = 0.1,
        batch_size: int = 16,
        validation_fraction: float = 0.25,
    ) -> None:
        _require(
            all(units > 0 for units in hidden) and learning_rate > 0 and batch_size > 0,
            "sizes and learning_rate must be positive",
        )
        _require(0 <= validation_fraction < 1, "validation_fraction must be at least 0 and below 1")
        _require(
            schema is None or not (numbers or categories),
            "give either schema, or numbers and categories",
        )
        unknown = cast(
            "Treatment",
            Parameters(context.parameters).choice("unknownCategories", "error", TREATMENTS),
        )
        name, sources = (
            (target, [target])
            if isinstance(target, str)
            else (target.meta.output_name(), target.meta.root_names())
        )
        encoding = (
            _declare(numbers or {}, categories or {})
            if schema is None
            else schema_encoding(schema, ())
        )
        description = self._description = _describe(encoding, name, sources, classes)
        self._sizes = [len(description.one_hot_names()), *hidden, len(description.outputs)]
        self._learning_rate, self._batch_size = learning_rate, batch_size

        columns = tuple(dict.fromkeys([*description.features, *sources]))
        Disclosure("aggregate", columns).enforce(context.dataset)
        table = read_site_table(context)
        try:
            outcome = select_columns(table, columns).select(target).to_series()
            encoded = description.encode_target(outcome)
            is_known = np.isfinite(encoded)
            held_out = hold_out(table, context, validation_fraction)[is_known]
            table, encoded = table.filter(is_known), encoded[is_known]
            features = description.one_hot(table, unknown)
        except TableError as error:  # restarting the worker does not help
            raise TaskRefusedError(error.message, error.detail) from None
        if not is_known.all():
            context.log(f"left out {count(int(np.sum(~is_known)), 'row')} with no value for {name}")
        for warning in description.describe_gaps(table):
            context.log(warning)
        truth = encoded if classes is not None else outcome.filter(is_known).cast(float).to_numpy()
        self._features, self._target = features[~held_out], encoded[~held_out]
        self._validation_features, self._validation_target = features[held_out], truth[held_out]

    def samples(self) -> int:
        """Return the number of training rows."""
        return len(self._target)

    def eval_samples(self) -> int:
        """Return the number of validation rows."""
        return len(self._validation_target)

    def initial_weights(self, seed: int) -> Weights:
        """Create the untrained model.

        Parameters
        ----------
        seed : int
            Random seed.

        Returns
        -------
        dict of str to ndarray
            ``layerN.weight`` and ``layerN.bias``, float32 of shapes (inputs, outputs) and
            (outputs,); and ``description``, JSON as uint8.
        """
        return new_layers(self._sizes, seed) | {DESCRIPTION: self._description.to_tensor()}

    def roles(self) -> Mapping[str, str]:
        """Return the role of the description, which is not trained."""
        return {DESCRIPTION: "constant"}

    def pool(self, others: Sequence[TableNetwork]) -> None:
        """Add the training rows of other tasks to this one's, for the pooled baseline.

        Parameters
        ----------
        others : sequence of TableNetwork
            The tasks of the other clients.
        """
        self._features = np.concatenate([task._features for task in (self, *others)])  # noqa: SLF001 - of the same class
        self._target = np.concatenate([task._target for task in (self, *others)])  # noqa: SLF001 - as above

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train on the training rows.

        Parameters
        ----------
        weights : dict of str to ndarray
            The global model, with the shapes and dtypes of `initial_weights`. It is modified in
            place.
        work : Work
            The number of epochs and the seed.

        Returns
        -------
        Trained
            Its loss is the cross-entropy, or the mean squared error in the target's unit.
        """
        self._check(weights)
        batches, losses = Batches(self.samples(), self._batch_size, work.epochs, work.seed), []
        for done, rows in enumerate(batches, 1):
            *inputs, outputs = forward(weights, self._features[rows])
            loss, gradient = self._differentiate(outputs, self._target[rows])
            descend(weights, inputs, gradient / len(rows), self._learning_rate)
            losses.append(loss)
            work.report(done / len(batches))
            if work.superseded():
                break
        return Trained(weights, self.samples(), float(np.concatenate(losses).mean()))

    def evaluate(self, weights: Weights) -> Evaluated:
        """Evaluate a model on the validation rows.

        Parameters
        ----------
        weights : dict of str to ndarray
            A model with the shapes and dtypes of `initial_weights`.

        Returns
        -------
        Evaluated
            ``loss``, ``rmse`` and ``r2``; or ``loss``, ``accuracy`` and ``roc_auc``, and for two
            classes the Brier score and calibration.
        """
        self._check(weights)
        if not self.eval_samples():
            return Evaluated(0)
        margins = network_margins(weights, self._description, self._validation_features)
        return Evaluated(
            len(margins),
            score_margins(self._description.objective, self._validation_target, margins),
        )

    def _differentiate(
        self, outputs: NDArray[np.float64], target: NDArray[np.float32]
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return each row's loss, and its gradient at the output."""
        description = self._description
        if description.objective == "regression":
            errors = outputs - target[:, None]
            return (description.scales[description.target][1] * errors[:, 0]) ** 2, errors
        is_class = target[:, None] == np.arange(len(description.categories[description.target]))
        return -log_probabilities(outputs)[is_class], to_predictions(
            description.objective, outputs
        ) - is_class[:, -outputs.shape[1] :]

    def _check(self, weights: Weights) -> None:
        own = self.initial_weights(0)
        fits = weights.keys() == own.keys() and all(
            weights[name].shape == own[name].shape for name in own
        )
        _require(
            fits and np.array_equal(weights[DESCRIPTION], own[DESCRIPTION]),
            "the model has different layers, columns, categories or scales than this task; "
            "use the arguments it was trained with at all sites",
        )


def _declare(
    numbers: Mapping[str, tuple[float, float]], categories: Mapping[str, Sequence[Any]]
) -> TableEncoding:
    for name, pair in numbers.items():
        _require(name not in categories, f"{name} is in both numbers and categories")
        _require(
            np.shape(pair) == (2,) and all(map(math.isfinite, pair)) and pair[1] > 0,
            f"{name} needs a center and a positive scale",
        )
    names = {name: _name_categories(name, values) for name, values in categories.items()}
    return TableEncoding(features=(*numbers, *categories), scales=dict(numbers), categories=names)


def _name_categories(column: str, values: Sequence[Any]) -> tuple[str, ...]:
    names = tuple(map(category_name, values))
    # The order of a set differs between the sites.
    is_list = not isinstance(values, str | set | frozenset)
    _require(
        is_list and all(names) and len(set(names)) == len(names) > 1,
        f"{column} needs a list of two or more distinct categories",
    )
    return names


def _describe(
    encoding: TableEncoding, target: str, sources: Sequence[str], classes: Sequence[Any] | None
) -> ModelDescription:
    features = tuple(name for name in encoding.features if name not in {target, *sources})
    _require(bool(features), "there are no features; give numbers, categories or schema")
    categories = {
        name: encoding.categories[name] for name in features if name in encoding.categories
    }
    scales = {name: encoding.scales[name] for name in features if name in encoding.scales}
    if classes is None:
        _require(
            target in encoding.scales,
            f"give the classes of {target}, or its center and scale in numbers",
        )
        scales[target] = encoding.scales[target]
    else:
        categories[target] = _name_categories(target, classes)
    return ModelDescription(
        kind="network",
        objective="regression"
        if classes is None
        else "binary"
        if len(classes) == 2
        else "multiclass",
        target=target,
        features=features,
        categories=categories,
        scales=scales,
        dates=tuple(name for name in features if name in encoding.dates),
    )


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise TaskRefusedError(f"TableNetwork: {problem}")
