"""SCAFFOLD's client under mixed precision."""

import numpy as np
import pytest

from fedcore.protocol.strategy import CONTROL_PREFIX
from fedcore.tasks import Work


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_overflows_does_not_dilute_the_control_variate(fused):
    import torch

    from fedcore.tasks.torch.scaffold import ControlVariates

    weight = torch.nn.Parameter(torch.zeros(1))
    name = f"{CONTROL_PREFIX}weight"
    work = Work(1, 0, 1, extra={name: np.zeros(1, np.float32)})
    rule = ControlVariates({"weight": weight}, work, {})
    optimizer = torch.optim.SGD([weight], lr=0.5, fused=fused)
    optimizer.register_step_pre_hook(lambda optimizer, *_: rule.correct(optimizer))
    scaler = torch.amp.GradScaler("cpu")
    for gradient in (3.0, np.inf, 3.0):
        optimizer.zero_grad()
        scaler.scale(gradient * weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert rule.finish()[name] == 3
