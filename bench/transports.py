"""Measure the bytes and the accuracy of each way to send updates: ``python -m bench bytes``. The control sends complete weights."""

from __future__ import annotations

import json
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from bench.figures import machine, spread, tell
from bench.job import FEDCORE, ROOT
from fedcore.events import UpdateReceived
from fedcore.report.run_directory import EVENTS, read_events


def measure_transports(transports: list[str], *, rounds: int, seeds: int) -> dict[str, Any]:
    """Train examples/numpy.yaml with each transport and seed, and return bytes and accuracy relative to complete weights."""
    runs = {name: [_train(name, seed, rounds) for seed in range(seeds)] for name in ["weights", *transports]}
    results: dict[str, Any] = {}
    for name in transports:
        pairs = list(zip(runs[name], runs["weights"], strict=True))
        results[name] = {
            **spread("ratio", [ours["bytes"] / control["bytes"] for ours, control in pairs], 3),
            **spread("accuracy_points", [100 * (ours["accuracy"] - control["accuracy"]) for ours, control in pairs], 2),
        }
    accuracy = spread("accuracy", [run["accuracy"] for run in runs["weights"]], 4)
    return {"bench": "bytes", "rounds": rounds, "seeds": seeds, "weights": accuracy, **results, **machine()}


def _train(transport: str, seed: int, rounds: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        changes = [f"spec.transport.upload={transport}", f"spec.seed={seed}"]
        words = ["run", ROOT / "examples/numpy.yaml", "--rounds", rounds, "--run-dir", folder, *(f"--set={change}" for change in changes)]
        subprocess.run([*FEDCORE, *map(str, words)], cwd=ROOT, check=True, capture_output=True)
        updates = [event for event in read_events(Path(folder) / EVENTS) if isinstance(event, UpdateReceived) and event.round]
        accuracy = json.loads((Path(folder) / "summary.json").read_text("utf-8"))["metrics"]["accuracy"]
    size = sum(event.bytes for event in updates) / len(updates)
    tell(f"bytes: {transport}, seed {seed}: {size / 1e3:.1f} kB an update, accuracy {accuracy:.4f}")
    return {"bytes": size, "accuracy": accuracy}
