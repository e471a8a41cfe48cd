"""Measure the memory of a script in a job: ``python -m bench script-memory``.

It is the peak of the proportional set size (PSS) of the script and its worker together, above their
imports, in sizes of the model. The control is the same script, run alone. This process reads the
PSS every few milliseconds, so it can miss a shorter peak.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.harness.job import FEDCORE, WAIT_FOR_ALL, temporary_folder, write_job

if TYPE_CHECKING:
    from collections.abc import Sequence

LAYERS = 8
ROUNDS = 3
SCRIPT = """\
import json, os, sys
from pathlib import Path
import torch
import fedcore

name, width, epochs = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])

def create(width):
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS)))
    return model, getattr(torch.optim, name)(model.parameters(), lr=1e-4), torch.ones(4, width)

def step():
    optimizer.zero_grad()
    model(data).square().mean().backward()
    optimizer.step()

model, optimizer, data = create(8)
step()  # the first step imports more of PyTorch
pids = [os.getpid(), *([os.getppid()] if "FEDCORE_WORKER_INDEX" in os.environ else [])]
lines = [line for pid in pids for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
imports = sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
Path("started.new").write_text(json.dumps([pids, imports]))
Path("started.new").rename("started")

model, optimizer, data = create(width)
for epoch in fedcore.epochs(epochs, model, optimizer, samples=4, evaluate=lambda: {"samples": 4, "loss": model(data).square().mean()}):
    step()
""".replace("LAYERS", str(LAYERS))  # noqa: E501


def measure_script_memory(optimizer: str, megabytes: float) -> dict[str, Any]:
    """Return the peak memory of the script in a job and alone."""
    width = int((megabytes * 1e6 / 4 / LAYERS) ** 0.5)
    model_bytes = 4 * LAYERS * width**2
    arguments = [optimizer, str(width), str(ROUNDS)]
    spec = {
        "rounds": ROUNDS,
        "task": {"script": {"path": "train.py", "args": arguments}},
        "workers": {"replicas": 1},
    }
    with temporary_folder() as folder:
        (folder / "train.py").write_text(SCRIPT, "utf-8")
        write_job(folder / "job.yaml", spec | WAIT_FOR_ALL)
        alone_bytes = _peak_bytes(folder, [sys.executable, "train.py", *arguments])
        # A forked worker would share pages with the coordinator, and its part of them would grow
        # as either writes to them.
        job_bytes = _peak_bytes(folder, [*FEDCORE, "run", "job.yaml", "--no-report", "--no-fork"])
    return {
        "optimizer": optimizer,
        "mb": megabytes,
        "job": round(job_bytes / model_bytes, 2),
        "alone": round(alone_bytes / model_bytes, 2),
    }


def _peak_bytes(folder: Path, command: list[str]) -> int:
    """Run a command that starts the script, and return the peak above the imports."""
    started = folder / "started"
    started.unlink(missing_ok=True)
    pids: list[int] = []
    import_bytes = peak_bytes = 0
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr) as process:
        while process.poll() is None:
            # After its imports, the script names the processes to watch.
            if not pids and started.exists():
                pids, import_bytes = json.loads(started.read_text("ascii"))
            peak_bytes = max(peak_bytes, _proportional_size(pids))
            time.sleep(0.002)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return peak_bytes - import_bytes


def _proportional_size(pids: Sequence[int]) -> int:
    """Return the PSS in bytes of those of the processes that still run."""
    lines: list[str] = []
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            lines += Path(f"/proc/{pid}/smaps_rollup").read_text("ascii").splitlines()
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
