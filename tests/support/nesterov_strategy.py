"""DiLoCo's outer step as a strategy (Douillard et al., 2023, arXiv:2311.08105, algorithm 1)."""

import numpy as np

from fedcore.strategy import Request, Strategy

OUTER_RATE = 0.7
MOMENTUM = 0.9


class DiLoCo(Strategy):
    def start(self, weights):
        # Buffers, such as the statistics of BatchNorm, have a role. They get no momentum, and are
        # only averaged.
        trained = [name for name in weights if name not in self.context.roles]
        return {
            "weights": weights,
            "momentum": {name: np.zeros_like(weights[name]) for name in trained},
        }

    def request(self, state, _round):
        return Request("train", state["weights"])

    def update(self, state, replies):
        weights = dict(replies)
        momentum = state["momentum"]
        for name in momentum:
            gradient = state["weights"][name] - replies[name]
            momentum[name] = MOMENTUM * momentum[name] + gradient
            nesterov_step = gradient + MOMENTUM * momentum[name]
            weights[name] = state["weights"][name] - OUTER_RATE * nesterov_step
        return {"weights": weights, "momentum": momentum}
