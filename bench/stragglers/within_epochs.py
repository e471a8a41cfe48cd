"""What it gains and costs to let scripts and trainers stop within an epoch."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from statistics import median
from typing import Any

from bench.harness.job import run_job, temporary_folder

SCRIPTS = Path(__file__).parent / "scripts"
_ROUNDS = 6
_TIMED_ROUNDS = 3
"""Each has 1,000 steps."""
_STEP_SECONDS = "0.05,0.05,0.25"
_WORKLOADS: dict[str, dict[str, Any]] = {
    "epochs": {},
    "steps": {"steps": 1000},
    "balanced": {"policy": "balanced"},
}


def measure_trainers() -> dict[str, Any]:
    """Return the median round of ``balanced`` over that of ``fixed``, for each trainer.

    One of three sites is five times slower, and a round has one epoch.
    """
    results = {}
    for framework in ("transformers", "lightning"):
        seconds = {policy: _time_rounds(framework, policy) for policy in ("fixed", "balanced")}
        results[framework] = seconds | {"ratio": round(seconds["balanced"] / seconds["fixed"], 3)}
    return {"ratio": max(result["ratio"] for result in results.values()), **results}


def _time_rounds(framework: str, policy: str) -> float:
    spec = {
        "rounds": _ROUNDS,
        "task": {"script": {"path": "trainer.py", "args": [framework, _STEP_SECONDS, "{index}"]}},
        "workers": {"replicas": 3},
        "workload": {"policy": policy},
    }
    with temporary_folder() as folder:
        shutil.copy(SCRIPTS / "trainer.py", folder)
        run_job(folder, spec)
        lines = (folder / "run/events.jsonl").read_text("utf-8").splitlines()
    closed = [event for event in map(json.loads, lines) if event["event"] == "round_closed"]
    return float(median(event["duration_s"] for event in closed))


def measure_step_overhead(repeats: int) -> dict[str, Any]:
    """Return the duration of a step inside `fedcore.batches`, over that of the script alone."""
    seconds: dict[str, list[float]] = {name: [] for name in ["alone", *_WORKLOADS]}
    for _ in range(repeats):
        for name, durations in seconds.items():
            durations += _time_steps(_WORKLOADS.get(name))  # noqa: PLW2901 - extends the list
    alone = median(seconds["alone"])
    ratios = {name: round(median(seconds[name]) / alone, 3) for name in _WORKLOADS}
    return {"ratio": max(ratios.values()), "alone_ms": round(1000 * alone, 2), **ratios}


def _time_steps(workload: dict[str, Any] | None) -> list[float]:
    """Return the mean step of each epoch, in a job with this workload, or else alone."""
    with temporary_folder() as folder:
        script = shutil.copy(SCRIPTS / "timed_steps.py", folder)
        arguments = [str(_TIMED_ROUNDS), str(folder / "seconds.json")]
        if workload is None:
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            subprocess.run([sys.executable, script, *arguments], check=True, env=environment)
        else:
            spec = {
                "rounds": _TIMED_ROUNDS,
                "task": {"script": {"path": "timed_steps.py", "args": arguments}},
                "workers": {"replicas": 1},
                "workload": workload,
            }
            run_job(folder, spec)
        return list(json.loads((folder / "seconds.json").read_text("utf-8")))
