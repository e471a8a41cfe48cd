"""Measure the memory of a script in a job: ``python -m bench script-memory``.

It is the peak of the proportional set size (PSS) of the script and its worker together, above their
imports, in sizes of the model. The control is the same script, run alone. This process reads the
PSS every few milliseconds, so it can miss a shorter peak.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.figures import machine, tell

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).parents[1]
LAYERS = 8
MEMORY_ROUNDS, TIMED_ROUNDS, TIMED_PAIRS = 3, 8, 3
SCRIPT = """\
import json, os, sys, time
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
times = []
for epoch in fedcore.epochs(epochs, model, optimizer, samples=4, evaluate=lambda: {"samples": 4, "loss": model(data).square().mean()}):
    times.append(time.monotonic())
    step()
Path("times").write_text(json.dumps(times))
""".replace("LAYERS", str(LAYERS))  # noqa: E501


def measure_script_memory(
    sgd_megabytes: float, adamw_megabytes: float, against: Path | None
) -> dict[str, Any]:
    """Return the peaks for both optimizers, and ``extra_models``: the most that a job adds to the
    script alone.

    With another checkout, ``round_ratio`` is the duration of a round of the AdamW script, relative
    to the same round there.
    """
    result: dict[str, Any] = {"bench": "script-memory"}
    for optimizer, megabytes in (("SGD", sgd_megabytes), ("AdamW", adamw_megabytes)):
        peaks = {
            "alone": _peak(optimizer, megabytes, in_job=False),
            "job": _peak(optimizer, megabytes, in_job=True),
        }
        tell(f"{optimizer}, in models of {megabytes:g} MB: {peaks}")
        result[optimizer.lower()] = {"mb": megabytes, **peaks}
    result["extra_models"] = round(
        max(result[name]["job"] - result[name]["alone"] for name in ("sgd", "adamw")), 2
    )
    if against is not None:
        pairs = [
            [_round_seconds(adamw_megabytes, checkout) for checkout in (ROOT, against.resolve())]
            for _ in range(TIMED_PAIRS)
        ]
        result["round_seconds"] = [[round(seconds, 3) for seconds in pair] for pair in pairs]
        result["round_ratio"] = round(statistics.median(own / other for own, other in pairs), 2)
    return result | machine()


def _peak(optimizer: str, megabytes: float, *, in_job: bool) -> float:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as name:
        folder, imports, peak = Path(name), 0, 0
        pids: list[int] = []
        process = _start(folder, optimizer, megabytes, MEMORY_ROUNDS, ROOT, in_job=in_job)
        while process.poll() is None:
            if not pids and (folder / "started").exists():
                pids, imports = json.loads((folder / "started").read_text("ascii"))
            peak = max(peak, _proportional_size(pids))
            time.sleep(0.002)
        _wait(process)
    return round((peak - imports) / (4 * LAYERS * _width(megabytes) ** 2), 2)


def _round_seconds(megabytes: float, checkout: Path) -> float:
    """Return the median time from one step of the script to the next, which includes
    an evaluation.
    """
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as name:
        _wait(_start(Path(name), "AdamW", megabytes, TIMED_ROUNDS, checkout, in_job=True))
        times: list[float] = json.loads((Path(name) / "times").read_text("ascii"))
    # The first round starts without an optimizer's state.
    return statistics.median(end - start for start, end in pairwise(times[1:]))


def _start(
    folder: Path, optimizer: str, megabytes: float, rounds: int, checkout: Path, *, in_job: bool
) -> subprocess.Popen[bytes]:
    arguments = [optimizer, str(_width(megabytes)), str(rounds)]
    spec = {
        "rounds": rounds,
        "task": {"script": {"path": "train.py", "args": arguments}},
        "workload": {"policy": "fixed", "epochs": 1},
        "quorum": {"percent": 100, "roundTimeoutSeconds": 3600},
        "workers": {"replicas": 1},
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "script-memory"},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(json.dumps(job), "utf-8")
    (folder / "train.py").write_text(SCRIPT, "utf-8")
    # A forked worker would share pages with the coordinator, and its part of them would grow as
    # either writes to them.
    run = [
        "-m",
        "fedcore.cli.main",
        "run",
        "job.yaml",
        "--run-dir",
        "run",
        "--no-report",
        "--no-fork",
    ]
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *(run if in_job else ["train.py", *arguments])]
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr)


def _wait(process: subprocess.Popen[bytes]) -> None:
    if process.wait():
        raise subprocess.CalledProcessError(process.returncode, process.args)


def _width(megabytes: float) -> int:
    return int((megabytes * 1e6 / 4 / LAYERS) ** 0.5)


def _proportional_size(pids: Sequence[int]) -> int:
    """Return the PSS in bytes of those of the processes that still run."""
    lines: list[str] = []
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            lines += Path(f"/proc/{pid}/smaps_rollup").read_text("ascii").splitlines()
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
