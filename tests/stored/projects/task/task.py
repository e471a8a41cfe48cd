"""A task with a client state, a secret seed and a sum across sites. Its arithmetic is exact."""

import numpy as np
from hold import hold

import fedcore
from fedcore.privacy.secure_aggregation.client import SecureAggregationClient
from fedcore.tasks import Evaluated, Trained


class Task:
    def __init__(self, context):
        self.context = context
        self.offset = 1.0
        if context.parameters.get("sums"):
            self.offset = float(fedcore.sum_across_sites("offset", np.array([0.25, 0.5])).sum())
        context.state["momentum"] = np.zeros(4, np.float32)

    def samples(self):
        return 64

    def eval_samples(self):
        return 64

    def initial_weights(self, seed):
        return {"w": np.zeros(4, np.float32)}

    def train(self, weights, work):
        if self.context.index == 0:
            hold("training", work.round)
        momentum = self.context.state["momentum"] + self.offset + self.context.index
        self.context.state["momentum"] = momentum
        return Trained({"w": weights["w"] + momentum}, 64, 1.0)

    def evaluate(self, weights):
        return Evaluated(64, {"loss": abs(float(weights["w"][0]) - 2)})


def _answer(self, order, answer=SecureAggregationClient.answer):
    """Hold a masked job when its sum is stored, but not unmasked yet."""
    if order.sum.step == "agree":
        hold("unmasking", order.round)
    return answer(self, order)


SecureAggregationClient.answer = _answer
