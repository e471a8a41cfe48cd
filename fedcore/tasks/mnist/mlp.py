"""The MNIST task with only numpy: 784 inputs, 64 ReLU units and 10 outputs, trained by stochastic
gradient descent.

For machines without PyTorch, and for tests: a worker starts in a fraction of a second.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedcore.metrics import accuracy, mean
from fedcore.tasks.batches import Batches
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.mnist.settings import MnistSettings, check, load_shares, read_settings
from fedcore.tasks.task import Context, Evaluated, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tasks.mnist.dataset import Digits
    from fedcore.tasks.private_steps import PrivateSteps


Floats = NDArray[np.float32]

_INPUTS, _HIDDEN, _CLASSES = 784, 64, 10
_EVAL_BATCH_SIZE = 1000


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
    settings = read_settings(context, learning_rate=0.1, momentum=0.9)
    return DigitsPerceptron(settings, *load_shares(context, settings), private=context.private)


class DigitsPerceptron:
    """A classifier with one hidden layer.

    Its weights are ``hidden.weight`` (784, 64), ``hidden.bias`` (64), ``output.weight`` (64, 10)
    and ``output.bias`` (10), all float32.
    """

    def __init__(
        self, settings: MnistSettings, train: Digits, validation: Digits, *, private: bool = False
    ) -> None:
        self._private = private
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
        """Return zero biases and He-initialized weights (He et al. 2015, arXiv:1502.01852, section
        2.2).

        The arrays are float32, with the shapes listed in the class docstring.
        """
        state = np.random.RandomState(seed)
        return {
            "hidden.weight": (
                state.standard_normal((_INPUTS, _HIDDEN)) * np.sqrt(2 / _INPUTS)
            ).astype(np.float32),
            "hidden.bias": np.zeros(_HIDDEN, np.float32),
            "output.weight": (
                state.standard_normal((_HIDDEN, _CLASSES)) * np.sqrt(2 / _HIDDEN)
            ).astype(np.float32),
            "output.bias": np.zeros(_CLASSES, np.float32),
        }

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train with SGD and momentum, and with FedProx if ``proximalMu`` is above 0.

        Shapes and dtypes are those of `initial_weights`.
        """
        rate = np.float32(self._settings.learning_rate)
        momentum, mu = np.float32(self._settings.momentum), np.float32(self._settings.proximal_mu)
        new = {name: np.array(value, np.float32) for name, value in weights.items()}
        velocity = {name: np.zeros_like(value) for name, value in new.items()}
        batches = work.private or Batches(
            self.samples(), self._settings.batch_size, work.epochs, work.seed
        )
        loss_sum, samples = 0.0, 0
        for done, indices in enumerate(batches, 1):
            loss, gradients = _gradients(
                new, self._images[indices], self._labels[indices], work.private
            )
            for name, gradient in gradients.items():
                # FedProx adds the gradient of mu/2 * |w - base|^2: Li et al. 2020,
                # arXiv:1812.06127, section 3.
                full = gradient + mu * (new[name] - weights[name]) if mu else gradient
                velocity[name] = momentum * velocity[name] + full
                new[name] -= rate * velocity[name]
            loss_sum += loss * len(indices)
            samples += len(indices)
            work.report(done / len(batches))
            if work.superseded():
                break
        return Trained(
            dict(new), self.samples(), None if work.private else _finite(loss_sum / samples)
        )

    def eval_samples(self) -> int:
        """Return the number of this worker's test images."""
        return len(self._validation)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return accuracy and cross-entropy on the test images.

        ``weights`` has the shapes and dtypes of `initial_weights`.
        """
        digits = self._validation
        predicted, losses = [], []
        for start in range(0, len(digits), _EVAL_BATCH_SIZE):
            labels = digits.labels[start : start + _EVAL_BATCH_SIZE]
            _hidden, scores = _forward(
                weights, _scale(digits.images[start : start + _EVAL_BATCH_SIZE])
            )
            predicted.append(scores.argmax(1))
            losses.append(_cross_entropy(scores, labels))
        if not len(digits):
            return Evaluated(0)
        return Evaluated(
            len(digits),
            {
                "accuracy": accuracy(digits.labels, np.concatenate(predicted)),
                "loss": mean(np.concatenate(losses)),
            },
        )

    def evaluate_records(self, weights: Weights) -> dict[str, NDArray[Any]]:
        """Return whether each test image is classified correctly (bool) and its cross-entropy
        (float32), each of shape (images,).
        """
        images, labels = self._validation.images, self._validation.labels
        batches = np.split(images, range(_EVAL_BATCH_SIZE, len(images), _EVAL_BATCH_SIZE))
        scores = np.concatenate([_forward(weights, _scale(batch))[1] for batch in batches])
        return {"accuracy": scores.argmax(1) == labels, "loss": _cross_entropy(scores, labels)}


def _scale(images: NDArray[np.uint8]) -> Floats:
    return images.reshape(len(images), _INPUTS).astype(np.float32) / np.float32(255)


def _forward(weights: Weights, images: Floats) -> tuple[Floats, Floats]:
    hidden: Floats = np.maximum(images @ weights["hidden.weight"] + weights["hidden.bias"], 0)
    return hidden, hidden @ weights["output.weight"] + weights["output.bias"]


def _cross_entropy(scores: Floats, labels: NDArray[np.uint8]) -> Floats:
    shifted = scores - scores.max(1, keepdims=True)
    losses: Floats = np.log(np.exp(shifted).sum(1)) - shifted[np.arange(len(labels)), labels]
    return losses


def _gradients(
    weights: Weights, images: Floats, labels: NDArray[np.uint8], private: PrivateSteps | None = None
) -> tuple[float, Weights]:
    """Return a batch's mean cross-entropy and its gradient per tensor.

    With ``private``, return NaN and the noisy gradient.
    """
    hidden, scores = _forward(weights, images)
    error = np.exp(scores - scores.max(1, keepdims=True))
    error /= error.sum(1, keepdims=True)
    error[np.arange(len(labels)), labels] -= 1
    if private is None:
        error /= np.float32(len(labels))
    back = (error @ weights["output.weight"].T) * (hidden > 0)
    if private is not None:
        # A linear layer's per-sample gradient is an outer product, so its norm is a product of
        # norms: Goodfellow 2015, arXiv:1510.01799.
        first, second = (
            (np.square(inputs, dtype=np.float64).sum(1) + 1)
            * np.square(errors, dtype=np.float64).sum(1)
            for inputs, errors in ((images, back), (hidden, error))
        )
        factors = private.clip_factors(np.sqrt(first + second))
        kept = factors > 0
        images, hidden, back, error = (
            images[kept],
            hidden[kept],
            back[kept] * factors[kept, None],
            error[kept] * factors[kept, None],
        )
    gradients = {
        "hidden.weight": images.T @ back,
        "hidden.bias": back.sum(0),
        "output.weight": hidden.T @ error,
        "output.bias": error.sum(0),
    }
    if private is not None:
        return np.nan, {
            name: mean.astype(np.float32) for name, mean in private.noisy_mean(gradients).items()
        }
    return float(_cross_entropy(scores, labels).mean()), gradients


def _finite(value: float) -> float | None:
    return value if np.isfinite(value) else None
