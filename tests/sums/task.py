"""A task that runs whatever a test has put into `prepare`, and keeps each result."""

from collections import defaultdict

import numpy as np

from fedcore.tasks import Evaluated, Trained

prepare = None
"""Takes the context of a worker, and makes its sums."""
results = defaultdict(list)
"""By index, what `prepare` has returned in each process."""


class Prepares:
    def __init__(self, context):
        results[context.index].append(prepare(context))

    def samples(self):
        return 40

    def eval_samples(self):
        return 40

    def initial_weights(self, seed):
        return {"w": np.zeros(3, np.float32)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 40)

    def evaluate(self, weights):
        return Evaluated(40, {"loss": 1.0})
