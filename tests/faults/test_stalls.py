"""A training that hangs is killed and restarted, and the model is the one that an undisturbed run
gives.
"""

import os
import signal

import psutil
import pytest

from support import warm
from support.coordinator import FEDCORE, start_coordinator, stop_coordinator, token_of
from support.limits import HANG_SECONDS
from support.runs import wait_for_end
from support.waiting import eventually

pytestmark = pytest.mark.long

HANG = """
import ctypes, os, subprocess, sys, time
from pathlib import Path
import numpy as np

def hang_once(name):
    if os.environ["HANG"] == name and os.environ.get("RANK", "0") == "0" and not Path("hung").exists():
        helper = subprocess.Popen(["sleep", "1000"], start_new_session=True)
        Path("pids").write_text(f"{os.getpid()} {helper.pid}")
        Path("pids").rename("hung")
        while True:
            ctypes.PyDLL(None).sleep(1000)  # holds the interpreter lock
"""  # noqa: E501
TASK = """
from fedcore.tasks import Evaluated, Trained

class Task:
    def __init__(self, context):
        self.state, self.is_last = context.state, context.index == context.replicas - 1
        self.state["momentum"] = np.zeros(3)

    def samples(self):
        return 10

    def initial_weights(self, seed):
        return {"w": np.zeros(3)}

    def train(self, weights, work):
        self.state["momentum"] = self.state["momentum"] + np.random.random(3)
        if work.round == 2 and self.is_last:
            hang_once("training")
        for _ in range(30 if os.environ["HANG"] == "slow" and work.round == 2 else 0):
            time.sleep(0.1)
            work.report(0.5)
        return Trained({"w": weights["w"] + self.state["momentum"]}, 10)

    def eval_samples(self):
        return 5

    def evaluate(self, weights):
        hang_once("evaluation")
        return Evaluated(5, {"loss": float(weights["w"].sum())})
"""
SCRIPT = """
import fedcore

model, own = {"w": np.zeros(3)}, np.random.default_rng(0)
for epoch in fedcore.epochs(3, model, own, samples=10):
    model["w"] += own.random(3)
    if epoch == 1:
        hang_once("training")
    for _ in range(30 if os.environ["HANG"] == "slow" and epoch == 1 else 0):
        time.sleep(0.1)
        fedcore.log(loss=1)
"""
JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: stalls}
spec:
  rounds: 3
  task: {CODE, stallSeconds: 1}
  workload: {policy: fixed}
  evaluation: {everyRounds: 0}
  workers: {replicas: 1}
"""


@pytest.fixture
def start(tmp_path, request):
    """Return what starts a coordinator, and a worker that nothing supervises and that has no state
    directory.

    ``script``: its processes.
    """

    def start(hang, *, script=0, stall_seconds=1, options=(), more=""):
        folder = tmp_path / hang
        folder.mkdir()
        (folder / "own.py").write_text(HANG + (SCRIPT if script else TASK))
        (folder / "token").write_text(token_of(0))
        job = JOB.replace(
            "CODE",
            f"script: {{path: own.py, processes: {script if script > 1 else 'null'}}}"
            if script
            else 'entrypoint: "own:Task"',
        )
        coordinator = start_coordinator(
            folder, job.replace("stallSeconds: 1", f"stallSeconds: {stall_seconds}") + more
        )
        request.addfinalizer(lambda: stop_coordinator(coordinator))
        words = [
            "--coordinator",
            coordinator.url,
            "--index=0",
            "--token-file=token",
            "--job-dir=.",
            *options,
        ]
        with (folder / "worker.log").open("w") as log:
            command = [
                FEDCORE,
                "worker",
                *words,
                "--entrypoint",
                "own.py" if script else "own:Task",
            ]
            worker = warm.start(command, cwd=folder, stderr=log, env={**os.environ, "HANG": hang})
        request.addfinalizer(lambda: (worker.kill(), worker.wait()))
        return folder, coordinator, worker

    return start


def assert_all_ended(folder):
    for pid in (folder / "hung").read_text().split():
        wait_for_end(int(pid))


@pytest.mark.parametrize(
    ("hang", "script"),
    [
        pytest.param("training", 0, id="task"),
        pytest.param("training", 1, id="script", marks=pytest.mark.long),
        pytest.param("training", 2, id="torchrun", marks=[pytest.mark.long]),
        pytest.param("evaluation", 0, id="final evaluation", marks=pytest.mark.long),
    ],
)
def test_a_hang_in_c_code_costs_only_time(start, hang, script):
    (folder, coordinator, worker), (other, control, slow) = (
        start(hang, script=script),
        start("slow", script=script),
    )
    assert [
        process.wait(timeout=HANG_SECONDS)
        for process in (worker, coordinator.process, slow, control.process)
    ] == [0] * 4
    assert (folder / "run/model.safetensors").read_bytes() == (
        other / "run/model.safetensors"
    ).read_bytes()
    assert [one["metrics"] for one in coordinator.events("evaluated")] == [
        one["metrics"] for one in control.events("evaluated")
    ]
    assert (
        coordinator.events("worker_left")[0]["reason"]
        == f"stalled: its {hang} made no progress for 1 s, and is being restarted"
    )
    assert not control.events("worker_left"), "it reports progress"
    assert script or "in hang_once" in (folder / "worker.log").read_text(), (
        "the log shows where it hung"
    )
    assert_all_ended(folder)


@pytest.mark.long
def test_a_worker_that_hangs_still_stops_on_a_signal(start):
    folder, _, worker = start("training", stall_seconds=1000, options=["--drain-seconds=0"])
    eventually((folder / "hung").exists)
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(timeout=HANG_SECONDS) == 0
    assert_all_ended(folder)


@pytest.mark.linux
def test_a_worker_that_hangs_dies_with_its_watchdog(start):
    folder, _, worker = start("training", stall_seconds=1000)
    eventually((folder / "hung").exists)
    hanging, helper = map(int, (folder / "hung").read_text().split())
    psutil.Process(helper).kill()
    worker.kill()
    wait_for_end(hanging)


@pytest.mark.long
def test_simulated_clients_have_the_same_state_after_one_has_hung(start):
    runs = [start(hang, more="  simulation: {clients: 3}\n") for hang in ("training", "none")]
    assert [coordinator.process.wait(timeout=HANG_SECONDS) for _, coordinator, _ in runs] == [0, 0]
    assert (runs[0][0] / "hung").exists()
    assert len({(folder / "run/model.safetensors").read_bytes() for folder, _, _ in runs}) == 1
