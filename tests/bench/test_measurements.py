"""The figures that docs/explanation/experiments.md records, measured again: accuracy and spread,
never seconds.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.limits import HANG_SECONDS

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
FEDCORE = str(Path(sys.executable).with_name("fedcore"))


def bench(module, *arguments):
    command = [sys.executable, "-m", "bench", module, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=3000)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.timeout(1800)
def test_balancing_reaches_the_accuracy_of_waiting_sooner_and_is_fair_to_slow_sites():
    found = bench("stragglers", "--virtual", "balanced", "--scenario", "own-digits", "--seeds", "1")
    assert found["ratio"] <= 0.35
    waiting, balanced = found["scenarios"]["own-digits"].values()
    assert balanced["slow_same_rounds"] >= waiting["slow_same_rounds"] - 0.02


def test_balancing_is_stable_in_federations_in_which_scaled_deltas_diverge():
    rules = ["--rule", "balanced", "--rule", "scaled-deltas"]
    found = bench("stability", "--regressions", "8", "--transformers", "0", *rules)["linear"]
    assert found["scaled-deltas"]["diverged"] > 0
    assert found["balanced"]["diverged"] == 0


@pytest.mark.parametrize("code", [[], ["--script"]], ids=["task", "script"])
def test_stragglers_runs_real_jobs(code):
    options = [
        *code,
        "--scenario",
        "iid",
        "--seeds",
        "1",
        "--rounds",
        "3",
        "--epoch-seconds",
        "0.3",
    ]
    found = bench("stragglers", *options)["scenarios"]["iid"]
    assert found["balanced"]["slow_same_rounds"] > 0.5


def test_the_main_job_and_a_script_of_its_own_agree(tmp_path):
    run_dir = tmp_path / "run"
    command = [
        FEDCORE,
        "run",
        str(ROOT / "examples" / "mnist.yaml"),
        "--run-dir",
        str(run_dir),
        "--json",
        "-q",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr
    accuracy = json.loads(done.stdout)["metrics"]["accuracy"]
    assert accuracy >= 0.97
    script = subprocess.run(
        [sys.executable, str(ROOT / "examples" / "evaluate.py"), str(run_dir)],
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert script.returncode == 0, script.stderr
    assert f"{accuracy:.4f}" in script.stdout or f"{accuracy:.2%}" in script.stdout, script.stdout


def test_the_numpy_job_needs_no_torch(tmp_path):
    """Without PyTorch: importing it is made to fail, in every process of the run."""
    block = tmp_path / "site"
    for name in ("torch", "torchvision"):
        (block / name).mkdir(parents=True)
        (block / name / "__init__.py").write_text("raise ImportError('not installed')\n")
    command = [
        FEDCORE,
        "run",
        str(ROOT / "examples" / "numpy.yaml"),
        "--run-dir",
        str(tmp_path / "run"),
        "--json",
        "-q",
    ]
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        env={**os.environ, "PYTHONPATH": str(block)},
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["metrics"]["accuracy"] >= 0.9
