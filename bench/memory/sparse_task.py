"""A task with a large model that costs its worker little, because nearly all values are 0."""

from __future__ import annotations

import math

import numpy as np

from bench.harness.echo import SAMPLES, TENSOR_VALUES
from fedcore.tasks import Context, Trained, Weights, Work


class SparseTask:
    """A model of ``megabytes``, rounded up to whole tensors, each of which begins differently."""

    def __init__(self, context: Context) -> None:
        values = float(context.parameters["megabytes"]) * 1e6 / 4
        self._tensors = math.ceil(values / TENSOR_VALUES)

    def samples(self) -> int:
        return SAMPLES

    def initial_weights(self, seed: int) -> Weights:
        del seed
        weights = {}
        for place in range(self._tensors):
            tensor = np.zeros(TENSOR_VALUES, np.float32)  # pages take memory once they are written
            tensor[0] = place
            weights[f"layer{place:04d}.weight"] = tensor
        return weights

    def train(self, weights: Weights, work: Work) -> Trained:
        del work
        for tensor in weights.values():
            tensor[0] += 1
        return Trained(weights, SAMPLES)
