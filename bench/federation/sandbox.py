"""Measure what the sandbox adds to a masked round: ``python -m bench sandbox``.

Three sites run a task that hardly computes, so a round is all overhead. The control is the same job
at sites that have turned the sandbox off, where the task still runs in a child process.
"""

from __future__ import annotations

import re
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

from bench.harness.figures import (
    cpu_seconds,
    family_mb,
    summarize,
    tell,
)
from tests.support.local_federation import HUB, LocalFederation, write_project

_SITES = ("a", "b", "c")
_POLL_SECONDS = 0.2
_JOB_SECONDS = 1800
_SPARE_ROUNDS = 50
"""Keep the workers running until the measurement has ended."""
_TASK = """
import time
import numpy as np
from fedcore.tasks import Trained

class task:
    def __init__(self, context):
        self.size = int(context.parameters["size"])

    def samples(self):
        return 120

    def initial_weights(self, seed):
        return {f"layer{index}": np.zeros(self.size // 10, np.float32) for index in range(10)}

    def train(self, weights, work):
        print(f"began:{time.time()}", flush=True)
        for layer in weights.values():
            layer += 0.001
        return Trained(weights, 120)
"""


class RoundCost(NamedTuple):
    seconds: float
    """The median time from one training to the next."""
    cpu_seconds: float
    """Of the hub and all sites. Other load on the machine disturbs it less."""
    peak_mb: float
    """The memory of one site with all its processes."""


def time_rounds(
    mb: float, rounds: int, *, sandbox: bool, launcher: list[str] | None = None
) -> RoundCost:
    """Run a job at a new hub with three sites, the first of which has the ``launcher``."""
    spec = {
        "rounds": rounds + _SPARE_ROUNDS,
        "task": {"entrypoint": "task:task", "parameters": {"size": str(int(mb * 1e6 / 4))}},
        "workers": {"replicas": len(_SITES)},
    }
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(LocalFederation(Path(folder), _SITES)) as federation,
    ):
        if not sandbox:
            for site in _SITES:
                with Path(folder, site, "site.yaml").open("a") as policy:
                    policy.write("sandbox: {enabled: false}\n")
        if launcher is not None:
            federation.set_launcher(_SITES[0], launcher)
        job = federation.add_job(write_project(Path(folder, "job"), spec, {"task.py": _TASK}))
        for name in HUB, *_SITES:
            federation.start(name)

        # Watch the first site until it has finished the measured rounds.
        undecided = list(_SITES)
        starts: list[float] = []
        cpu_at_round: dict[int, float] = {}
        peak_mb = 0.0
        deadline = time.monotonic() + _JOB_SECONDS
        while len(starts) <= rounds or len(cpu_at_round) < 2:
            if time.monotonic() > deadline:
                raise SystemExit(f"the job did not finish: {job.current_status()}")
            time.sleep(_POLL_SECONDS)
            undecided = [site for site in undecided if not federation.approve(site, job)]
            peak_mb = max(peak_mb, family_mb(federation.processes[_SITES[0]].pid))
            for log in federation.steward(_SITES[0]).state_dir.glob("*/worker*.log"):
                starts = [float(text) for text in re.findall(r"began:([\d.]+)", log.read_text())]
            if starts and len(starts) not in cpu_at_round:
                processes = psutil.Process().children(recursive=True)
                cpu_at_round[len(starts)] = cpu_seconds(process.pid for process in processes)

    first, *_, last = cpu_at_round
    cpu_per_round = (cpu_at_round[last] - cpu_at_round[first]) / (last - first)
    return RoundCost(float(np.median(np.diff(starts))), cpu_per_round, peak_mb)


def measure_sandbox(mb: float, rounds: int, repeats: int) -> dict[str, Any]:
    """Alternate between sites with and without the sandbox, and return the results."""
    pairs = []
    for _ in range(repeats):
        confined = time_rounds(mb, rounds, sandbox=True)
        control = time_rounds(mb, rounds, sandbox=False)
        tell(f"sandbox: {confined}, control {control}")
        comparison = {
            "ratio": confined.seconds / control.seconds,
            "cpu_ratio": confined.cpu_seconds / control.cpu_seconds,
            "extra_mb": confined.peak_mb - control.peak_mb,
        }
        pairs.append(comparison)
    return {"mb": mb, "repeats": repeats, **summarize(pairs)}
