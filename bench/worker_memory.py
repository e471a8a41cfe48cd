"""Measure the memory of a PyTorch worker: ``python -m bench worker-memory``.

It is the peak above the imports, in sizes of the model. The control is a process that loads the
same model from a file, trains it in the same way and saves it.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import load_file, save_file
from torch import nn

from bench.figures import machine, tell
from fedcore.tasks import Context, Evaluated, TorchTask, Weights
from tests.support.memory import resident

if TYPE_CHECKING:
    from collections.abc import Iterable

ROOT = Path(__file__).parents[1]
LAYERS = 8
JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: worker-memory}}
spec:
  rounds: 2
  task: {{entrypoint: "bench.worker_memory:MeasuredTask", parameters: {{width: "{width}", report: "{report}"}}}}
  workload: {{policy: fixed, epochs: 1}}
  quorum: {{percent: 100, roundTimeoutSeconds: 3600}}
  workers: {{replicas: 1}}
"""  # noqa: E501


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
        self._report.write_text(f"{self._before} {resident('VmHWM')}", "ascii")
        return evaluated


def train_alone(path: Path, width: int) -> None:
    """Train the model in ``path`` for a round without FedCore, and print the memory before and at
    the peak.
    """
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
    print(before, resident("VmHWM"))


def measure_worker_memory(megabytes: float) -> dict[str, Any]:
    """Return the peak memory of a worker and of the control, above their imports, in sizes of the
    model.
    """
    width = round((megabytes * 1e6 / 4 / LAYERS) ** 0.5)
    size = 4 * LAYERS * width**2
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        job, report, model = (
            Path(folder) / name for name in ("job.yaml", "report", "model.safetensors")
        )
        job.write_text(JOB.format(width=width, report=report), "utf-8")
        command = [
            sys.executable,
            "-m",
            "fedcore.cli.main",
            "run",
            job,
            "--run-dir",
            Path(folder) / "run",
        ]
        subprocess.run(list(map(str, command)), check=True, cwd=ROOT, env=None, stdout=sys.stderr)
        save_file(make_module(width).state_dict(), model)
        alone = (
            "from pathlib import Path; from bench.worker_memory import train_alone; "
            f"train_alone(Path({str(model)!r}), {width})"
        )
        control = subprocess.run(
            [sys.executable, "-c", alone], check=True, cwd=ROOT, capture_output=True, text=True
        ).stdout
        figures = {
            name: _models(text, size)
            for name, text in (("worker", report.read_text("ascii")), ("alone", control))
        }
    tell(f"worker memory, in models of {megabytes:g} MB: {figures}")
    return {"bench": "worker-memory", "mb": megabytes, **figures, **machine()}


def _models(text: str, size: int) -> float:
    before, peak = map(int, text.split())
    return round((peak - before) / size, 2)
