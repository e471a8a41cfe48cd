"""Measure a site behind a real Slurm: ``python -m bench slurm``. It needs root and apt.

The share is that of a site which trains for a tenth of each round. Rounds of three hours become
one minute, so the default ``idleSeconds`` become two. The control never gives its allocation back.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import bench.outages
from bench.federation.sandbox import time_rounds
from bench.harness.figures import summarize, tell
from bench.harness.job import SECURE, temporary_folder
from tests.support.local_federation import HUB, LocalFederation, write_project
from tests.support.slurm import Slurm

_SMALL, *_ = _SITES = ("a", "b", "c")
_STEPS = "60,600,600"
_STEP_SECONDS = 0.1
_IDLE_SECONDS = 2
_JOB_SECONDS = 900
_POLL_SECONDS = 0.5


def measure_slurm(mb: float, repeats: int) -> dict[str, Any]:
    """Return the share of a job for which a small site holds a node, and the cost of a round."""
    with closing(Slurm()) as slurm:
        os.environ.update(slurm.variables)
        shares = {
            "held": _measure_share(slurm, _IDLE_SECONDS),
            "held_without_release": _measure_share(slurm, _JOB_SECONDS),
        }
        pairs = []
        for _ in range(repeats):
            launched = time_rounds(mb, 2, sandbox=True, launcher=["srun"])
            control = time_rounds(mb, 2, sandbox=True)
            tell(f"slurm: {launched}, control {control}")
            pairs.append({"ratio": launched.seconds / control.seconds})
    return {**shares, "mb": mb, "repeats": repeats, **summarize(pairs)}


def _measure_share(slurm: Slurm, idle_seconds: float) -> float:
    """Return the share of a job, from its approval to its end, for which the node was held."""
    script = {"path": "train.py", "args": ["{index}", _STEPS, str(_STEP_SECONDS)]}
    spec = {"rounds": 3, "task": {"script": script}, "workers": {"replicas": len(_SITES)}, **SECURE}
    files = {"train.py": Path(bench.outages.__file__).with_name("train.py").read_text("utf-8")}
    with temporary_folder() as folder, closing(LocalFederation(folder, _SITES)) as federation:
        federation.set_launcher(_SMALL, ["srun"], idleSeconds=idle_seconds)
        job = federation.add_job(write_project(folder / "job", spec, files))
        for name in HUB, *_SITES:
            federation.start(name)

        undecided = list(_SITES)
        was_running = []
        deadline = time.monotonic() + _JOB_SECONDS
        while not job.current_status().has_ended:
            if time.monotonic() > deadline:
                raise SystemExit(f"the job does not end: {job.current_status()}")
            undecided = [site for site in undecided if not federation.approve(site, job)]
            if not undecided:
                was_running.append(bool({"RUNNING", "COMPLETING"} & {*slurm.list_states()}))
            time.sleep(_POLL_SECONDS)
        if job.current_status().phase != "Succeeded":
            raise SystemExit(f"the job has failed: {job.current_status()}")
    slurm.run("scancel", f"--user={os.getuid()}")
    share = sum(was_running) / len(was_running)
    tell(f"slurm: with idleSeconds {idle_seconds}, the node was held for {share:.2f} of the job")
    return round(share, 3)
