"""Sites with handwritten digits, of which the last ones are slow, and their task.

This file is also the project of the real jobs, so it imports nothing from ``bench``.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks import Batches, Context, Evaluated, Trained, Weights, Work
from fedcore.tasks.mnist import load_mnist

if TYPE_CHECKING:
    from numpy.typing import NDArray

BATCH_SIZE = 20
SIDE = 14
"""Width and height of an image, which is half that of MNIST."""


@dataclass(frozen=True)
class Scenario:
    """The data, the speeds, the model and the optimizer."""

    alpha: float = 0.3
    """Concentration of the Dirichlet distribution from which each site's mix of digits is drawn."""
    slow_own_digits: bool = False
    """Whether the fast sites have hardly any eights and nines."""
    slowdowns: tuple[int, ...] = (1, 1, 1, 1, 1, 1, 3, 6)
    sizes: tuple[int, ...] = (480,) * 8
    fast_sites: int = 6
    """How many of the first sites are the fast ones."""
    hidden: tuple[int, ...] = (32,)
    is_convolutional: bool = False
    optimizer: str = "sgd"
    rate: float = 0.2

    @property
    def epoch_seconds(self) -> NDArray[Any]:
        """The duration of an epoch at each site, relative to the first one."""
        seconds: NDArray[Any] = np.multiply(self.sizes, self.slowdowns) / self.sizes[0]
        return seconds


_OWN_DIGITS = Scenario(alpha=1000, slow_own_digits=True)
SCENARIOS = {
    "skewed": Scenario(),
    "own-digits": _OWN_DIGITS,
    "iid": Scenario(alpha=1000),
    "large-sites": Scenario(slowdowns=(1,) * 8, sizes=(240,) * 6 + (720, 1440)),
    "one-of-two": Scenario(slowdowns=(1, 5), sizes=(1920, 1920), fast_sites=1),
    "dominant": Scenario(slowdowns=(1,) * 4, sizes=(240, 240, 240, 4800), fast_sites=3),
    "adam": replace(_OWN_DIGITS, optimizer="adam", rate=0.004),
    "momentum": Scenario(optimizer="momentum", rate=0.03),
    "deep": Scenario(hidden=(64, 64, 64, 64), rate=0.1),
    "high-rate": Scenario(rate=0.8),  # at 1.2, waiting for everybody is unstable too
    "batchnorm": Scenario(is_convolutional=True, rate=0.05),
}


class Federation:
    """The training data of all sites, and the test set by which a model is judged."""

    def __init__(self, scenario: Scenario, seed: int) -> None:
        mnist = load_mnist()
        random = np.random.default_rng(seed)
        mixes = random.dirichlet([scenario.alpha] * 10, len(scenario.sizes))
        self._fast_sites = scenario.fast_sites
        if scenario.slow_own_digits:
            mixes[: self._fast_sites, 8:] *= 0.02
            mixes[self._fast_sites :, 8:] *= 8

        self.sites = []
        for mix, size in zip(mixes, scenario.sizes, strict=True):
            odds = mix[mnist.train.labels]
            rows = random.choice(len(odds), size, replace=False, p=odds / odds.sum())
            digits = mnist.train.take(rows)
            self.sites.append((_shrink(digits.images), digits.labels.astype(np.int64)))
        self._counts = np.array([np.bincount(labels, minlength=10) for _, labels in self.sites])
        self.test_pixels = _shrink(mnist.test.images)
        self.test_labels = mnist.test.labels.astype(np.int64)

    def score(self, outputs: NDArray[Any]) -> dict[str, float]:
        """Return the accuracy on the sites' own mixes of digits, given outputs for the test set."""
        is_right = outputs.argmax(axis=1) == self.test_labels
        by_digit = np.bincount(self.test_labels, is_right) / np.bincount(self.test_labels)
        sizes = self._counts.sum(axis=1)
        by_site = self._counts @ by_digit / sizes
        scores = {f"site_{index}": float(accuracy) for index, accuracy in enumerate(by_site)}
        return scores | {
            "accuracy": float(np.average(by_site, weights=sizes)),
            "slow": float(by_site[self._fast_sites :].mean()),
            "fast": float(by_site[: self._fast_sites].mean()),
        }


def _shrink(images: NDArray[np.uint8]) -> NDArray[Any]:
    blocks = images.reshape(-1, SIDE, 2, SIDE, 2)
    means = blocks.mean(axis=(2, 4), dtype=np.float32)
    return np.asarray(means.reshape(-1, SIDE * SIDE) / 255)


class Perceptron:
    """The task of one site. Each batch takes at least ``batch_seconds``."""

    def __init__(
        self, scenario: Scenario, federation: Federation, index: int, batch_seconds: float = 0.0
    ) -> None:
        self._scenario = scenario
        self._federation = federation
        self._pixels, self._labels = federation.sites[index]
        self._batch_seconds = batch_seconds
        self._layers = list(pairwise([SIDE * SIDE, *scenario.hidden, 10]))

    def samples(self) -> int:
        return len(self._labels)

    eval_samples = samples

    def roles(self) -> dict[str, str]:
        return {}

    def initial_weights(self, seed: int) -> Weights:
        random = np.random.default_rng(seed)
        weights: Weights = {}
        for layer, (inputs, outputs) in enumerate(self._layers):
            matrix = random.normal(0, np.sqrt(2 / inputs), (inputs, outputs))
            weights[f"{layer}.weight"] = matrix.astype(np.float32)
            weights[f"{layer}.bias"] = np.zeros(outputs, np.float32)
        return weights

    def train(self, weights: Weights, work: Work) -> Trained:
        moments = self.new_moments(weights)
        batches = Batches(self.samples(), BATCH_SIZE, work.epochs, work.seed)
        began = time.monotonic()
        for step, rows in enumerate(batches, 1):
            self.take_step(weights, moments, rows, step, began)
            work.report(step / len(batches))
            if work.should_stop():
                break
        return Trained(weights, self.samples())

    def new_moments(self, weights: Weights) -> Weights:
        """Return the optimizer's state at the start of a round."""
        return {name: np.zeros((2, *array.shape), np.float32) for name, array in weights.items()}

    def take_step(
        self, weights: Weights, moments: Weights, rows: NDArray[np.int64], step: int, began: float
    ) -> None:
        """Take a step, counted from 1, of a round that ``began`` at this monotonic time."""
        for name, gradient in self._gradients(weights, rows).items():
            direction = self._direction(gradient, moments[name], step)
            weights[name] -= self._scenario.rate * direction
        if self._batch_seconds:
            time.sleep(max(began + step * self._batch_seconds - time.monotonic(), 0))

    def evaluate(self, weights: Weights) -> Evaluated:
        """Score the model for all sites, so that the result does not depend on who answers."""
        outputs = self._forward(weights, self._federation.test_pixels)[-1]
        return Evaluated(self.samples(), self._federation.score(outputs))

    def _forward(self, weights: Weights, pixels: NDArray[Any]) -> list[NDArray[Any]]:
        """Return the input of each layer, and then the logits."""
        activations = [pixels]
        for layer in range(len(self._layers)):
            output = activations[-1] @ weights[f"{layer}.weight"] + weights[f"{layer}.bias"]
            is_hidden = layer < len(self._scenario.hidden)
            activations.append(np.maximum(output, 0) if is_hidden else output)
        return activations

    def _gradients(self, weights: Weights, rows: NDArray[np.int64]) -> Weights:
        *inputs, logits = self._forward(weights, self._pixels[rows])
        odds = np.exp(logits - logits.max(axis=1, keepdims=True))
        error = odds / odds.sum(axis=1, keepdims=True)
        error[np.arange(len(rows)), self._labels[rows]] -= 1
        error /= len(rows)

        gradients = {}
        for layer in reversed(range(len(self._layers))):
            gradients[f"{layer}.weight"] = inputs[layer].T @ error
            gradients[f"{layer}.bias"] = error.sum(axis=0)
            if layer > 0:
                error = error @ weights[f"{layer}.weight"].T * (inputs[layer] > 0)
        return gradients

    def _direction(self, gradient: NDArray[Any], moments: NDArray[Any], step: int) -> Any:
        """Return the optimizer's step for a learning rate of 1, and update its moments."""
        if self._scenario.optimizer == "sgd":
            return gradient
        first, second = moments
        if self._scenario.optimizer == "momentum":
            first[...] = 0.9 * first + gradient
            return first
        first += 0.1 * (gradient - first)
        second += 0.001 * (gradient**2 - second)
        deviation = np.sqrt(second / (1 - 0.999**step))
        return first / (1 - 0.9**step) / (deviation + 1e-8)


def convolutional(scenario: Scenario, federation: Federation, index: int) -> Any:
    """Return the task of one site with two convolutions, each followed by BatchNorm."""
    import torch
    from torch import nn

    from fedcore.tasks import TorchTask

    def block(inputs: int, outputs: int) -> list[nn.Module]:
        convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=2, padding=1)
        return [convolution, nn.BatchNorm2d(outputs), nn.ReLU()]

    def module() -> nn.Module:
        features = [nn.Unflatten(1, (1, SIDE, SIDE)), *block(1, 8), *block(8, 16), nn.Flatten()]
        return nn.Sequential(*features, nn.Linear(16 * 4 * 4, 10))

    pixels, labels = federation.sites[index]
    return TorchTask(
        module=module,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=scenario.rate),
        loss=nn.CrossEntropyLoss(),
        train_data=(torch.tensor(pixels), torch.tensor(labels)),
        eval_data=(torch.tensor(federation.test_pixels), torch.tensor(federation.test_labels)),
        batch_size=BATCH_SIZE,
        eval_batch_size=1000,
        metrics=lambda outputs, _labels: federation.score(outputs.numpy()),
    )


def task(context: Context) -> Perceptron:
    """Create the task of a real job."""
    scenario = SCENARIOS[context.parameters["scenario"]]
    fast_batches = scenario.sizes[0] / BATCH_SIZE
    fast_batch_seconds = float(context.parameters["epochSeconds"]) / fast_batches
    batch_seconds = fast_batch_seconds * scenario.slowdowns[context.index]
    return Perceptron(scenario, Federation(scenario, context.seed), context.index, batch_seconds)
