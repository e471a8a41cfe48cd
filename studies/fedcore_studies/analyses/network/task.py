"""A task that trains a network on a site's cohort."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.text import count
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.batches import Batches
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.task import Evaluated, Trained
from fedcore_studies.analyses.base.analysis import NO_THRESHOLDS
from fedcore_studies.analyses.base.rows import SiteRows
from fedcore_studies.analyses.cohort.loading import load_cohort
from fedcore_studies.analyses.holdout import refusing_unfit_data, split_rows
from fedcore_studies.analyses.network.layers import descend, forward, network_margins, new_layers
from fedcore_studies.analyses.objectives import evaluate_margins, log_probabilities, to_predictions
from fedcore_studies.analyses.tables.encoding import DESCRIPTION, ModelDescription
from fedcore_studies.disclosure_level import Disclosure

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work


class TableNetwork:
    """A multilayer perceptron on a site's cohort, with tanh activations, trained by SGD.

    It needs no PyTorch. Its variables are those of the job's codebook, which it keeps in its
    weights for ``fedcore predict`` and ``export``. A measured number needs a ``range``, which is
    scaled to run from -2 to 2; a derived number is used as it is. A missing number counts as 0
    after that, and a missing category as none of the categories.

    Parameters
    ----------
    context : Context
        The worker and its data. Without a policy, the task parameter ``person`` can name the column
        that identifies people.
    target : str
        The variable to predict. Rows without a value are left out. If it has two categories, the
        model predicts the probability of the second.
    features : sequence of str, optional
        By default, all measured numbers and categorical variables, apart from the target and those
        from which it is derived.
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
        An argument is invalid, or the table does not fit the codebook.
    """

    def __init__(
        self,
        context: Context,
        *,
        target: str,
        features: Sequence[str] = (),
        hidden: Sequence[int] = (16,),
        learning_rate: float = 0.1,
        batch_size: int = 16,
        validation_fraction: float = 0.25,
    ) -> None:
        is_positive = min(learning_rate, batch_size, *hidden) > 0
        _require(is_positive, "sizes and learning_rate must be positive")
        _require(0 <= validation_fraction < 1, "validation_fraction must be at least 0 and below 1")
        _require("codebook" in context.parameters, "the job needs spec.study.codebook")
        codebook = Codebook.model_validate_json(context.parameters["codebook"])
        description = _describe(codebook, target, features)
        Disclosure("aggregate", (*description.features, target)).enforce(context.dataset)

        person = context.dataset.person if context.dataset else context.parameters.get("person")
        with refusing_unfit_data():
            rows = SiteRows(load_cohort(context, codebook, person), NO_THRESHOLDS)
            is_held_out = split_rows(rows, description, context, validation_fraction)
            inputs = description.one_hot(rows.table)
            self._target = description.encode(rows.table[target])[~is_held_out]
        for warning in sorted(rows.warnings):
            context.log(f"warning: {warning}")
        if rows.incomplete:
            context.log(f"left out {count(rows.incomplete, 'row')} with no value for {target}")

        self._features = inputs[~is_held_out]
        self._validation_features = inputs[is_held_out]
        # The metrics of a number are in its own unit.
        self._validation_target = rows.table[target].to_physical().to_numpy()[is_held_out]
        self._description = description
        self._sizes = [inputs.shape[1], *hidden, len(description.outputs)]
        self._learning_rate = learning_rate
        self._batch_size = batch_size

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
            The global model, with the shapes and dtypes of `initial_weights`. It is not modified.
        work : Work
            The number of epochs and the seed.

        Returns
        -------
        Trained
            Its loss is the cross-entropy, or the mean squared error in the target's unit.
        """
        self._check(weights)
        weights = {name: array.copy() for name, array in weights.items()}
        batches = Batches(self.samples(), self._batch_size, work.epochs, work.seed)
        losses = []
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
        margins = network_margins(weights, self._description, self._validation_features)
        return evaluate_margins(self._description.objective, self._validation_target, margins)

    def _differentiate(
        self, outputs: NDArray[np.float64], target: NDArray[np.float32]
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return each row's loss, and its gradient at the output."""
        description = self._description
        if description.objective == "regression":
            errors = outputs - target[:, None]
            _, scale = description.scales.get(description.target, (0, 1))
            return (scale * errors[:, 0]) ** 2, errors
        is_class = target[:, None] == np.arange(len(description.classes))
        losses = -log_probabilities(outputs)[is_class]
        if description.objective == "binary":
            is_class = is_class[:, 1:]  # only the second class has an output
        return losses, to_predictions(description.objective, outputs) - is_class

    def _check(self, weights: Weights) -> None:
        problem = "the model has other layers or variables; use the arguments it was trained with"
        layers = new_layers(self._sizes, 0)
        _require(weights.keys() == {DESCRIPTION, *layers}, problem)
        _require(all(weights[name].shape == layers[name].shape for name in layers), problem)
        _require(self._description.matches(weights[DESCRIPTION]), problem)


def _describe(codebook: Codebook, target: str, features: Sequence[str]) -> ModelDescription:
    try:
        description = ModelDescription.choose("network", codebook, target, features)
    except ValueError as error:
        raise TaskRefusedError(f"TableNetwork: {error}") from None
    for name, categories in description.categories.items():
        if name in codebook.variables and not categories:
            low, high = codebook.variables[name].range or (0, 0)
            _require(low < high, f"{name} needs a range or categories in the codebook")
            description.scales[name] = ((low + high) / 2, (high - low) / 4)
    return description


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise TaskRefusedError(f"TableNetwork: {problem}")
