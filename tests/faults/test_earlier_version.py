"""Workers and run directories of an earlier commit either work, or are refused with both versions named."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from fedcore.auth.tokens import make_token
from fedcore.version import build_version
from support.coordinator import KEY, start_coordinator, stop_coordinator
from support.programs import leave_out
from support.runs import JOB, TASK

pytestmark = pytest.mark.long

COMMIT = "b657014"
OPTIONS = {
    "plain": {},
    "server optimizer": {"aggregation": {"algorithm": "fedadam"}},
    "quantized": {"transport": {"upload": "int8"}},
    "simulated": {"simulation": {"clients": 6}},
    "secure": {"security": {"secureAggregation": {"mode": "required"}}},
}


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    """The environment in which ``python -m fedcore.cli.main`` is the earlier version."""
    folder = tmp_path_factory.mktemp("earlier")
    archive = subprocess.run(["git", "archive", COMMIT, "fedcore"], cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if archive.returncode:
        leave_out(f"this checkout lacks the commit {COMMIT}")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=folder, check=True)
    return os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{TASK.parent}"}


def start(folder, environment, *words):
    command = [sys.executable, "-P", "-m", "fedcore.cli.main", *map(str, words)]
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def job(options):
    return json.dumps(JOB | {"spec": JOB["spec"] | {"task": {"entrypoint": "drift_task:task", "parameters": {"seconds": "0"}}} | options})


def run(folder, environment, name, *words):
    process = start(folder, environment or os.environ | {"PYTHONPATH": str(TASK.parent)}, "run", "job.yaml", "--run-dir", name, *words)
    return process.communicate(timeout=120)[0], process.returncode


def assert_names_both_versions(output):
    assert build_version() in output
    assert "FedCore 0.1.0" in output.replace(build_version(), "")


@pytest.mark.parametrize("name", OPTIONS)
def test_its_workers(tmp_path, earlier, name):
    coordinator = start_coordinator(tmp_path, job(OPTIONS[name]))
    workers = []
    try:
        for index in range(3):
            (tmp_path / f"{index}.token").write_text(make_token(KEY, index, 1))
            words = ["--coordinator", coordinator.url, "--index", index, "--token-file", f"{index}.token", "--state-dir", "state"]
            workers.append(start(tmp_path, earlier, "worker", "--entrypoint", "drift_task:task", *words))
        outputs = [worker.communicate(timeout=120)[0] for worker in workers]
        if name == "secure":
            assert_names_both_versions(outputs[0])
            return
        assert coordinator.process.wait(timeout=60) == 0, outputs
    finally:
        stop_coordinator(coordinator)
        for worker in workers:
            worker.kill()
    assert run(tmp_path, None, "current", "--no-report")[1] == 0
    mixed, current = (load_file(tmp_path / folder / "model.safetensors")["w"] for folder in ("run", "current"))
    assert abs(mixed - current).max() < 1e-5


def test_its_run_directory(tmp_path, earlier):
    (tmp_path / "job.yaml").write_text(job({}))
    assert run(tmp_path, earlier, "run", "--rounds", 2, "--no-report")[1] == 0
    before = {path: path.read_bytes() for path in tmp_path.glob("run/**/*.*") if path.suffix != ".lock"}
    output, exit_code = run(tmp_path, None, "run")
    assert exit_code == 2
    assert_names_both_versions(output)
    assert {path: path.read_bytes() for path in before} == before
