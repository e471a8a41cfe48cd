"""SCAFFOLD reaches the optimum of the clients that take part, whoever has left or come back."""

import os
import shutil

import numpy as np
import pytest
import torch

from fedcore.protocol.strategy import CONTROL_PREFIX
from fedcore.reporting.strategy_files import result_tables
from fedcore.strategy import Replies, Scaffold, StrategyContext
from fedcore.tasks import TorchTask
from tests.reference.jobs import Faults
from tests.tasks.algorithms.test_algorithms import MASKED, SCAFFOLD, run

SAMPLES = np.array([10, 20, 30, 90])
INPUTS = np.array([0.8, 1.0, 1.2, 1.0])
TARGETS = np.array([1.0, 2.0, 6.0, -9.0])
ROUNDS = 20
JOB = SCAFFOLD | {
    "rounds": ROUNDS,
    "task.entrypoint": f"{__name__}:task",
    "quorum.percent": 75,
    "quorum.graceSeconds": 3,
}


def task(context):
    """The last client fails for good from the round in the variable FAILS on."""
    index = context.index
    failing_round = int(os.environ.get("FAILS", "1000"))

    def schedule(completed_rounds):
        if index == 3 and completed_rounds + 1 >= failing_round:
            raise OSError("the disk is gone")
        return 1.0

    shape = (SAMPLES[index], 1)
    return TorchTask(
        module=lambda: torch.nn.Linear(1, 1, bias=False),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        loss=torch.nn.MSELoss(),
        schedule=schedule,
        train_data=(torch.full(shape, INPUTS[index]), torch.full(shape, TARGETS[index])),
    )


def assert_optimum(record, clients):
    optimum = np.average((TARGETS / INPUTS)[:clients], weights=(SAMPLES * INPUTS**2)[:clients])
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    assert record.model["weight"].item() == pytest.approx(optimum, abs=0.01)


def resets(folder):
    """Return the round and the client of each reset that the result shows."""
    [table] = result_tables(folder / "run")
    return [(int(row[0]), int(row[1])) for row in table.rows]


@pytest.mark.long
@pytest.mark.parametrize(
    "mode", [{}, MASKED, {"quorum.workersPerRound": 2}], ids=["plain", "masked", "sampled"]
)
def test_a_lost_client_stops_pushing_the_model(tmp_path, monkeypatch, mode):
    monkeypatch.setenv("FAILS", "9")
    record = run(
        tmp_path, JOB | mode | {"rounds": 30}, Faults(coordinator_crashes={30}, worker_crashes={50})
    )
    assert_optimum(record, clients=3)
    assert 3 in dict(resets(tmp_path)).values()


@pytest.mark.long
def test_a_client_that_returns_drops_its_old_control_variate(tmp_path, monkeypatch):
    monkeypatch.setenv("FAILS", "3")
    run(tmp_path, JOB | {"rounds": 6})
    monkeypatch.delenv("FAILS")
    record = run(tmp_path, JOB)
    assert_optimum(record, clients=4)
    assert resets(tmp_path) == [(4, 3)]


@pytest.mark.long
@pytest.mark.parametrize("mode", [{}, MASKED], ids=["plain", "masked"])
def test_a_client_without_its_control_variates_stops_pushing_the_model(tmp_path, mode):
    run(tmp_path, JOB | mode | {"rounds": 3})
    shutil.rmtree(tmp_path / "state-3/worker-3/.fedcore/state")
    record = run(tmp_path, JOB | mode)
    [reason] = [event["reason"] for event in record.events if event["event"] == "worker_left"]
    assert "its state of round 3 is gone" in reason
    assert_optimum(record, clients=3)
    assert resets(tmp_path) == [(5, 3)]


def request_after(absences):
    """Return the request after rounds in which each reply has raised its control variate by 1."""
    strategy = Scaffold(StrategyContext(clients=4))
    state = strategy.start({"w": np.zeros(1)})
    for absent in absences:
        clients = [index for index in range(4) if index not in absent]
        tensors = {"w": np.zeros(1), CONTROL_PREFIX + "w": np.ones(1)}
        weight = int(SAMPLES[clients].sum())
        replies = Replies(tensors, weight, len(clients), clients, weight=weight, absent=absent)
        state = strategy.update(state, replies)
    return strategy.request(state, len(absences) + 1)


def test_the_control_variate_is_the_mean_of_the_remaining_clients():
    assert request_after([[], [3], [3], [3]]).extra[CONTROL_PREFIX + "w"] == 1


@pytest.mark.parametrize(
    ("absences", "generation"),
    [([[], [3]] * 5, 0), ([[3]] * 9, 0), ([[]] + [[3]] * 9, 1), ([[], [3], [3]] * 5, 1)],
    ids=["late now and then", "never there", "gone", "often away"],
)
def test_resets_are_rare(absences, generation):
    assert request_after(absences).config == {"generation": generation}
