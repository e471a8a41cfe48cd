"""Measure how long a script stands still between rounds: ``python -m bench standstill``.

Two scripts each take one step of AdamW in a round. The standstill lasts from the end of a step to
the beginning of the next. Meanwhile, this process follows the anonymous memory of a worker.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from bench.harness.checkouts import using_checkout
from bench.harness.figures import summarize, tell
from bench.harness.job import FEDCORE, ROOT, temporary_folder, write_job

_LAYERS = 32
_ROUNDS = 7
_SCRIPT = """\
import json, os, sys, time
from pathlib import Path
import torch
import fedcore

index, layers, width, epochs, evaluates = map(int, sys.argv[1:])
if index == 0:
    Path("worker.new").write_text(str(os.getppid()))
    Path("worker.new").rename("worker")
model = torch.nn.ModuleList(torch.nn.Linear(width, width, bias=False) for _ in range(layers))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
inputs = torch.randn(1, width, generator=torch.Generator().manual_seed(index))

def evaluate():
    return {"samples": 1, "loss": model[0](inputs).square().mean()}

steps = []
options = {"samples": 1000 + 234 * index, "evaluate": evaluate if evaluates else None}
for epoch in fedcore.epochs(epochs, model, optimizer, **options):
    began = time.monotonic()
    sum(layer(inputs).square().mean() for layer in model).backward()
    optimizer.step()
    optimizer.zero_grad()
    steps.append((began, time.monotonic()))
Path(f"steps-{index}").write_text(json.dumps(steps))
"""


def measure_standstill(
    megabytes: float, repeats: int, checkout: Path | None, *, evaluates: bool
) -> dict[str, Any]:
    """Return the standstill and the worker's memory, and the ratio to another checkout's."""
    runs = []
    for _ in range(repeats):
        ours = _run(ROOT, megabytes, evaluates=evaluates)
        if checkout is not None:
            theirs = _run(checkout, megabytes, evaluates=evaluates)
            ours |= {f"other_{name}": value for name, value in theirs.items()}
            ours["ratio"] = ours["standstill_s"] / theirs["standstill_s"]
        tell(f"standstill: {ours}")
        runs.append(ours)
    return {"mb": megabytes, "evaluates": evaluates, "repeats": repeats, **summarize(runs)}


def _run(checkout: Path, megabytes: float, *, evaluates: bool) -> dict[str, float]:
    width = int((megabytes * 1e6 / 4 / _LAYERS) ** 0.5)
    arguments = ["{index}", str(_LAYERS), str(width), "{epochs}", str(int(evaluates))]
    spec = {
        "rounds": _ROUNDS,
        "task": {"script": {"path": "train.py", "args": arguments}},
        "quorum": {"percent": 100},
        "workers": {"replicas": 2},
    }
    with temporary_folder() as folder, using_checkout(checkout):
        (folder / "train.py").write_text(_SCRIPT, "utf-8")
        write_job(folder / "job.yaml", spec)
        # A forked worker would begin with the memory of the command.
        command = [*FEDCORE, "run", "job.yaml", "--no-report", "--no-fork", "--quiet"]
        with subprocess.Popen(command, cwd=folder, stdout=sys.stderr) as process:
            worker_bytes = _follow_worker(process, folder / "worker")
        if process.returncode:
            raise SystemExit("the job did not succeed")
        steps = json.loads((folder / "steps-0").read_text("ascii"))
    return {
        "standstill_s": median(later[0] - earlier[1] for earlier, later in pairwise(steps)),
        "step_s": median(end - start for start, end in steps),
        "worker_models": worker_bytes / (megabytes * 1e6),
    }


def _follow_worker(process: subprocess.Popen[bytes], pid_file: Path) -> int:
    """Return by how many bytes a worker's anonymous memory grows once its script has started."""
    sizes = []
    while process.poll() is None:
        with suppress(OSError, IndexError):  # the worker has yet to start, or has ended
            status = Path(f"/proc/{pid_file.read_text('ascii')}/status").read_text("ascii")
            kibibytes = status.split("RssAnon:")[1].split()[0]
            sizes.append(1024 * int(kibibytes))
        time.sleep(0.02)
    return max(sizes) - sizes[0] if sizes else 0
