"""A task without training: each worker adds a small number to the model and returns it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks import Context, Trained, Weights, Work

if TYPE_CHECKING:
    from numpy.typing import NDArray

TENSOR_VALUES = 1_000_000
SAMPLES = 100


def random_model(megabytes: float, seed: int) -> Weights:
    """Return a model of this size (1 MB = 10**6 bytes) in float32 tensors of at most 4 MB."""
    random, values = np.random.default_rng(seed), int(megabytes * 1e6 / 4)
    sizes = [TENSOR_VALUES] * (values // TENSOR_VALUES) + [values % TENSOR_VALUES]
    return {
        f"layer{place:04d}.weight": random.standard_normal(size, np.float32)
        for place, size in enumerate(sizes)
        if size
    }


class EchoTask:
    """A model of ``megabytes``, as `random_model` makes it."""

    def __init__(self, context: Context) -> None:
        self._megabytes = float(context.parameters["megabytes"])
        self._small = np.float32(1e-4 * (context.index + 1))

    def samples(self) -> int:
        return SAMPLES

    def initial_weights(self, seed: int) -> Weights:
        return random_model(self._megabytes, seed)

    def train(self, weights: Weights, work: Work) -> Trained:
        del work
        for values in weights.values():
            add_small(values, self._small)
        return Trained(weights, SAMPLES)


def add_small(values: NDArray[np.float32], small: np.float32) -> None:
    np.add(values, small, out=values)
