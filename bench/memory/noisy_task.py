"""A task without training, whose weights and changes are drawn from normal distributions."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from bench.harness.echo import TENSOR_VALUES
from fedcore.tasks import Context, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray


def draw_model(megabytes: float) -> Iterator[tuple[str, NDArray[np.float32]]]:
    """Yield the name and the values of each tensor, of shape (n,), with at most 4 MB."""
    generator = np.random.default_rng(0)
    values = int(megabytes * 1e6 / 4)
    for start in range(0, values, TENSOR_VALUES):
        size = min(TENSOR_VALUES, values - start)
        name = f"layer{start // TENSOR_VALUES:05d}.weight"
        yield name, np.float32(0.02) * generator.standard_normal(size, np.float32)


def draw_change(index: int, round_number: int) -> NDArray[np.float32]:
    """Return what a worker adds to each tensor in a round, of shape (1,000,000,)."""
    generator = np.random.default_rng([index, round_number])
    return np.float32(0.001) * generator.standard_normal(TENSOR_VALUES, np.float32)


def samples_of(index: int) -> int:
    return 1000 + 234 * index


class NoisyTask:
    """A model of ``megabytes``."""

    def __init__(self, context: Context) -> None:
        self._megabytes = float(context.parameters["megabytes"])
        self._index = context.index

    def samples(self) -> int:
        return samples_of(self._index)

    def initial_weights(self, seed: int) -> Weights:
        del seed  # the benchmark has to know the initial weights
        return dict(draw_model(self._megabytes))

    def train(self, weights: Weights, work: Work) -> Trained:
        change = draw_change(self._index, work.round)
        for values in weights.values():
            np.add(values, change[: values.size], out=values)
        return Trained(weights, self.samples())
