"""DiLoCo: many local steps of AdamW, then one outer step with Nesterov momentum.

Douillard et al., 2023, arXiv:2311.08105, algorithm 1. Each worker keeps AdamW's moments from round
to round.
"""

import numpy as np
import torch
from torch import nn

from fedcore.strategy import Request, Strategy
from fedcore.tasks import TorchTask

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

    def request(self, state, round):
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


def network():
    hidden = nn.Linear(32, 128, bias=False), nn.BatchNorm1d(128), nn.ReLU()
    return nn.Sequential(nn.Embedding(11, 16), nn.Flatten(), *hidden, nn.Linear(128, 11))


def task(context):
    """Predict the next token, which here is the sum of the last two modulo 11. Load your own data
    instead.
    """
    x = torch.randint(11, (800, 2), generator=torch.Generator().manual_seed(context.index))
    y = x.sum(1) % 11
    return TorchTask(
        module=network,
        optimizer=lambda weights: torch.optim.AdamW(weights, lr=0.003),
        keep_optimizer_state=True,
        loss=nn.functional.cross_entropy,
        train_data=(x[:640], y[:640]),
        eval_data=(x[640:], y[640:]),
    )
