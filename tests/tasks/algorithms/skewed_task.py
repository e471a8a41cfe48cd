"""Linear regression at clients that differ in their size, their inputs and their true weights."""

import numpy as np
import torch

from fedcore.tasks import PrivateTorchTask, TorchTask

RATE = 0.03
BATCH_SIZE = 4


def records(index):
    random = np.random.default_rng(index)
    inputs = random.normal(random.normal(size=3), 1, (6 + 8 * index, 3))
    return inputs, inputs @ random.normal(size=3)


def module():
    layer = torch.nn.Linear(3, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(layer.weight)
    return layer


def task(context):
    data = tuple(map(torch.tensor, records(context.index)))
    momentum = float(context.parameters.get("momentum", 0))
    return (PrivateTorchTask if context.private else TorchTask)(
        module=module,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=RATE, momentum=momentum),
        loss=lambda output, target: (output[:, 0] - target).square().mean() / 2,
        schedule=lambda rounds: 0.9**rounds,
        train_data=data,
        eval_data=data,
        batch_size=BATCH_SIZE,
    )
