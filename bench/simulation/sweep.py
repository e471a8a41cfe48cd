"""The time of a sweep of 30 small PyTorch simulations, relative to a loop of ``fedcore run``.

The loop writes no reports. Half of it runs before the sweep and half after it, so that a change in
the machine's load affects both alike.
"""

from __future__ import annotations

import csv
import os
import subprocess
import sys
import time
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

_PROJECT = Path(__file__).with_name("sweep_project")
_FEDCORE = (sys.executable, "-m", "fedcore.cli.main")
_RATES = ("0.01", "0.02", "0.05", "0.1", "0.2", "0.5")
_SEEDS = range(5)
_RATE_FIELD = "spec.task.parameters.rate"


def measure_sweep(flower: Path | None) -> dict[str, Any]:
    """Return the times and their ratios. ``flower`` is a Python for three of the simulations."""
    cases = list(product(_RATES, _SEEDS))
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        loop_seconds = sum(_time_run(folder, *case) for case in cases[::2])
        sweep_seconds = _time_sweep(folder / "sweep", ",".join(_RATES), f"0-{_SEEDS[-1]}")
        loop_seconds += sum(_time_run(folder, *case) for case in cases[1::2])

        swept = [Path(row["run_dir"]) for row in _read_rows(folder / "sweep/runs.csv")]
        looped = [folder / f"{rate}-{seed}" for rate, seed in cases]
        if list(map(_read_model, swept)) != list(map(_read_model, looped)):
            raise SystemExit("the sweep's models differ from those of single runs")
        updates = _read_rows(swept[0] / "updates.csv")
        result = {
            "ratio": round(sweep_seconds / loop_seconds, 3),
            "sweep_s": round(sweep_seconds, 1),
            "loop_s": round(loop_seconds, 1),
            "training_s": round(sum(float(update["train_s"]) for update in updates), 2),
        }
        if flower is not None:
            own_seconds = _time_sweep(folder / "three", _RATES[0], "0-2")
            script = _PROJECT / "task.py"
            flower_seconds = sum(_time(flower, script, _RATES[0], seed) for seed in range(3))
            result["ratio_to_flower"] = round(own_seconds / flower_seconds, 3)
    return result


def _time_run(folder: Path, rate: str, seed: int) -> float:
    options = [f"--set={_RATE_FIELD}={rate}", f"--seed={seed}", f"--run-dir={folder}/{rate}-{seed}"]
    return _time(*_FEDCORE, "run", _PROJECT, "--simulate", "--no-report", "--quiet", *options)


def _time_sweep(folder: Path, rates: str, seeds: str) -> float:
    options = [f"--grid={_RATE_FIELD}={rates}", f"--seeds={seeds}", f"--output={folder}"]
    return _time(*_FEDCORE, "sweep", _PROJECT, "--simulate", *options)


def _time(*command: object) -> float:
    environment = os.environ | {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    began = time.monotonic()
    subprocess.run(list(map(str, command)), env=environment, stdout=sys.stderr, check=True)
    return time.monotonic() - began


def _read_rows(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text("utf-8").splitlines()))


def _read_model(run_dir: Path) -> bytes:
    return (run_dir / "model.safetensors").read_bytes()
