"""The strategy's own process: what only real processes show."""

import inspect
import json
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from fedcore.cli.validate import validate
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.coordinator.strategy import StrategyProcess
from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.server import answer, explain_without_text
from tests.strategy import study
from tests.strategy.test_jobs import check_pooled

ROOT = Path(__file__).parents[2]
FEDCORE = [sys.executable, "-m", "fedcore.cli.main"]


def order(name, **fields):
    return StepOrder(f"{study.__name__}:{name}", **fields)


def write_job(folder, name, **more):
    strategy = {"entrypoint": f"{study.__name__}:{name}", "methods": study.METHODS}
    spec = {
        "task": {"entrypoint": f"{study.__name__}:Regression"},
        "strategy": strategy,
        "rounds": 9,
        "workers": {"replicas": 3},
        **more,
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "fit"},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(json.dumps(job))


@pytest.mark.long
def test_a_job_survives_a_kill_and_resumes_after_a_mistake(tmp_path, monkeypatch):
    write_job(tmp_path, "mistaken")
    command = [*FEDCORE, "run", tmp_path, "--run-dir", tmp_path / "run", "--no-report"]
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("MISTAKE", "exception")
    failed = subprocess.run(
        [*command, "--kill", "coordinator@2"], capture_output=True, text=True, check=False
    )
    assert failed.returncode == 1, failed.stdout + failed.stderr
    assert "ZeroDivisionError at study.py:" in " ".join(failed.stdout.split())
    monkeypatch.delenv("MISTAKE")
    subprocess.run(command, check=True)
    check_pooled(load_file(tmp_path / "run/model.safetensors"), range(3))


EDITED = """
import numpy as np
from fedcore.strategy import FedAvg, Request
from fedcore.tasks import Trained

class Add(FedAvg):
    def start(self, weights):
        return {{"x": np.zeros(1)}}

    def request(self, state, round):
        return Request("train", state, config={{"step": {step}}})

class Task:
    def __init__(self, context):
        pass

    def samples(self):
        return 1

    def train(self, weights, work):
        return Trained({{"x": weights["x"] + work.config["step"]}}, 1)
"""


@pytest.mark.long
def test_a_local_run_notices_an_edit_and_makes_the_next_request_again(tmp_path):
    for rounds, step in ((2, 1), (5, 100)):
        (tmp_path / "edited.py").write_text(EDITED.format(step=step))
        own = {
            "task": {"entrypoint": "edited:Task"},
            "strategy": {"entrypoint": "edited:Add"},
            "workers": {"replicas": 1},
        }
        write_job(tmp_path, "", rounds=rounds, **own)
        subprocess.run(
            [*FEDCORE, "run", tmp_path, "--run-dir", tmp_path / "run", "--no-report"], check=True
        )
    assert load_file(tmp_path / "run/model.safetensors")["x"] == 2 * 1 + 3 * 100


@pytest.mark.integration
def test_validate_refuses_single_replies_with_secure_aggregation(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    write_job(tmp_path, "Collect", security={"secureAggregation": {"mode": "required"}})
    assert validate([tmp_path]) == 2
    assert (
        "a strategy that needs each reply cannot be used with secure aggregation"
        in capsys.readouterr().err
    )


@pytest.mark.long
def test_a_hang_is_located(monkeypatch):
    monkeypatch.setenv("FEDCORE_JOB_DIR", str(ROOT))
    process = StrategyProcess(order("Hangs").entrypoint, None)
    try:
        process.call(order("Empty"), [])  # the imports must not count
        head, _ = process.call(order("Hangs", timeout_seconds=0.1), [])
    finally:
        process.close()
    line = inspect.getsourcelines(study.Hangs)[1] + 2
    assert head == {
        "error": f"still running at study.py:{line} in start after 0.1 s (strategy.timeoutSeconds)"
    }


@pytest.mark.long
def test_a_process_that_dies_is_replaced_once(monkeypatch):
    monkeypatch.setenv("FEDCORE_JOB_DIR", str(ROOT))
    process = StrategyProcess(order("Exits").entrypoint, None)
    try:
        with pytest.raises(StrategyFailedError, match="process died twice"):
            process.call(order("Exits"), [])
    finally:
        process.close()


@pytest.mark.integration
def test_a_separate_process_serves_one_coordinator_after_another(tmp_path):
    path = tmp_path / "s"
    with subprocess.Popen(
        [*FEDCORE, "strategy", order("Empty").entrypoint, "--socket", path, "--job-dir", ROOT]
    ) as sidecar:
        try:
            for _ in range(2):
                process = StrategyProcess("", path)
                head, files = process.call(order("Empty"), [])
                process.close()
                assert (head["results"], files[-1]) == (["answer.txt"], b"42")
        finally:
            sidecar.terminate()
    assert sidecar.returncode == 0


def test_a_sidecar_keeps_the_text_of_an_error_in_its_log(tmp_path, capsys):
    (tmp_path / "leaky_strategy.py").write_text("def create(context):\n    int('row 7')\n")
    head = asdict(StepOrder("leaky_strategy:create"))
    assert "row 7" in answer(head, [], tmp_path)[0]["error"]
    capsys.readouterr()
    error = answer(head, [], tmp_path, describe=explain_without_text)[0]["error"]
    assert error.startswith("ValueError at leaky_strategy.py:2 in create")
    assert "row 7" not in error
    assert "row 7" in capsys.readouterr().err
