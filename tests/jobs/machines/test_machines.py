"""A job on three hosts with a real sshd, by docs/guides/machines.md and by examples/machines."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from fedcore.protocol.events import RoundClosed
from fedcore.runs.event_reader import read_events
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.places import REPOSITORY
from tests.jobs.machines.hosts import open_lab

pytestmark = [pytest.mark.long, pytest.mark.linux, pytest.mark.timeout(600)]

FEDCORE = str(Path(sys.executable).with_name("fedcore"))
JOB = """apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: lab}
spec:
  rounds: 6
  task: {entrypoint: "task:Drift"}
  quorum: {percent: 100}
  workers: {replicas: 2, env: [{name: STEP, value: 0.5}]}
"""
TASK = """
import os, time
import numpy as np
from fedcore.tasks import Evaluated, Trained

class Drift:
    # Its result depends on its data, its seed, its state and the job's variable.
    def __init__(self, context):
        self.context = context
        self.target = float((context.data_dir / "target").read_text())
        context.state["velocity"] = np.zeros(4)

    def samples(self):
        return 10 + self.context.index

    def initial_weights(self, seed):
        return {"w": np.random.default_rng(seed).normal(size=4)}

    def train(self, weights, work):
        while (self.context.data_dir / f"hold-{work.round}").exists() and not work.should_stop():
            time.sleep(0.05)
        noise = np.random.default_rng(work.seed).normal(size=4)
        velocity = 0.5 * self.context.state["velocity"] + self.target - weights["w"] + noise
        self.context.state["velocity"] = velocity
        return Trained({"w": weights["w"] + float(os.environ["STEP"]) * velocity}, self.samples())

    def eval_samples(self):
        return 5

    def evaluate(self, weights):
        return Evaluated(5, {"loss": float(np.abs(weights["w"] - self.target).mean())})
"""


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """The model of `fedcore run`."""
    folder = tmp_path_factory.mktemp("laptop")
    write_project(folder)
    command = [FEDCORE, "run", "lab", "--data=data-{index}", "--run-dir=run", "--no-report"]
    subprocess.run(command, cwd=folder, check=True, timeout=HANG_SECONDS)
    return (folder / "run/model.safetensors").read_bytes()


@pytest.fixture
def lab(tmp_path):
    write_project(tmp_path)
    for number in (3, 5):
        (tmp_path / f"data-0/hold-{number}").touch()
    with open_lab(tmp_path, 3) as lab:
        yield lab


def write_project(folder):
    (folder / "lab").mkdir()
    (folder / "lab/job.yaml").write_text(JOB)
    (folder / "lab/task.py").write_text(TASK)
    for index in range(2):
        (folder / f"data-{index}").mkdir()
        (folder / f"data-{index}/target").write_text(str(3 * index + 1))


def wait_for_rounds(run_dir, rounds):
    def has_closed():
        events = read_events(run_dir / "events.jsonl", RoundClosed)
        return any(event.round == rounds for event in events)

    eventually(has_closed, f"round {rounds}", seconds=2 * HANG_SECONDS)


def kill_fedcore(host):
    """Kill FedCore's processes on a host, but no shell that would restart them."""
    victims = [process for process in host.processes() if process.name() not in {"sh", "bash"}]
    assert victims
    for process in victims:
        with suppress(psutil.Error):
            process.kill()


def test_by_the_guide(lab, expected, tmp_path):
    head, first, second = lab.hosts
    for host in lab.hosts:
        shutil.copytree(tmp_path / "lab", host.home / "lab")
    run_dir = head.home / "runs/lab"
    log = tmp_path / "output"

    def start(host, words):
        return lab.start(host, f"{FEDCORE} {words}", log)

    def run(host, words):
        own_log = tmp_path / "last"
        own_log.unlink(missing_ok=True)
        code = lab.start(host, f"{FEDCORE} {words}", own_log).wait(HANG_SECONDS)
        return code, own_log.read_text()

    def worker(join, project="lab"):
        return f"worker {project} --join {join} --data {tmp_path}/data-{{index}}"

    coordinate = f"coordinator lab --address {head.address}"
    coordinator = start(head, coordinate)
    eventually((run_dir / "join/worker-1.txt").exists, log=log)
    joins = [(run_dir / f"join/worker-{index}.txt").read_text().strip() for index in range(2)]
    (first.home / "worker-0.txt").write_text(joins[0])
    workers = [start(first, worker("worker-0.txt")), start(second, worker(joins[1]))]
    wait_for_rounds(run_dir, 2)

    # Strangers and mistakes are refused with the cause.
    *_, fingerprint, token = joins[1].split("/")
    shutil.copytree(second.home / "lab", second.home / "stale")
    (second.home / "stale/task.py").write_text(TASK.replace("0.5 *", "0.9 *"))
    refusals = {
        worker(joins[1].replace(fingerprint, "0" * 64)): "does not have the fingerprint",
        worker(joins[1].replace("worker-1", "worker-0")): "the token is wrong",
        worker(joins[0]): "another process is running as worker-0",
        worker(joins[1], "stale"): "the code of worker-1 differs from the coordinator's",
    }
    for words, cause in refusals.items():
        code, said = run(second, words)
        assert code == 2
        assert cause in said
    pythons = [process for process in second.processes() if process.name() not in {"sh", "bash"}]
    assert not any(token in " ".join(process.cmdline()) for process in pythons)

    # A worker and the coordinator are killed, and the same commands start them again.
    kill_fedcore(first)
    workers[0].wait(HANG_SECONDS)
    workers[0] = start(first, worker("worker-0.txt"))
    (tmp_path / "data-0/hold-3").unlink()
    wait_for_rounds(run_dir, 4)
    kill_fedcore(head)
    coordinator.wait(HANG_SECONDS)
    assert "`fedcore resume runs/lab`, and start the workers that have ended" in run(head, "why")[1]
    assert "has printed on each worker's machine" in run(head, "logs --role worker")[1]
    coordinator = start(head, coordinate)
    (tmp_path / "data-0/hold-5").unlink()

    assert [process.wait(2 * HANG_SECONDS) for process in (coordinator, *workers)] == [0, 0, 0]
    assert (run_dir / "model.safetensors").read_bytes() == expected
    assert "evaluated round=6/6 loss=" in log.read_text()
    assert "1 worker restart" in log.read_text()

    # The commands that `why` advises work, with the same join strings.
    resumed = start(head, "resume runs/lab --rounds 7")
    workers = [start(first, worker("worker-0.txt")), start(second, worker(joins[1]))]
    assert [process.wait(2 * HANG_SECONDS) for process in (resumed, *workers)] == [0, 0, 0]

    secret = token.rpartition(".")[2].encode()
    files = [log, *(path for path in run_dir.rglob("*") if path.is_file())]
    assert [path.name for path in files if secret in path.read_bytes()] == ["worker-1.txt"]
    assert (run_dir / "report.html").exists()
    eventually(lambda: not any(host.processes() for host in lab.hosts))


def test_by_the_script(lab, expected, tmp_path):
    head, first, _ = lab.hosts
    run_dir = head.home / "fedcore/lab/run"
    variables = {
        "FEDCORE": FEDCORE,
        "DATA": f"{tmp_path}/data-{{index}}",
        "SSH": shlex.join(lab.ssh),
    }

    def machines(action):
        command = [REPOSITORY / "examples/machines/machines.sh", action, tmp_path / "lab"]
        command += [host.address for host in lab.hosts]
        subprocess.run(command, env=os.environ | variables, check=True, timeout=2 * HANG_SECONDS)

    machines("deploy")
    machines("start")
    wait_for_rounds(run_dir, 2)
    machines("start")  # it starts nothing twice
    kill_fedcore(first)
    kill_fedcore(head)
    (tmp_path / "data-0/hold-3").unlink()
    wait_for_rounds(run_dir, 4)

    machines("stop")
    assert [host.processes() for host in lab.hosts] == [[], [], []]
    (tmp_path / "data-0/hold-5").unlink()
    machines("start")
    wait_for_rounds(run_dir, 6)
    eventually(lambda: not any(host.processes() for host in lab.hosts))
    assert (run_dir / "model.safetensors").read_bytes() == expected
