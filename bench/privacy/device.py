"""Measure how much of the noise a private step hides: ``python -m bench private-device``.

No accelerator is needed. The model has the parameters of ResNet-18 on the simulated device of the
tests, and in place of its gradients, each step sleeps for as long as the noise takes. The rest of
the step is real, although the CPU does the device's part of it.

The control draws the same noise after the gradients.
"""

from __future__ import annotations

import statistics
import time
import timeit
from functools import partial
from importlib import import_module
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torchvision.models import resnet18

from bench.harness.figures import summarize, tell
from fedcore.privacy import noise
from fedcore.tasks import PrivateSteps, PrivateTorchTask, Work
from fedcore.tasks.torch.private_gradients import RecordGradients

_VALUES = 11_181_642
_STEPS = 5


def measure_private_device(repeats: int) -> dict[str, Any]:
    """Return the ratio of a step to the control's, and the share of the noise's time it hides."""
    torch.set_num_threads(1)
    return summarize([_compare_steps() for _ in range(repeats)])


def _compare_steps() -> dict[str, float]:
    draw = partial(noise.add_noise, np.ones(_VALUES), 1.0, 1.0)
    noise_seconds = statistics.median(timeit.repeat(draw, number=1, repeat=3))
    with patch.object(RecordGradients, "_add_with_vmap", lambda *_: time.sleep(noise_seconds)):
        overlapped = _time_step(noise.GaussianMechanism())
        sequential = _time_step(noise.add_noise)
        without_noise = _time_step(lambda total, *_: total)
    tell(f"a step: {overlapped} s, control {sequential} s, without noise {without_noise} s")
    return {
        "ratio": overlapped / sequential,
        "hidden": 1 - (overlapped - without_noise) / noise_seconds,
    }


def _time_step(mechanism: Any) -> float:
    """Return the median seconds of a step."""
    device = str(import_module("tests.support.simulated_device").DEVICE)
    records = 1
    task = PrivateTorchTask(
        module=lambda: resnet18(num_classes=10, norm_layer=partial(torch.nn.GroupNorm, 32)),
        optimizer=partial(torch.optim.SGD, lr=0.001),
        loss=torch.nn.CrossEntropyLoss(),
        train_data=(torch.randn(records, 3, 32, 32), torch.arange(records) % 10),
        device=device,
    )
    ends: list[float] = []
    steps = PrivateSteps(records, records, 1.0, 1 + _STEPS, 1.0, 1.0, mechanism)
    work = Work(1, 0, 1, private=steps, report=lambda _done: ends.append(time.perf_counter()))
    task.train(task.initial_weights(0), work)
    if steps.first_error is not None:
        raise steps.first_error
    return round(float(np.median(np.diff(ends))), 4)
