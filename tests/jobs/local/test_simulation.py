"""``fedcore run --simulate``: a few processes train many clients, and the model has the same bytes
as with a process for each.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import signal

import pytest

from fedcore.simulation.job import simulate
from fedcore.spec.loading import Draft
from support.runs import hold, release

TASK = '''
"""Weights that remember who trained them, in which order, and how often."""
import os

import numpy as np

from fedcore.tasks import Evaluated, Trained


class Client:
    def __init__(self, context):
        self.context = context

    def samples(self):
        return 10 + self.context.index

    def initial_weights(self, seed):
        random = np.random.default_rng(seed)
        return {"w": random.normal(size=(30, 50)).astype(np.float32), "steps": np.zeros(3, np.int64)}

    def train(self, weights, work):
        weights["w"] *= 0.9  # in place, which must not reach the next client
        weights["w"] += np.random.default_rng(work.seed).normal(size=(30, 50))
        weights["steps"] += 1
        if self.context.parameters.get("keeps") == "yes":
            count = self.context.state_dir / "count"
            count.write_text(str(int(count.read_text()) + 1 if count.exists() else 1))
        if self.context.parameters.get("diverges") == str(self.context.index):
            weights["w"][0, 0] = np.nan
        if self.context.parameters.get("fails") == str(self.context.index):
            raise ValueError("patient 7")
        return Trained(weights, self.samples(), 1.0 / work.round)


class Complete(Client):
    def eval_samples(self):
        return 5 + self.context.index

    def evaluate(self, weights):
        return Evaluated(self.eval_samples(), {"accuracy": (1 + self.context.index) / self.context.replicas})

    def finish(self, weights):
        (self.context.state_dir / "final").write_text(str(os.getpid()))


def task(context):
    return Complete(context)
'''  # noqa: E501
JOB = {
    "apiVersion": "fedcore.dev/v1alpha1",
    "kind": "FederatedJob",
    "metadata": {"name": "clients"},
    "spec": {
        "rounds": 4,
        "task": {"entrypoint": "clients_task:task"},
        "workload": {"policy": "fixed"},
        "quorum": {"percent": 100, "workersPerRound": 4},
        "workers": {"replicas": 6},
        "failurePolicy": {"restartBackoffSeconds": 1},
    },
}


@pytest.fixture
def clients(runs):
    (runs.folder / "clients_task.py").write_text(TASK)
    runs.job.write_text(json.dumps(JOB))
    return runs


def model(done):
    assert done.exit_code == 0, done.stderr
    return hashlib.sha256((done.run_dir / "model.safetensors").read_bytes()).hexdigest()


@pytest.mark.long
def test_the_model_has_the_same_bytes_as_with_a_process_for_each_client(clients):
    # All take part: of a sample, a busy machine may lose a worker, which is then replaced by
    # another one.
    chosen = (
        "-q",
        "--set",
        "spec.aggregation.serverOptimizer=fedadam",
        "--set",
        "spec.quorum.workersPerRound=6",
    )
    real = clients.run(*chosen)
    expected = model(real)
    clients.run_dir.rename(clients.folder / "real")
    simulated = clients.run(*chosen, "--simulate")
    assert model(simulated) == expected
    assert simulated.summary["metrics"] == pytest.approx(real.summary["metrics"])
    assert simulated.summary["rounds_completed"] == 4
    assert {row["samples"] for row in simulated.rounds} != {""}
    states = {path.parent.name for path in (simulated.run_dir / "state").glob("client-*/final")}
    assert states == {f"client-{index}" for index in range(6)}, (
        "each client has finished, in a folder of its own"
    )


@pytest.mark.long
def test_a_network_has_the_same_bytes_as_with_a_process_for_each_client(clients):
    chosen = {
        "spec.task.entrypoint": "fedcore.tasks.mnist:task",
        "spec.task.parameters.images": 60,
        "spec.quorum.workersPerRound": 3,
    }
    fields = [part for name, value in chosen.items() for part in ("--set", f"{name}={value}")]
    expected = model(clients.run("-q", "--rounds", "2", "--workers", "3", *fields))
    clients.run_dir.rename(clients.folder / "real")
    assert (
        model(clients.run("-q", "--rounds", "2", "--workers", "3", "--simulate", *fields))
        == expected
    )


@pytest.mark.long
# The last evaluation creates every client.
@pytest.mark.parametrize("count", [5000, pytest.param(100_000, marks=pytest.mark.long)])
def test_many_clients_leave_no_traces_of_each(clients, count):
    chosen = {
        "spec.workers.replicas": count,
        "spec.quorum.workersPerRound": 30,
        "spec.task.entrypoint": "clients_task:Client",
    }
    done = clients.run(
        "-q",
        "--simulate",
        *(part for name, value in chosen.items() for part in ("--set", f"{name}={value}")),
    )
    assert done.exit_code == 0, done.stderr
    assert [event["clients"] for event in done.events if event["event"] == "round_closed"] == [
        30
    ] * 4
    assert not list(done.run_dir.glob("state/client-*"))
    # 50 kB and 3 bytes a client
    assert sum(path.stat().st_size for path in done.run_dir.rglob("*") if path.is_file()) < 65_000


@pytest.mark.integration
def test_a_client_keeps_its_state(clients):
    done = clients.run("-q", "--simulate", "--set", "spec.task.parameters.keeps=yes")
    model(done)
    counts = [int(path.read_text()) for path in (done.run_dir / "state").glob("client-*/count")]
    assert sum(counts) == 4 * 4
    assert max(counts) > 1


@pytest.mark.long
def test_an_update_that_would_be_refused_is_left_out(clients):
    done = clients.run(
        "-q",
        "--simulate",
        "--set",
        "spec.task.parameters.diverges=2",
        "--set",
        "spec.quorum.workersPerRound=6",
    )
    assert done.exit_code == 0, done.stderr
    assert [event["clients"] for event in done.events if event["event"] == "round_closed"] == [
        5
    ] * 4
    logs = "".join(path.read_text() for path in (done.run_dir / "logs").glob("worker-*.log"))
    assert logs.count("client=2") == 4
    assert "has NaN or infinity at flat index 0" in logs


@pytest.mark.long
def test_a_task_that_fails_ends_the_job_and_names_the_client(clients):
    done = clients.run(
        "-q",
        "--simulate",
        "--set",
        "spec.task.parameters.fails=2",
        "--set",
        "spec.workers.maxRestartsPerWorker=0",
    )
    assert (done.exit_code, done.summary["phase"]) == (3, "Failed")
    assert "client 2: training failed: ValueError" in done.summary["message"]


@pytest.mark.long
@pytest.mark.parametrize("kills", [1, pytest.param(10, marks=pytest.mark.long)])
def test_killed_at_random_instants_it_resumes_with_the_same_bytes(clients, kills):
    chosen = (
        "-q",
        "--simulate",
        "--set",
        "spec.aggregation.serverOptimizer=fedadam",
        "--rounds",
        "40",
    )
    expected = model(clients.run(*chosen))
    clients.run_dir.rename(clients.folder / "undisturbed")
    chosen += (*hold(clients.folder, "clients_task:task", 40),)
    for _ in range(kills):
        process = clients.start(*chosen[1:], "-v")
        for _ in range(random.randrange(1, 30 // kills)):
            if "round=40" in clients.wait_for(process, "round_opened"):
                break
        os.kill(process.pid, signal.SIGKILL)
        process.communicate()
        clients.wait_for_ends(clients.children())
    release(clients.folder)
    assert model(clients.run(*chosen)) == expected


TORCH_TASK = """
import torch
from torch import nn

from fedcore.tasks.torch.task import TorchTask


def task(context):
    data = torch.randn(3 + context.index, 1, 6, 6), torch.randint(3, (3 + context.index,))
    return TorchTask(
        module=lambda: nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Dropout(), nn.Flatten(), nn.Linear(64, 3)),
        optimizer=lambda given: (torch.optim.Adam if context.index else torch.optim.RMSprop)(given, lr=0.01),
        loss=nn.CrossEntropyLoss(),
        train_data=data,
        batch_size=4,
    )
"""  # noqa: E501


@pytest.mark.long
def test_torch_clients_give_the_same_bytes_after_kills(clients):
    pytest.importorskip("torch")
    (clients.folder / "clients_task.py").write_text(TORCH_TASK)
    chosen = ("--simulate", "--workers", "24", "--set", "spec.quorum.workersPerRound=20")
    first = clients.run(*chosen, "--rounds", "12")
    expected = model(first)
    clients.run_dir.rename(clients.folder / "undisturbed")
    killed = clients.run(
        *chosen, "--rounds", "12", "--kill", "worker-0@3", "--kill", "coordinator@7"
    )
    assert model(killed) == expected
    summary = json.loads((killed.run_dir / "summary.json").read_text())
    assert (summary["worker_restarts"], summary["coordinator_restarts"]) == (1, 1)


@pytest.mark.parametrize(("policy", "has_note"), [("fixed", False), ("balanced", True)])
def test_a_simulation_says_that_it_does_not_balance(capsys, policy, has_note):
    draft = Draft(
        "job.yaml", {"spec": {"workers": {"replicas": 4}, "workload": {"policy": policy}}}
    )
    simulate(draft, 2)
    assert draft.data["spec"]["workload"] == {"policy": "fixed"}
    assert ("does not model speed" in capsys.readouterr().err) == has_note
