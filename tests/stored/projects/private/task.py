"""A mean with differential privacy for each record."""

import numpy as np
from hold import hold

from fedcore.tasks import Trained


class Task:
    def __init__(self, context):
        self.index = context.index
        self.values = np.linspace(0, 1, 1000)

    def samples(self):
        return len(self.values)

    def private_batch_size(self):
        return 200

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        if self.index == 0:
            hold("training", work.round)
        mean = weights["w"]
        for batch in work.private:
            gradients = mean - self.values[batch]
            clipped = gradients * work.private.clip_factors(abs(gradients))
            mean = mean - 0.3 * work.private.noisy_mean(clipped.sum(keepdims=True))
        return Trained({"w": mean}, self.samples())
