"""A task that adds noise to its weights, sleeps instead of training, and marks when it does so."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

import numpy as np

from fedcore.tasks import Context, Trained, Weights, Work

_TENSOR_VALUES = 1_000_000
_BYTES_PER_VALUE = 4
_WEIGHT_SCALE = np.float32(0.02)
_CHANGE_SCALE = np.float32(0.001)


class SleepingTask:
    """A float32 model of ``megabytes``, whose training takes ``seconds``."""

    def __init__(self, context: Context) -> None:
        self._index = context.index
        self._values = int(float(context.parameters["megabytes"]) * 1e6 / _BYTES_PER_VALUE)
        self._seconds = float(context.parameters["seconds"])

    def samples(self) -> int:
        return 1000 + 234 * self._index  # unequal, so that the mean is weighted

    def initial_weights(self, seed: int) -> Weights:
        # Drawing is slow, so all tensors have the same values.
        tensor = _WEIGHT_SCALE * self._draw_tensor([seed])
        starts = range(0, self._values, _TENSOR_VALUES)
        return {f"layer{start:012d}": tensor[: self._values - start] for start in starts}

    def train(self, weights: Weights, work: Work) -> Trained:
        began = time.time()
        change = _CHANGE_SCALE * self._draw_tensor([self._index, work.round])
        for values in weights.values():
            np.add(values, change[: values.size], out=values)
        time.sleep(max(began + self._seconds - time.time(), 0))

        mark = {"activity": "train", "round": work.round, "began": began, "ended": time.time()}
        with Path(os.environ["BENCH_MARKS"]).open("a", encoding="utf-8") as marks:
            print(json.dumps(mark), file=marks)
        return Trained(weights, self.samples())

    def _draw_tensor(self, seed: list[int]) -> np.typing.NDArray[np.float32]:
        size = min(_TENSOR_VALUES, self._values)
        return np.random.default_rng(seed).standard_normal(size, np.float32)
