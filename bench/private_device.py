"""Measure how much of the noise a private step hides: ``python -m bench private-device``.

No accelerator is needed. The model has the parameters of ResNet-18 on the simulated device of the
tests, and in place of its gradients, each step sleeps for as long as the noise takes. The rest of
the step is real, although the CPU does the device's part of it.

Run as a script, this file times the steps of whichever FedCore it imports.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
import timeit
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torchvision.models import resnet18

from fedcore.privacy import noise
from fedcore.tasks import PrivateSteps, PrivateTorchTask, Work
from fedcore.tasks.torch.private_gradients import RecordGradients

_REPOSITORY = Path(__file__).parents[1]
_VALUES = 11_181_642
_RECORDS = 16
_STEPS = 5


def measure_private_device(against: Path, repeats: int) -> dict[str, Any]:
    """Time steps in this checkout and in another one, in turn."""
    from bench.figures import machine, spread, tell

    figures: dict[str, list[float]] = {}
    for _ in range(repeats):
        total = np.ones(_VALUES)
        draw = partial(noise.add_noise, total, 1.0, 1.0)
        noise_seconds = statistics.median(timeit.repeat(draw, number=1, repeat=3))
        now = _time_checkout(_REPOSITORY, noise_seconds)
        before = _time_checkout(against, noise_seconds)
        tell(f"noise {noise_seconds:.3f} s; seconds of a step: {now}, before {before}")
        pair = {
            "hidden": 1 - (now["device"] - now["without_noise"]) / noise_seconds,
            "hidden_before": 1 - (before["device"] - before["without_noise"]) / noise_seconds,
            "ratio": now["device"] / before["device"],
            "cpu_ratio": now["cpu"] / before["cpu"],
        }
        for name, value in pair.items():
            figures.setdefault(name, []).append(value)
    result: dict[str, Any] = {"bench": "private-device"}
    for name, values in figures.items():
        result |= spread(name, values, 3)
    return result | machine()


def _time_checkout(checkout: Path, sleep_seconds: float) -> dict[str, float]:
    command = [sys.executable, "-P", __file__, str(sleep_seconds)]
    environment = os.environ | {"PYTHONPATH": str(checkout.resolve()), "OMP_NUM_THREADS": "1"}
    return dict(json.loads(subprocess.check_output(command, env=environment)))


def _time_step(device: str, records: int, mechanism: Any) -> float:
    """Return the median seconds of a step."""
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


def _main(sleep_seconds: float) -> None:
    # The mechanism that the checkout's workers use.
    mechanism = (
        noise.GaussianMechanism() if hasattr(noise, "GaussianMechanism") else noise.add_noise
    )
    seconds = {"cpu": _time_step("cpu", _RECORDS, mechanism)}
    sys.path.append(str(_REPOSITORY / "tests"))
    device = str(import_module("support.simulated_device").DEVICE)
    with patch.object(RecordGradients, "_add_with_vmap", lambda *_: time.sleep(sleep_seconds)):
        seconds["device"] = _time_step(device, 1, mechanism)
        seconds["without_noise"] = _time_step(device, 1, lambda total, *_: total)
    print(json.dumps(seconds))


if __name__ == "__main__":
    _main(float(sys.argv[1]))
