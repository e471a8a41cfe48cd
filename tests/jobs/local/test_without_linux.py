"""Real jobs without the calls that only Linux has, and what stands in for them."""

import errno
import fcntl
import os
import resource
import shutil
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path

import pytest

from fedcore._util.files.sync import sync_file
from fedcore._util.process.launcher import Command, Launcher
from fedcore.http_server.limits import raise_file_limit
from support.runs import hold, release

ROOT = Path(__file__).parents[3]
SUPPORT = ROOT / "tests/support"
LARGE = """
import numpy as np
from steps_task import Steps

class Large(Steps):
    def initial_weights(self, seed):
        return {"w": np.zeros(VALUES, np.float32)}

def task(context):
    import fcntl, os
    assert not hasattr(fcntl, "F_SETLEASE") and not hasattr(os, "fdatasync")
    return Large(context.index)
"""


@pytest.fixture
def runs(runs):
    runs.cold = True
    runs.environment["PYTHONPATH"] = str(SUPPORT / "without_linux")
    return runs


@pytest.mark.long
def test_a_job_survives_a_killed_coordinator(runs):
    """The model is large enough to be synced while it is written, and there are enough rounds to
    prune versions.
    """
    from fedcore.coordinator.storage.checkpoints import _SYNC_BYTES

    (runs.folder / "large.py").write_text(LARGE.replace("VALUES", str(_SYNC_BYTES // 4 + 1)))
    process = runs.start(
        "-v",
        "--workers=1",
        "--rounds=6",
        "--kill=coordinator@2",
        *hold(runs.folder, "large:task", 2),
    )
    runs.wait_for(process, "kill=coordinator")
    release(runs.folder)
    done = runs.finish(process)
    assert done.exit_code == 0, done.stderr
    assert (done.summary["coordinator_restarts"], done.summary["metrics"]["accuracy"]) == (
        1,
        pytest.approx(0.6),
    )


@pytest.mark.long
def test_a_strategy(runs):
    shutil.copy(SUPPORT / "momentum_strategy.py", runs.folder)
    done = runs.run(
        "--workers=2", "--rounds=2", "--set=spec.strategy.entrypoint=momentum_strategy:Momentum"
    )
    assert done.exit_code == 0, done.stderr
    assert done.summary["metrics"]["accuracy"] == pytest.approx(0.25)


@pytest.mark.long
def test_simulated_clients(runs):
    done = runs.run("--workers=2", "--set=spec.simulation.clients=6")
    assert done.exit_code == 0, done.stderr
    assert done.summary["metrics"]["accuracy"] == pytest.approx(0.3)


@pytest.mark.long
@pytest.mark.studies
def test_sites_with_secure_aggregation(tmp_path):
    from support.federation import WarmFederation
    from support.local_federation import HUB, write_project

    sites = ("hospital", "insurer", "lab")
    spec = {
        "task": {"entrypoint": "drift_task:task", "parameters": {"seconds": "0", "values": "10"}},
        "security": {"secureAggregation": {"mode": "required"}},
    }
    files = {"drift_task.py": (SUPPORT / "drift_task.py").read_text()}
    with closing(WarmFederation(tmp_path, sites)) as federation:
        federation.turn_off_sandbox()  # only Linux has one
        job = federation.add_job(write_project(tmp_path / "study", spec, files))
        for name in HUB, *sites:
            federation.start(name, PYTHONPATH=str(SUPPORT / "without_linux"))
        federation.approve_at(sites, job)
        assert federation.wait_for_end(job) == "Succeeded"

    model = (job.path / "model.safetensors").read_bytes()
    for site in sites:
        assert (federation.delivered(site, job) / "model.safetensors").read_bytes() == model


@pytest.mark.long
@pytest.mark.parametrize(
    "target", tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"].values()
)
def test_on_windows_a_command_points_to_wsl(target):
    module, _, function = target.partition(":")
    code = (
        "import sys; sys.platform = 'win32'; sys.modules.update(fcntl=None, resource=None); "
        f"import {module}; {module}.{function}()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, done.stdout, "WSL" in line) == (1, "", True)


@pytest.mark.long
def test_on_macos_no_process_is_forked(monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        launcher = Launcher(["json"])
    child = launcher.start(Command("this", [], os.environ, tmp_path / "output", {}))
    assert (child.sentinel, child.wait()) == (None, 0)


@pytest.mark.parametrize(
    ("error", "expected"),
    [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "raised"])],
)
def test_on_macos_the_drive_is_flushed_where_it_can_be(monkeypatch, error, expected):
    calls = []

    def control(_descriptor, _command):
        calls.append("full")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: calls.append("fsync"))
    try:
        sync_file(0)
    except OSError:
        calls.append("raised")
    assert calls == expected


def test_on_macos_the_limit_of_open_files_is_raised_as_far_as_allowed(monkeypatch):
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limit(_kind, limit):
        if limit[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(limit)

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_file_limit()
    assert limits[-1] == (10_240, resource.RLIM_INFINITY)
