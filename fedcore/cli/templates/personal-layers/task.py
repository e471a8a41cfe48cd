"""Personal layers: all sites share the lower layers of a network, and each keeps the last one for
itself.

The sites have similar features but different targets: they may use different units, or treat
different patients. The last layer stays with the worker, survives restarts, and is not part of
model.safetensors.
"""

import torch
from torch import nn

from fedcore.tasks import TorchTask


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 8), nn.ReLU())
        self.head = nn.Linear(8, 1)

    def forward(self, x):
        return self.head(self.body(x)).squeeze(1)


def data(context):
    """Return this site's inputs and targets; load your own here."""
    random = torch.Generator().manual_seed(context.index)
    x = torch.rand(300, 4, generator=random) * 2 - 1
    patterns = torch.stack([x[:, 0] * x[:, 1], x[:, 2].abs(), x[:, 3]], dim=1)
    return x, patterns @ torch.randn(3, generator=random) + torch.randn(1, generator=random)


def task(context):
    x, y = data(context)
    return TorchTask(
        module=Network,
        optimizer=lambda weights: torch.optim.Adam(weights, lr=0.01),
        loss=nn.functional.mse_loss,
        train_data=(x[:200], y[:200]),
        eval_data=(x[200:], y[200:]),
        share="body.*",  # names in the module's state_dict; the others are personal
    )
