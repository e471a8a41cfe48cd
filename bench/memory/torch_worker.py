"""Measure the memory of a PyTorch worker: ``python -m bench torch-memory``.

It is the peak above the imports, in sizes of the model. The control is a process that loads the
same model from a file, trains it in the same way and saves it.
"""

from __future__ import annotations

import multiprocessing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import load_file, save_file
from torch import nn

from bench.harness.job import WAIT_FOR_ALL, run_job, temporary_folder
from fedcore.tasks import Context, Evaluated, TorchTask, Weights
from tests.support.memory import resident

if TYPE_CHECKING:
    from collections.abc import Iterable

LAYERS = 8


def make_module(width: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(LAYERS)))


def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.01)


class MeasuredTask(TorchTask):
    """A network of linear layers, which writes down the memory of its process."""

    def __init__(self, context: Context) -> None:
        width = int(context.parameters["width"])
        data = torch.ones(64, width)
        super().__init__(
            module=lambda: make_module(width),
            optimizer=make_optimizer,
            loss=nn.functional.mse_loss,
            train_data=(data, data),
            eval_data=(data, data),
            batch_size=4,
        )
        self._report = Path(context.parameters["report"])
        self._before = resident("VmRSS")

    def evaluate(self, weights: Weights) -> Evaluated:
        """Evaluate, last after the final round, when the peak has been reached."""
        evaluated = super().evaluate(weights)
        self._report.write_text(str(resident("VmHWM") - self._before), "ascii")
        return evaluated


def train_alone(path: Path, width: int) -> int:
    """Train the model in ``path`` without FedCore, and return the peak bytes that this adds."""
    data = torch.ones(64, width)
    before = resident("VmRSS")
    module = make_module(width)
    module.load_state_dict(load_file(path))
    optimizer = make_optimizer(module.parameters())
    for batch in data.repeat(2, 1).split(4):  # type: ignore[no-untyped-call]
        optimizer.zero_grad()
        nn.functional.mse_loss(module(batch), batch).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    save_file(module.state_dict(), path)
    return resident("VmHWM") - before


def measure_torch_memory(megabytes: float) -> dict[str, Any]:
    """Return the peak memory of a worker and of the control."""
    width = round((megabytes * 1e6 / 4 / LAYERS) ** 0.5)
    model_bytes = 4 * LAYERS * width**2
    with temporary_folder() as folder:
        report = folder / "report"
        parameters = {"width": str(width), "report": str(report)}
        task = {"entrypoint": f"{__name__}:MeasuredTask", "parameters": parameters}
        run_job(folder, {"rounds": 2, "task": task, "workers": {"replicas": 1}, **WAIT_FOR_ALL})
        worker_bytes = int(report.read_text("ascii"))

        # The control needs a new process, because a peak cannot go down.
        model_file = folder / "model.safetensors"
        save_file(make_module(width).state_dict(), model_file)
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            alone_bytes = pool.apply(train_alone, (model_file, width))
    return {
        "mb": megabytes,
        "worker": round(worker_bytes / model_bytes, 2),
        "alone": round(alone_bytes / model_bytes, 2),
    }
