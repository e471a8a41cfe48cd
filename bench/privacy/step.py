"""Measure a step of DP-SGD, relative to Opacus: ``python -m bench private-step``."""

from __future__ import annotations

import time
import warnings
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
    from collections.abc import Callable, Iterable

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


_MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...], int, int]] = {
    "mlp": (_mlp, (784,), 256, 50),
    "resnet18": (_resnet18, (3, 32, 32), 16, 3),
}
"""The module, the shape of a record, the expected batch size, and the number of steps in a run."""


def measure_private_step(
    model: str, repeats: int, steps: int | None = None, threads: int = 1
) -> dict[str, Any]:
    """Time DP-SGD in FedCore and in the faster mode of Opacus, in turn, on Poisson batches of the
    same sizes.

    FedCore's time is that of a whole ``PrivateTorchTask.train``, with its setup and checks. Both
    sides sample and load their batches in the same way, which is faster than the data loader of
    Opacus.
    """
    torch.set_num_threads(threads)
    warnings.filterwarnings("ignore", "Secure RNG turned off|Full backward hook")
    module, shape, batch_size, default_steps = _MODELS[model]
    steps = steps or default_steps
    torch.manual_seed(0)
    data = torch.randn(20 * batch_size, *shape), torch.randint(10, (20 * batch_size,))
    optimizer = partial(torch.optim.SGD, lr=_LEARNING_RATE)
    task = PrivateTorchTask(
        module=module,
        optimizer=optimizer,
        loss=nn.CrossEntropyLoss(),
        train_data=data,
        device="cpu",
    )
    weights = task.initial_weights(0)

    def plan(noise: float, count: int, seed: int) -> PrivateSteps:
        return PrivateSteps(
            task.samples(),
            batch_size,
            1 / 20,
            count,
            _CLIP,
            noise,
            GaussianMechanism(),
            source=np.random.default_rng(seed).bytes,
        )

    def ours(noise: float, count: int, seed: int) -> StepTime:
        private = plan(noise, count, seed)
        seconds = _timed(lambda: task.train(weights, Work(1.0, 0, 1, private=private)), count)
        if private.first_error is not None:
            raise private.first_error
        return seconds

    def theirs(mode: str, noise: float, count: int, seed: int) -> StepTime:
        batches = (
            (data[0][indices], data[1][indices])
            for indices in map(torch.from_numpy, plan(noise, count, seed))
        )
        # Like FedCore's runs, each one starts from untrained weights.
        control = _opacus(module(), data, batch_size, mode)
        return _timed(partial(control, noise, batches), count)

    # Warm up both sides, and find the faster mode of Opacus.
    few = max(1, steps // 25)
    ours(1.0, few, 0)
    modes = {mode: min(theirs(mode, 0.0, few, 0).cpu_seconds for _ in range(2)) for mode in _MODES}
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
        "batch_size": batch_size,
        "steps": steps,
        "threads": threads,
    }
    control = {
        "opacus": opacus.__version__,
        "opacus_mode": mode,
        "opacus_modes_cpu_ms": {key: round(1000 * modes[key]) for key in modes},
    }
    return {"model": model, **result, **setup, **control}


def _opacus(
    module: nn.Module, data: tuple[Tensor, Tensor], batch_size: int, mode: str
) -> Callable[[float, Iterable[Any]], None]:
    """Return a function that trains with Opacus, given a noise multiplier and batches."""
    loss = nn.CrossEntropyLoss()
    module, optimizer, *others = opacus.PrivacyEngine().make_private(
        module=module,
        optimizer=torch.optim.SGD(module.parameters(), lr=_LEARNING_RATE),
        criterion=loss,
        data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*data), batch_size),
        noise_multiplier=1.0,
        max_grad_norm=_CLIP,
        grad_sample_mode=mode,
    )
    criterion = others[0] if mode == "ghost" else loss

    def train(noise: float, batches: Iterable[Any]) -> None:
        optimizer.noise_multiplier = noise
        for inputs, labels in batches:
            criterion(module(inputs), labels).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)

    return train


def _timed(run: Callable[[], object], steps: int = 1) -> StepTime:
    """Return the duration and the processor time of a step, in seconds."""
    start = time.perf_counter()
    processor = time.process_time()
    run()
    seconds = time.perf_counter() - start
    cpu_seconds = time.process_time() - processor
    return StepTime(seconds / steps, cpu_seconds / steps)
