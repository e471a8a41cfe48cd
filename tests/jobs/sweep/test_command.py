"""``fedcore sweep`` with real runs of one worker."""

import json
import os
import shlex
import sys

import pytest

from support import warm
from support.limits import HANG_SECONDS

pytestmark = pytest.mark.slow

TASK = '''
"""One number that grows by (seed + 1) * step per round, and is also the accuracy."""
import atexit, os, signal
from pathlib import Path

import numpy as np

from fedcore.tasks import Evaluated, InvalidParameterError, Parameters, Trained, checked_by


class Counter:
    def __init__(self, context):
        self.step = (context.seed + 1) * Parameters(context.parameters).number("step", 1, at_least=0)
        self.state_dir = context.state_dir

    def samples(self):
        return 1

    eval_samples = samples

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        if not self.step:
            raise InvalidParameterError("step", "0", "a step that moves")
        if work.round == 2 and (request := next(Path().glob("interrupt-*"), None)):
            request.unlink()
            lock = next(folder / "runner.lock" for folder in self.state_dir.parents if (folder / "runner.lock").exists())
            if request.name == "interrupt-after-the-end":
                atexit.register(os.kill, int(lock.read_text()), signal.SIGINT)
            else:
                os.kill(int(lock.read_text()), signal.SIGINT)
                os._exit(1)
        return Trained({"w": weights["w"] + self.step}, 1)

    def evaluate(self, weights):
        return Evaluated(1, {"accuracy": float(weights["w"][0])})


task = checked_by(Counter)(lambda context: Counter(context))
'''  # noqa: E501
JOB = """
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: counter}
spec:
  rounds: 3
  task: {entrypoint: "counter:task"}
  evaluation: {metric: accuracy, target: 0.5}
  workload: {policy: fixed}
  workers: {replicas: 1}
"""
STEP = "spec.task.parameters.step"


@pytest.fixture
def fedcore(tmp_path):
    (tmp_path / "counter.py").write_text(TASK)
    (tmp_path / "job.yaml").write_text(JOB)
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("FEDCORE_")
    }
    command = [sys.executable, "-P", "-m", "fedcore.cli.main"]
    return lambda *words: warm.run(
        [*command, *words],
        cwd=tmp_path,
        env=environment,
        text=True,
        capture_output=True,
        timeout=HANG_SECONDS,
    )


def test_an_invalid_value_is_found_before_anything_starts(fedcore, tmp_path):
    done = fedcore("sweep", "job.yaml", "--grid", f"{STEP}=1,-1")
    assert done.returncode == 2
    assert f"--grid {STEP}: '-1' is not allowed" in done.stderr
    assert not (tmp_path / "sweeps").exists()


def test_runs_cannot_share_a_location_in_a_bucket(fedcore):
    done = fedcore(
        "sweep",
        "job.yaml",
        "--grid",
        f"{STEP}=1,2",
        "--set",
        "spec.coordinator.checkpoint.url=s3://bucket/run",
    )
    assert done.returncode == 2
    assert "the location of a single run" in done.stderr


def test_a_sweep_is_interrupted_resumed_and_extended(fedcore, tmp_path):
    folder = tmp_path / "sweeps/counter"
    (tmp_path / "interrupt-in-a-round").touch()
    done = fedcore("sweep", "job.yaml", "--grid", f"{STEP}=0.125", "--seeds", "2")
    assert done.returncode == 130, done.stderr
    _, *resume = shlex.split(done.stderr.splitlines()[-1].removeprefix("To resume the sweep: "))

    (tmp_path / "interrupt-after-the-end").touch()
    done = fedcore(*resume)
    assert done.returncode == 130, done.stderr
    (first,) = folder.glob("runs/*/events.jsonl")
    events = first.read_text()
    assert '"coordinator_resumed"' in events
    assert '"Succeeded"' in events

    done = fedcore("sweep", "job.yaml", "--grid", f"{STEP}=0,0.125", "--seeds", "2")
    assert done.returncode == 1, done.stderr
    assert first.read_text() == events
    assert done.stderr.count("has failed") == 2

    _, command, pattern = shlex.split(
        done.stdout.splitlines()[-1].removeprefix("To see the results: ")
    )
    done = fedcore(command, *sorted(tmp_path.glob(pattern)), "--json")
    assert done.returncode == 0, done.stderr
    settings = {
        setting["name"]: setting["results"] for setting in json.loads(done.stdout)["settings"]
    }
    assert settings["step 0"] == {}
    moving = settings["step 0.125"]
    assert moving["accuracy (mean of sites)"]["mean"] == (3 * 0.125 + 2 * 0.25) / 2, (
        "the second seed stops at the target"
    )
    assert moving["best accuracy"] == moving["accuracy (mean of sites)"]
    assert moving["rounds to target"] == {"mean": 2, "std": None, "n": 1}
