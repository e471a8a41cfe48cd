"""The MNIST 2NN of McMahan et al. 2017 in numpy: two hidden layers of 200 ReLU units, 199,210
parameters, trained by plain SGD.
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import numpy as np

from fedcore.tasks import (
    Batches,
    Context,
    Evaluated,
    Trained,
    Weights,
    Work,
    checked_by,
    parse_parameters,
    parse_partition,
)
from fedcore.tasks.mnist import load_mnist

SIZES = (784, 200, 200, 10)
LAYERS = range(len(SIZES) - 1)


@dataclass
class Settings:
    learning_rate: float = 0.1
    batch_size: int = 10
    partition: str = "iid"
    dataset: Literal["full", "shipped"] = "full"


class TwoNN:
    def __init__(self, context: Context) -> None:
        settings = parse_parameters(Settings, context.parameters)
        self.learning_rate = settings.learning_rate
        self.batch_size = settings.batch_size
        partition = parse_partition(settings.partition)

        # It is cached, so simulated clients share it.
        mnist = load_mnist(settings.dataset, context.data_dir)
        self.is_test_set = context.evaluate_only
        if self.is_test_set:
            digits = mnist.test
        else:
            labels = mnist.train.labels
            digits = mnist.train.take(
                partition.share(
                    labels,
                    samples=len(labels),
                    index=context.index,
                    replicas=context.replicas,
                    seed=context.seed,
                )
            )
        self.images, self.labels = digits.images.reshape(len(digits), -1), digits.labels

    def samples(self) -> int:
        return 0 if self.is_test_set else len(self.labels)

    def eval_samples(self) -> int:
        return len(self.labels) if self.is_test_set else 0

    def initial_weights(self, seed: int) -> Weights:
        """He initialization; the paper does not say which it used."""
        random, weights = np.random.RandomState(seed), {}
        for layer, (inputs, outputs) in enumerate(pairwise(SIZES)):
            weights[f"{layer}.weight"] = random.normal(
                0, np.sqrt(2 / inputs), (inputs, outputs)
            ).astype(np.float32)
            weights[f"{layer}.bias"] = np.zeros(outputs, np.float32)
        return weights

    def train(self, weights: Weights, work: Work) -> Trained:
        losses = []
        for batch in Batches(len(self.labels), self.batch_size, work.epochs, work.seed):
            inputs, log_probabilities = forward(weights, self.images[batch])
            correct = np.arange(len(batch)), self.labels[batch]
            losses.append(-log_probabilities[correct].mean())
            error = np.exp(log_probabilities)
            error[correct] -= 1
            error *= self.learning_rate / len(batch)
            for layer in reversed(LAYERS):
                weight_step, bias_step = inputs[layer].T @ error, error.sum(0)
                if layer:
                    error = (error @ weights[f"{layer}.weight"].T) * (inputs[layer] > 0)
                weights[f"{layer}.weight"] -= weight_step
                weights[f"{layer}.bias"] -= bias_step
            if work.superseded():
                break
        return Trained(weights, len(self.labels), float(np.mean(losses)))

    def evaluate(self, weights: Weights) -> Evaluated:
        if not self.is_test_set:
            return Evaluated(0)
        _, log_probabilities = forward(weights, self.images)
        accuracy = (log_probabilities.argmax(1) == self.labels).mean()
        loss = -log_probabilities[np.arange(len(self.labels)), self.labels].mean()
        return Evaluated(len(self.labels), {"accuracy": float(accuracy), "loss": float(loss)})


def forward(weights: Weights, images: np.ndarray) -> tuple[list[np.ndarray], np.ndarray]:
    """Return the input of each layer, and the log-probabilities of the digits."""
    inputs, values = [], images / np.float32(255)
    for layer in LAYERS:
        inputs.append(np.maximum(values, 0) if layer else values)
        values = inputs[layer] @ weights[f"{layer}.weight"] + weights[f"{layer}.bias"]
    values -= values.max(1, keepdims=True)
    return inputs, values - np.log(np.exp(values).sum(1, keepdims=True))


@checked_by(TwoNN)
def task(context: Context) -> TwoNN:
    return TwoNN(context)
