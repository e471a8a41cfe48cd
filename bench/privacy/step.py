"""Measure a step of DP-SGD, relative to Opacus: ``python -m bench private-step``."""

from __future__ import annotations

import multiprocessing
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import opacus
import torch
from torch import Tensor, nn

from bench.harness.figures import summarize, tell
from fedcore.privacy.noise import GaussianMechanism
from fedcore.tasks import PrivateSteps, PrivateTorchTask, Work

if TYPE_CHECKING:
    from collections.abc import Callable

_BATCHES = 20
"""The number of records, in batches."""
_CLIP = 1.0
_LEARNING_RATE = 0.01
_MODES = ("ghost", "hooks")


class StepTime(NamedTuple):
    seconds: float
    cpu_seconds: float


def _mlp() -> nn.Module:
    return nn.Sequential(
        nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)
    )


class _Block(nn.Module):
    """A block of torchvision's ResNet without in-place operations, which the hooks of Opacus do not
    allow.
    """

    def __init__(self, block: Any) -> None:
        super().__init__()
        self.residual = nn.Sequential(block.conv1, block.bn1, nn.ReLU(), block.conv2, block.bn2)
        self.shortcut = block.downsample or nn.Identity()

    def forward(self, inputs: Tensor) -> Tensor:
        return torch.relu(self.residual(inputs) + self.shortcut(inputs))


def _resnet18() -> nn.Module:
    from torchvision.models import resnet18

    net = resnet18(num_classes=10, norm_layer=partial(nn.GroupNorm, 32))
    blocks = [
        _Block(block)
        for layer in (net.layer1, net.layer2, net.layer3, net.layer4)
        for block in layer
    ]
    return nn.Sequential(
        net.conv1, net.bn1, nn.ReLU(), net.maxpool, *blocks, net.avgpool, nn.Flatten(), net.fc
    )


class _Case(NamedTuple):
    module: Callable[[], nn.Module]
    record_shape: tuple[int, ...]
    batch_size: int
    """The expected size of a Poisson batch."""
    steps: int
    """The default number of steps in a run."""


_MODELS = {
    "mlp": _Case(_mlp, (784,), batch_size=256, steps=50),
    "resnet18": _Case(_resnet18, (3, 32, 32), batch_size=16, steps=3),
}


def measure_private_step(
    model: str, repeats: int, steps: int | None = None, threads: int = 1
) -> dict[str, Any]:
    """Time DP-SGD in FedCore and in the faster mode of Opacus, in turn, on Poisson batches of the
    same sizes.

    FedCore's time is that of a whole ``PrivateTorchTask.train``, with its setup and checks. Both
    sides sample and load their batches in the same way, which is faster than the data loader of
    Opacus. Opacus has a process of its own, because FedCore changes the settings of malloc.
    """
    torch.set_num_threads(threads)
    case = _MODELS[model]
    steps = steps or case.steps
    task = PrivateTorchTask(
        module=case.module,
        optimizer=partial(torch.optim.SGD, lr=_LEARNING_RATE),
        loss=nn.CrossEntropyLoss(),
        train_data=_records(case),
        device="cpu",
    )
    weights = task.initial_weights(0)

    def ours(noise: float, count: int, seed: int) -> StepTime:
        private = _plan(case, noise, count, seed)
        seconds = _timed(lambda: task.train(weights, Work(1.0, 0, 1, private=private)), count)
        if private.first_error is not None:
            raise private.first_error
        return seconds

    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, torch.set_num_threads, (threads,)) as process:

        def theirs(mode: str, noise: float, count: int, seed: int) -> StepTime:
            return process.submit(_time_opacus, case, mode, noise, count, seed).result()

        # Warm up both sides, and find the faster mode of Opacus.
        few = max(1, steps // 25)
        ours(1.0, few, 0)
        modes = {
            mode: min(theirs(mode, 0.0, few, 0).cpu_seconds for _ in range(2)) for mode in _MODES
        }
        mode = min(modes, key=modes.__getitem__)

        # Alternate between the two, first without noise and then with it.
        result: dict[str, Any] = {}
        for prefix, noise in (("", 0.0), ("noisy_", 1.0)):
            pairs = []
            for seed in range(repeats):
                own = ours(noise, steps, seed)
                other = theirs(mode, noise, steps, seed)
                tell(f"noise {noise:g}: {own.seconds:.4f} s, Opacus ({mode}) {other.seconds:.4f} s")
                comparison = {
                    f"{prefix}ratio": own.seconds / other.seconds,
                    f"{prefix}cpu_ratio": own.cpu_seconds / other.cpu_seconds,
                    f"{prefix}step_ms": 1000 * own.seconds,
                    f"{prefix}opacus_step_ms": 1000 * other.seconds,
                }
                pairs.append(comparison)
            result |= summarize(pairs)

    setup = {
        "parameters": sum(array.size for array in weights.values()),
        "batch_size": case.batch_size,
        "steps": steps,
        "threads": threads,
    }
    control = {
        "opacus": opacus.__version__,
        "opacus_mode": mode,
        "opacus_modes_cpu_ms": {key: round(1000 * modes[key]) for key in modes},
    }
    return {"model": model, **result, **setup, **control}


def _records(case: _Case) -> tuple[Tensor, Tensor]:
    """Return random inputs and labels, the same in each process."""
    count = _BATCHES * case.batch_size
    random = torch.Generator().manual_seed(0)
    inputs = torch.randn(count, *case.record_shape, generator=random)
    labels = torch.randint(10, (count,), generator=random)
    return inputs, labels


def _plan(case: _Case, noise: float, steps: int, seed: int) -> PrivateSteps:
    """Return the Poisson batches of a run. Their sizes depend only on the seed."""
    return PrivateSteps(
        _BATCHES * case.batch_size,
        case.batch_size,
        1 / _BATCHES,
        steps,
        _CLIP,
        noise,
        GaussianMechanism(),
        source=np.random.default_rng(seed).bytes,
    )


def _time_opacus(case: _Case, mode: str, noise: float, steps: int, seed: int) -> StepTime:
    """Time a run in Opacus. Like FedCore's runs, it starts from untrained weights."""
    warnings.filterwarnings("ignore", "Secure RNG turned off|Full backward hook")
    inputs, labels = _records(case)
    records = torch.utils.data.TensorDataset(inputs, labels)
    module = case.module()
    loss = nn.CrossEntropyLoss()
    module, optimizer, *others = opacus.PrivacyEngine().make_private(
        module=module,
        optimizer=torch.optim.SGD(module.parameters(), lr=_LEARNING_RATE),
        criterion=loss,
        data_loader=torch.utils.data.DataLoader(records, case.batch_size),
        noise_multiplier=noise,
        max_grad_norm=_CLIP,
        grad_sample_mode=mode,
    )
    criterion = others[0] if mode == "ghost" else loss
    batches = _plan(case, noise, steps, seed)

    def train() -> None:
        for batch in map(torch.from_numpy, batches):
            criterion(module(inputs[batch]), labels[batch]).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)

    return _timed(train, steps)


def _timed(run: Callable[[], object], steps: int) -> StepTime:
    """Return the duration and the processor time of a step, in seconds."""
    start = time.perf_counter()
    processor = time.process_time()
    run()
    seconds = time.perf_counter() - start
    cpu_seconds = time.process_time() - processor
    return StepTime(seconds / steps, cpu_seconds / steps)
