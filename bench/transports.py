"""Measure the bytes and the accuracy of each way to send updates: ``python -m bench bytes``.

The control sends complete weights.
"""

from __future__ import annotations

import resource
import subprocess
import tempfile
from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING, Any

from bench.figures import machine, spread, tell
from bench.job import FEDCORE, ROOT
from fedcore.protocol.events import (
    Event,
    RoundClosed,
    RunFinished,
    UpdateReceived,
    VersionEvaluated,
)
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from collections.abc import Mapping

UNEQUAL = {
    "workers.replicas": 100,
    "quorum.workersPerRound": 10,
    "task.parameters.partition": "dirichlet(0.1)",
}
"""Fields of a job in which each round asks 10 of 100 workers, most of whom have few of the
digits."""
_FEDAVG = {
    "aggregation.serverOptimizer": "fedavgm",
    "aggregation.parameters.momentum": 0,
    "aggregation.parameters.learningRate": 0.3,
}
"""FedAvg with the rate that `bench.optimizers` finds best for it."""


def measure_transports(
    transports: list[str], *, rounds: int, seeds: int, downloads: bool
) -> dict[str, Any]:
    """Train with each transport, and return bytes and accuracy relative to complete weights.

    The job is `UNEQUAL`, with a process for each worker. With ``downloads`` it is
    examples/numpy.yaml, and both directions are compressed: a worker can download a step only if it
    took part in the last round.
    """
    runs = {
        name: [_train(name, seed, rounds, downloads=downloads) for seed in range(seeds)]
        for name in ["weights", *transports]
    }
    results: dict[str, Any] = {}
    for name in transports:
        pairs = list(zip(runs[name], runs["weights"], strict=True))
        results[name] = {
            **spread("ratio", [ours["up"] / control["up"] for ours, control in pairs], 3),
            **spread(
                "download_ratio", [ours["down"] / control["down"] for ours, control in pairs], 3
            ),
            **spread(
                "accuracy_points",
                [100 * (ours["accuracy"] - control["accuracy"]) for ours, control in pairs],
                2,
            ),
            **spread("round_s", [ours["round_s"] for ours in runs[name]]),
        }
    control = spread("accuracy", [run["accuracy"] for run in runs["weights"]], 4) | spread(
        "control_s", [run["round_s"] for run in runs["weights"]]
    )
    # Of the largest process.
    peak_mb = round(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024 / 1e6)
    return {
        "bench": "bytes",
        "rounds": rounds,
        "seeds": seeds,
        "weights": control,
        **results,
        "peak_mb": peak_mb,
        **machine(),
    }


def train_example(fields: dict[str, Any]) -> list[Event]:
    """Run examples/numpy.yaml with these fields of its spec, by path, and return its events."""
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        changes = (f"--set=spec.{path}={value}" for path, value in fields.items())
        command = [
            *FEDCORE,
            "run",
            "examples/numpy.yaml",
            "--no-report",
            "--run-dir",
            folder,
            *changes,
        ]
        done = subprocess.run(
            command, cwd=ROOT, check=False, capture_output=True, text=True, timeout=900
        )
        if done.returncode:
            raise SystemExit(f"the run did not succeed: {done.stderr[-2000:]}")
        return list(read_events(Path(folder) / EVENTS))


def _train(transport: str, seed: int, rounds: int, *, downloads: bool) -> dict[str, float]:
    job: Mapping[str, object] = (
        {"transport.download": "weights" if transport.startswith("fixed") else transport}
        if downloads
        else UNEQUAL | _FEDAVG
    )
    events = train_example(
        {
            **job,
            "transport.upload": transport,
            "seed": seed,
            "rounds": rounds,
            "quorum.percent": 100,
            "workload.policy": "fixed",
        }
    )
    found = {
        "up": mean(event.bytes for event in events if isinstance(event, UpdateReceived)),
        "down": next(event.bytes_sent or 0 for event in events if isinstance(event, RunFinished)),
        "round_s": median(event.duration_s for event in events if isinstance(event, RoundClosed)),
        "accuracy": [
            event.metrics["accuracy"] for event in events if isinstance(event, VersionEvaluated)
        ][-1],
    }
    tell(
        f"bytes: {transport}, seed {seed}: {found['up'] / 1e3:.1f} kB an update, accuracy "
        f"{found['accuracy']:.4f}"
    )
    return found
