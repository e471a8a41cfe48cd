"""A task in which each batch takes a fixed time, independent of other load on the machine.

It mostly sleeps, so that benchmarks measure the workload policies and not the scheduler. ``--slow``
multiplies the time.
"""

from __future__ import annotations

import time

import numpy as np

from fedcore.tasks import Context, Trained, Weights, Work

BATCHES = 20
BATCH_SECONDS = 0.005


class SteadyTask:
    """Fits a vector to this worker's own target."""

    def __init__(self, context: Context) -> None:
        self._target = np.random.RandomState(context.index).normal(size=1000).astype(np.float32)

    def samples(self) -> int:
        return BATCHES

    def initial_weights(self, seed: int) -> Weights:
        return {"vector": np.zeros(1000, np.float32) + np.float32(seed % 2)}

    def train(self, weights: Weights, work: Work) -> Trained:
        vector = weights["vector"]
        batches = max(round(BATCHES * work.epochs), 1)
        for batch in range(batches):
            time.sleep(BATCH_SECONDS)
            vector = vector + np.float32(0.01) * (self._target - vector)
            work.report((batch + 1) / batches)
            if work.superseded():
                break
        loss = float(np.mean((vector - self._target) ** 2))
        return Trained({"vector": vector}, self.samples(), loss)
