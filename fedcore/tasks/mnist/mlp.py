"""The MNIST task with only numpy: a perceptron with 784 inputs, 64 ReLU units and 10 outputs.

For machines without PyTorch, and for tests: a worker starts in a fraction of a second.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveFloat  # noqa: TC002 - the annotations are read at run time

from fedcore.metrics import accuracy, mean
from fedcore.tasks.batches import Batches
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.mnist.settings import MnistSettings, Momentum, check, load_shares
from fedcore.tasks.parameters import parse_parameters
from fedcore.tasks.task import Evaluated, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tasks.context import Context
    from fedcore.tasks.private_steps import PrivateSteps


Floats = NDArray[np.float32]

_INPUTS = 784
_HIDDEN = 64
_CLASSES = 10
_EVAL_BATCH_SIZE = 1000


@dataclass(frozen=True)
class PerceptronSettings(MnistSettings):
    """The parameters, with defaults that suit the perceptron."""

    learning_rate: PositiveFloat = 0.1
    momentum: Momentum = 0.9


@checked_by(check)
def numpy_task(context: Context) -> DigitsPerceptron:
    """Create the numpy task for one worker. By default, learningRate is 0.1 and momentum 0.9.

    Parameters
    ----------
    context : Context
        The worker, and the parameters of the job, which `fedcore.tasks.mnist` lists.

    Returns
    -------
    Task
        It trains a multilayer perceptron; with differential privacy if the job has it.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or out of bounds, or the files of the full dataset are missing.
    """
    return DigitsPerceptron(context, parse_parameters(PerceptronSettings, context.parameters))


class DigitsPerceptron:
    """A classifier with one hidden layer.

    Its weights are ``hidden.weight`` (784, 64), ``hidden.bias`` (64), ``output.weight`` (64, 10)
    and ``output.bias`` (10), all float32.
    """

    adds_proximal_term = True
    partial_work = True

    def __init__(self, context: Context, settings: MnistSettings) -> None:
        train, validation = load_shares(context, settings)
        self._private = context.private
        self._proximal_mu = context.terms.proximal_mu
        self._settings = settings
        self._images = _scale(train.images)
        self._labels = train.labels
        self._validation = validation

    def samples(self) -> int:
        """Return the number of this worker's training images."""
        return len(self._labels)

    def pool(self, others: Sequence[DigitsPerceptron]) -> None:
        """Add the training images of other workers to this one's."""
        self._images = np.concatenate([task._images for task in (self, *others)])  # noqa: SLF001 - of the same class
        self._labels = np.concatenate([task._labels for task in (self, *others)])  # noqa: SLF001 - as above

    def private_batch_size(self) -> int:
        """Return the expected batch size in a job with differential privacy, otherwise 0."""
        return self._settings.batch_size if self._private else 0

    def initial_weights(self, seed: int) -> Weights:
        """Return zero biases and He-initialized weights (arXiv:1502.01852, section 2.2).

        The arrays are float32, with the shapes listed in the class docstring.
        """
        generator = np.random.RandomState(seed)

        def he_normal(inputs: int, outputs: int) -> Floats:
            matrix = generator.standard_normal((inputs, outputs)) * np.sqrt(2 / inputs)
            return np.asarray(matrix, np.float32)

        return {
            "hidden.weight": he_normal(_INPUTS, _HIDDEN),
            "hidden.bias": np.zeros(_HIDDEN, np.float32),
            "output.weight": he_normal(_HIDDEN, _CLASSES),
            "output.bias": np.zeros(_CLASSES, np.float32),
        }

    def roles(self) -> dict[str, str]:
        """Return no roles, because all tensors are trained."""
        return {}

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train with SGD and momentum, and with FedProx if ``workload.proximalMu`` is above 0.

        Shapes and dtypes are those of `initial_weights`.
        """
        trained = {name: np.array(value, np.float32) for name, value in weights.items()}
        velocity = {name: np.zeros_like(value) for name, value in trained.items()}
        batches: Batches | PrivateSteps
        if work.private is None:
            batches = Batches(self.samples(), self._settings.batch_size, work.epochs, work.seed)
        else:
            batches = work.private

        loss_sum = 0.0
        samples_seen = 0
        for batches_done, indices in enumerate(batches, 1):
            images = self._images[indices]
            labels = self._labels[indices]
            if work.private is None:
                loss, gradients = _gradients(trained, images, labels)
                loss_sum += loss * len(indices)
                samples_seen += len(indices)
            else:
                gradients = _private_gradients(trained, images, labels, work.private)
            self._step(trained, velocity, gradients, global_weights=weights)
            work.report(batches_done / len(batches))
            if work.should_stop():
                break

        # The loss has no noise, so private training does not report it.
        if work.private is not None:
            return Trained(trained, self.samples())
        return Trained(trained, self.samples(), _finite_or_none(loss_sum / samples_seen))

    def _step(
        self, weights: Weights, velocity: Weights, gradients: Weights, global_weights: Weights
    ) -> None:
        """Update ``weights`` and ``velocity`` by one step of SGD with momentum."""
        rate = np.float32(self._settings.learning_rate)
        momentum = np.float32(self._settings.momentum)
        mu = np.float32(self._proximal_mu)
        for name, loss_gradient in gradients.items():
            gradient = loss_gradient
            if mu:
                # FedProx adds the gradient of mu/2 * |w - w_global|^2: Li et al. 2020,
                # arXiv:1812.06127, section 3.
                gradient = gradient + mu * (weights[name] - global_weights[name])
            velocity[name] = momentum * velocity[name] + gradient
            weights[name] -= rate * velocity[name]

    def eval_samples(self) -> int:
        """Return the number of this worker's test images."""
        return len(self._validation)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return accuracy and cross-entropy on the test images.

        ``weights`` has the shapes and dtypes of `initial_weights`.
        """
        labels = self._validation.labels
        if len(labels) == 0:
            return Evaluated(0)
        scores = self._validation_scores(weights)
        metrics = {
            "accuracy": accuracy(labels, scores.argmax(1)),
            "loss": mean(_cross_entropy(scores, labels)),
        }
        return Evaluated(len(labels), metrics)

    def evaluate_records(self, weights: Weights) -> dict[str, NDArray[Any]]:
        """Return whether each test image is classified correctly, and its cross-entropy.

        The arrays are bool and float32, of shape (images,).
        """
        labels = self._validation.labels
        scores = self._validation_scores(weights)
        return {"accuracy": scores.argmax(1) == labels, "loss": _cross_entropy(scores, labels)}

    def _validation_scores(self, weights: Weights) -> Floats:
        images = self._validation.images
        scores = []
        for batch in np.split(images, range(_EVAL_BATCH_SIZE, len(images), _EVAL_BATCH_SIZE)):
            _hidden, batch_scores = _forward(weights, _scale(batch))
            scores.append(batch_scores)
        return np.concatenate(scores)


def _scale(images: NDArray[np.uint8]) -> Floats:
    return images.reshape(len(images), _INPUTS).astype(np.float32) / np.float32(255)


def _forward(weights: Weights, images: Floats) -> tuple[Floats, Floats]:
    """Return the activations of the hidden layer, and the scores of the classes."""
    hidden: Floats = np.maximum(images @ weights["hidden.weight"] + weights["hidden.bias"], 0)
    return hidden, hidden @ weights["output.weight"] + weights["output.bias"]


def _cross_entropy(scores: Floats, labels: NDArray[np.uint8]) -> Floats:
    shifted = scores - scores.max(1, keepdims=True)
    losses: Floats = np.log(np.exp(shifted).sum(1)) - shifted[np.arange(len(labels)), labels]
    return losses


def _gradients(
    weights: Weights, images: Floats, labels: NDArray[np.uint8]
) -> tuple[float, Weights]:
    """Return a batch's mean cross-entropy, and its gradient for each tensor."""
    hidden, scores = _forward(weights, images)
    output_errors = _output_errors(scores, labels) / np.float32(len(labels))
    hidden_errors = _hidden_errors(weights, hidden, output_errors)
    loss = float(_cross_entropy(scores, labels).mean())
    return loss, _sum_gradients(images, hidden_errors, hidden, output_errors)


def _private_gradients(
    weights: Weights, images: Floats, labels: NDArray[np.uint8], steps: PrivateSteps
) -> Weights:
    """Return the noisy mean of the clipped per-sample gradients of a batch.

    ``images`` has the shape (batch, 784), and ``labels`` (batch,). A layer's errors are the
    gradients of each sample's loss by its outputs: (batch, 64) if hidden, and else (batch, 10).
    """
    hidden, scores = _forward(weights, images)
    output_errors = _output_errors(scores, labels)
    hidden_errors = _hidden_errors(weights, hidden, output_errors)
    squared_norms = _squared_norms(images, hidden_errors) + _squared_norms(hidden, output_errors)
    factors = steps.clip_factors(np.sqrt(squared_norms))

    # Scaling a record's errors scales its gradient. Leave out the records whose factor is 0: their
    # errors may be NaN, and 0 times NaN would reveal them.
    included = factors > 0
    scales = factors[included, None]
    sums = _sum_gradients(
        images[included],
        hidden_errors[included] * scales,
        hidden[included],
        output_errors[included] * scales,
    )
    means = steps.noisy_mean(sums)
    return {name: gradient.astype(np.float32) for name, gradient in means.items()}


def _output_errors(scores: Floats, labels: NDArray[np.uint8]) -> Floats:
    """Return the gradient of each sample's loss by its scores: the softmax, less 1 at the label."""
    errors: Floats = np.exp(scores - scores.max(1, keepdims=True))
    errors /= errors.sum(1, keepdims=True)
    errors[np.arange(len(labels)), labels] -= 1
    return errors


def _hidden_errors(weights: Weights, hidden: Floats, output_errors: Floats) -> Floats:
    """Propagate the errors back through the output layer and the ReLU."""
    errors: Floats = (output_errors @ weights["output.weight"].T) * (hidden > 0)
    return errors


def _sum_gradients(
    images: Floats, hidden_errors: NDArray[Any], hidden: Floats, output_errors: NDArray[Any]
) -> Weights:
    """Return the gradients summed over the samples, from the inputs and errors of both layers."""
    return {
        "hidden.weight": images.T @ hidden_errors,
        "hidden.bias": hidden_errors.sum(0),
        "output.weight": hidden.T @ output_errors,
        "output.bias": output_errors.sum(0),
    }


def _squared_norms(inputs: Floats, errors: Floats) -> NDArray[Any]:
    """Return the squared norm of each sample's gradient of a linear layer, as float64.

    That gradient is an outer product, so its norm is a product of norms: Goodfellow 2015,
    arXiv:1510.01799.
    """
    input_squares = np.square(inputs, dtype=np.float64).sum(1) + 1  # the input of the bias is 1
    squares: NDArray[Any] = input_squares * np.square(errors, dtype=np.float64).sum(1)
    return squares


def _finite_or_none(value: float) -> float | None:
    return value if np.isfinite(value) else None
