"""A task whose updates are easy to read: a full round adds its index plus 1 to the first value."""

import numpy as np

from fedcore import metrics
from fedcore.tasks import Evaluated, Trained
from tests.reference.task import process


class PlainTask:
    def __init__(self, context):
        self._index = context.index

    def samples(self):
        return 100 * (self._index + 1)

    def eval_samples(self):
        return 2

    def initial_weights(self, seed):
        return {"w": np.zeros(2, np.float32)}

    def train(self, weights, work):
        _, fraction = process.get().train(self._index, work)
        step = np.float32([self._index + 1, -1]) * np.float32(work.epochs * fraction)
        return Trained({"w": weights["w"] + step}, self.samples(), loss=1 / work.round)

    def evaluate(self, weights):
        predictions = weights["w"].astype(np.float64)
        pooled = metrics.rmse(np.array([self._index, 0.0]), predictions)
        return Evaluated(2, {"loss": float(predictions[0]) + self._index, "rmse": pooled})
