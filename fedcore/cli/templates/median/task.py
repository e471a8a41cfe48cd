"""The coordinate-wise median, which a minority of bad clients cannot pull away.

Yin, Chen, Ramchandran and Bartlett, ICML 2018, arXiv:1803.01498. The server needs each client's
model, so a job with this strategy cannot use secure aggregation or simulated clients.
"""

import numpy as np

from fedcore.strategy import Request, Strategy
from fedcore.tasks import Trained


class Median(Strategy):
    needs_each_reply = True

    def request(self, state, round):
        # The replies are stacked along a new first axis.
        return Request("train", state, reduce="each")

    def update(self, state, replies):
        return {
            name: np.median(stacked, axis=0).astype(stacked.dtype)
            for name, stacked in replies.items()
        }


class Linear:
    """Linear regression. Client 0 has recorded its targets in other units, which ruins a mean."""

    def __init__(self, context):
        random = np.random.default_rng(context.index)
        self.x = random.standard_normal((200, 3))
        self.y = self.x @ [1, -2, 3] + random.normal(0, 0.1, 200)
        if context.index == 0:
            self.y *= 1000

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        return {"w": np.zeros(3)}

    def train(self, weights, work):
        w = weights["w"]
        for _ in range(max(round(work.epochs), 1)):
            w -= 0.2 * self.x.T @ (self.x @ w - self.y) / len(self.y)
        return Trained({"w": w}, self.samples())
