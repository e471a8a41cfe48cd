"""A task without training: each worker adds a small number to the model and returns it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks import Context, Trained, Weights, Work

if TYPE_CHECKING:
    from numpy.typing import NDArray

TENSOR_VALUES = 1_000_000
SAMPLES = 100
STEP = 1e-4
"""In each round, worker ``index`` adds ``STEP * (index + 1)`` to every weight."""
_ROUNDING_PER_ROUND = 3e-6


def random_model(megabytes: float) -> Weights:
    """Return a model of this size (1 MB = 10**6 bytes) in float32 tensors of at most 4 MB."""
    random = np.random.default_rng(0)
    values = int(megabytes * 1e6 / 4)
    sizes = [TENSOR_VALUES] * (values // TENSOR_VALUES) + [values % TENSOR_VALUES]
    return {
        f"layer{place:04d}.weight": random.standard_normal(size, np.float32)
        for place, size in enumerate(sizes)
        if size
    }


def require_mean(final: Weights, megabytes: float, workers: int, rounds: int) -> None:
    """Exit unless the final model is what averaging all workers in each round gives."""
    expected_change = rounds * STEP * (workers + 1) / 2
    for name, initial in random_model(megabytes).items():
        change = final[name] - initial
        if not np.allclose(change, expected_change, rtol=0, atol=rounds * _ROUNDING_PER_ROUND):
            raise SystemExit(f"{name} is not the mean of the workers' weights")


class EchoTask:
    """A model of ``megabytes``, as `random_model` makes it."""

    def __init__(self, context: Context) -> None:
        self._megabytes = float(context.parameters["megabytes"])
        self._small = np.float32(STEP * (context.index + 1))

    def samples(self) -> int:
        return SAMPLES

    def initial_weights(self, seed: int) -> Weights:
        del seed  # `require_mean` has to know the initial weights
        return random_model(self._megabytes)

    def train(self, weights: Weights, work: Work) -> Trained:
        del work
        for values in weights.values():
            add_small(values, self._small)
        return Trained(weights, SAMPLES)


def add_small(values: NDArray[np.float32], small: np.float32) -> None:
    np.add(values, small, out=values)
