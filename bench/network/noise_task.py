"""Tasks with the tensors of a transformer, which add noise instead of training."""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks import Trained

if TYPE_CHECKING:
    from fedcore.tasks import Context, Weights, Work

_SAMPLES = 100
_TRANSFORMER_LAYER = {
    "attention_norm.weight": (512,),
    "attention_norm.bias": (512,),
    "attention_in.weight": (1536, 512),
    "attention_in.bias": (1536,),
    "attention_out.weight": (512, 512),
    "attention_out.bias": (512,),
    "mlp_norm.weight": (512,),
    "mlp_norm.bias": (512,),
    "mlp_in.weight": (2048, 512),
    "mlp_in.bias": (2048,),
    "mlp_out.weight": (512, 2048),
    "mlp_out.bias": (512,),
}
_ADAPTER_LAYER: dict[str, tuple[int, ...]] = {
    "query.lora_A.weight": (8, 768),
    "query.lora_B.weight": (768, 8),
    "value.lora_A.weight": (8, 768),
    "value.lora_B.weight": (768, 8),
}


def transformer(context: Context) -> NoiseTask:
    return NoiseTask(context, _TRANSFORMER_LAYER)


def adapter(context: Context) -> NoiseTask:
    return NoiseTask(context, _ADAPTER_LAYER)


class NoiseTask:
    """A float32 model that repeats a layer until it has ``megabytes``."""

    def __init__(self, context: Context, layer: dict[str, tuple[int, ...]]) -> None:
        self._layer = layer
        self._values = int(float(context.parameters["megabytes"]) * 1e6 / 4)
        self._random = np.random.default_rng(context.index)
        # Drawing noise is slow, so each delta is a random slice of one supply.
        largest = max(math.prod(shape) for shape in layer.values())
        self._noise = 1e-3 * self._random.standard_normal(2 * largest, np.float32)

    def samples(self) -> int:
        return _SAMPLES

    def initial_weights(self, seed: int) -> Weights:
        random = np.random.default_rng(seed)
        weights: Weights = {}
        missing_values = self._values
        for name, (full_rows, *columns) in itertools.cycle(self._layer.items()):
            # The last tensors have only as many rows as still fit.
            rows = min(full_rows, missing_values // math.prod(columns))
            if not rows:
                break
            tensor = 0.02 * random.standard_normal((rows, *columns), np.float32)
            depth = len(weights) // len(self._layer)
            weights[f"layers.{depth}.{name}"] = tensor
            missing_values -= tensor.size
        return weights

    def train(self, weights: Weights, _work: Work) -> Trained:
        for tensor in weights.values():
            start = self._random.integers(self._noise.size - tensor.size)
            delta = self._noise[start : start + tensor.size].reshape(tensor.shape)
            np.add(tensor, delta, out=tensor)
        return Trained(weights, _SAMPLES)
