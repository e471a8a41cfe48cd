"""Local steps, equal weights, FedProx and SCAFFOLD equal a plain loop on skewed data."""

import itertools
import random
from collections import defaultdict
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedcore.coordinator.assembly import build_engine
from fedcore.engine import inputs_and_effects as msg
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.messages import PROTOCOL, Hello
from fedcore.protocol.seeds import task_seed
from fedcore.simulation.assignment import sample_clients
from fedcore.spec import Spec
from fedcore.tasks import Context, TorchTask, Work
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario
from tests.reference.task import process
from tests.tasks.algorithms.skewed_task import BATCH_SIZE, RATE, records, task

pytestmark = pytest.mark.long

CLIENTS = 4
ROUNDS = 4
SCAFFOLD = {"strategy.entrypoint": "fedcore.strategy:Scaffold"}
ALGORITHMS = {
    "steps": {},
    "equal weights": {"aggregation.weighting": "equal"},
    "FedProx": {"workload.proximalMu": 2.0},
    "SCAFFOLD": SCAFFOLD,
    "all": SCAFFOLD
    | {
        "strategy.parameters": {"learningRate": "0.7"},
        "aggregation.weighting": "equal",
        "workload.proximalMu": 0.5,
    },
}
MASKED = {"security.secureAggregation.mode": "required"}
SIMULATED = {"simulation.clients": CLIENTS, "workers.replicas": 2}


def make_spec(**parts):
    base = {"task": {"entrypoint": "a:b"}, "rounds": 1, "workers": {"replicas": 1}}
    return Spec.model_validate(base | parts)


def run(folder, options, faults=None):
    spec = {
        "rounds": ROUNDS,
        "seed": 0,
        "workers.replicas": CLIENTS,
        "quorum.percent": 100,
        "workload.steps": 5,
        "task.entrypoint": "tests.tasks.algorithms.skewed_task:task",
        "task.parameters": {},
    }
    return run_job(Scenario(0, spec | options, faults or Faults()), folder)


def endless_batches(index, first_round):
    inputs, targets = records(index)
    for epoch in itertools.count():
        shuffler = np.random.default_rng([task_seed(0, index, first_round), epoch])
        order = shuffler.permutation(len(targets))
        for rows in np.split(order, range(BATCH_SIZE, len(order), BATCH_SIZE)):
            yield inputs[rows], targets[rows]


def plain_loop(options, sample=lambda _round: range(CLIENTS), start=(0.0, 0.0, 0.0), done=None):
    """``done`` has the fraction of its steps that a client takes, by client and round."""
    steps = options.get("workload.steps", 5)
    mu = options.get("workload.proximalMu", 0)
    server_rate = float(options.get("strategy.parameters", {}).get("learningRate", 1))
    sizes = np.array([len(records(index)[1]) for index in range(CLIENTS)])
    weights = np.ones(CLIENTS) if "aggregation.weighting" in options else sizes
    model, controls, batches = np.array(start), np.zeros((CLIENTS, 3)), {}
    for number in range(1, ROUNDS + 1):
        server_control = np.average(controls, 0, weights)
        rates = RATE * 0.9 ** (number - 1 + np.arange(steps) / steps)
        sampled, trained, shares = list(sample(number)), [], []
        for index in sampled:
            batches.setdefault(index, endless_batches(index, number))
            local = model.copy()
            fraction = done[index, number] if done else 1
            for rate in rates[: round(fraction * steps)]:
                inputs, targets = next(batches[index])
                gradient = inputs.T @ (inputs @ local - targets) / len(targets)
                local -= rate * (gradient + mu * (local - model) + server_control - controls[index])
            if "strategy.entrypoint" in options:
                controls[index] += (model - local) / rates.sum() - server_control
            trained.append(local)
            shares.append(round(weights[index] / fraction**0.5))
        model = model + server_rate * (np.average(trained, 0, shares) - model)
    return model


def assert_model(record, expected):
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    np.testing.assert_allclose(record.model["weight"][0], expected, rtol=0, atol=1e-12)


def test_the_algorithms_differ_on_this_data():
    for first, second in itertools.combinations(map(plain_loop, ALGORITHMS.values()), 2):
        assert np.abs(first - second).max() > 1e-3


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))]
)
@pytest.mark.parametrize("mode", [{}, SIMULATED, MASKED], ids=["plain", "simulated", "masked"])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_job_with_restarts_equals_the_plain_loop(tmp_path, name, mode, seed):
    draw = random.Random(f"{name} {seed}")
    options = ALGORITHMS[name] | {"workload.steps": draw.randint(2, 9)}
    worker, coordinator = draw.sample(range(6, 70 if mode is MASKED else 14), 2)
    faults = Faults(worker_crashes={worker}, coordinator_crashes={coordinator})
    record = run(tmp_path, options | mode, faults)
    assert_model(record, plain_loop(options))
    sent = {(e["epochs"], e["steps"]) for e in record.events if e["event"] == "task_sent"}
    assert sent == {(None, options["workload.steps"])}


def test_sampled_clients_keep_their_positions_and_control_variates(tmp_path):
    spec = make_spec(simulation={"clients": CLIENTS, "clientsPerRound": 2})
    record = run(tmp_path, ALGORITHMS["all"] | SIMULATED | {"simulation.clientsPerRound": 2})
    assert_model(record, plain_loop(ALGORITHMS["all"], lambda number: sample_clients(spec, number)))


def test_scaffold_starts_from_a_file(tmp_path):
    start = [1.0, -2.0, 0.5]
    save_file({"weight": np.array([start])}, tmp_path / "start.safetensors")
    record = run(tmp_path, SCAFFOLD | {"task.initialWeights": "start.safetensors"})
    assert_model(record, plain_loop(SCAFFOLD, start=start))


@pytest.mark.parametrize("mode", [{}, MASKED], ids=["plain", "masked"])
def test_a_straggler_takes_fewer_steps_and_equals_the_plain_loop(tmp_path, monkeypatch, mode):
    done = defaultdict(float)

    def train_in_virtual_time(self, weights, work, train=TorchTask.train):
        training = self._context.index, work.round

        def report(fraction):
            process.get().spend(*training, fraction - done[training])
            done[training] = fraction
            work.report(fraction)

        return train(self, weights, replace(work, report=report))

    monkeypatch.setattr(TorchTask, "train", train_in_virtual_time)
    options = ALGORITHMS["FedProx"] | {"workload.policy": "balanced", "workload.steps": 10}
    record = run(tmp_path, options | mode, Faults(slow={(3, 2): 30.0, (3, 3): 30.0}))
    assert 0 < done[3, 2] < 1
    assert_model(record, plain_loop(options, done=done))


def test_a_worker_that_stops_early_continues_with_its_next_batch():
    def second_round(first_work):
        worker = task(Context(3, CLIENTS, 0))
        weights = worker.initial_weights(0)
        worker.train(weights, first_work)
        return worker.train(weights, Work(1, 8, 2, steps=3)).weights["weight"].tolist()

    stopped = second_round(Work(1, 7, 1, steps=5, time_is_up=iter([False, True]).__next__))
    assert stopped == second_round(Work(1, 7, 1, steps=2)) != second_round(Work(1, 7, 1, steps=5))


def test_private_steps_are_calibrated_and_charged_by_their_number(tmp_path):
    record = run(tmp_path, {"privacy.epsilon": 2.0, "workers.replicas": 1})
    [ledger] = tmp_path.rglob("*.ledger")
    assert [charge.steps for charge in read_ledger(ledger)] == [5] * ROUNDS
    assert 1.98 < record.summary["epsilon"] <= 2
    assert "workers_with_state" not in record.summary


def test_baselines_have_no_proximal_term_and_the_pooled_one_takes_all_steps(tmp_path, monkeypatch):
    trainings = set()

    def spy(self, module, work, steps_done, steps=TorchTask._steps):
        if self._context.is_baseline:
            trainings.add((self.samples(), work.steps, self._proximal_mu))
        return steps(self, module, work, steps_done)

    monkeypatch.setattr(TorchTask, "_steps", spy)
    options = {"simulation.clients": 2, "evaluation.baselines": True}
    run(tmp_path, ALGORITHMS["FedProx"] | SIMULATED | options)
    assert trainings == {(6, 5, 0), (14, 5, 0), (20, 10, 0)}


def test_client_level_privacy_still_tracks_the_client_state(tmp_path):
    record = run(tmp_path, {"privacy.unit": "client", "privacy.epsilon": 0.5})
    assert record.summary["workers_with_state"] == CLIENTS


OWN_LOOP = {
    "task.entrypoint": "tests.reference.task:AwkwardTask",
    "task.parameters": {"traits": "", "odd": ""},
}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (SCAFFOLD | {"task.parameters": {"momentum": "0.9"}}, "SGD without momentum"),
        (OWN_LOOP, "cannot count workload.steps"),
        (OWN_LOOP | {"workload.steps": None, "workload.proximalMu": 1.0}, "would ignore"),
    ],
)
def test_a_task_refuses_what_it_cannot_do(tmp_path, options, reason):
    assert reason in run(tmp_path, options).summary["message"]


def test_steps_with_epochs_are_refused():
    with pytest.raises(ValueError, match="steps replaces epochs"):
        make_spec(workload={"steps": 5, "epochs": 2.0})


def test_a_worker_that_does_not_know_steps_is_refused():
    engine = build_engine(make_spec(workload={"steps": 5}), "run", 0.0)
    engine.start(0.0)
    hello = Hello(protocol=PROTOCOL, name="ruby", index=0, instance="a", samples=5)
    [answer] = engine.handle(msg.RegisterWorker(1, hello, "session"), 0.0)
    assert "would ignore workload.steps" in answer.reply.message


@pytest.mark.parametrize(
    ("limits", "is_allowed"),
    [
        ({}, True),
        ({"steps": 100, "epochs": 2.0}, True),
        ({"steps": 99}, False),
        ({"epochs": 2.0}, False),
        ({"minEpochs": 0.5, "steps": 100}, False),
    ],
)
@pytest.mark.studies
def test_steps_do_not_get_around_a_sites_limits(limits, is_allowed):
    from fedcore_studies.federation.site.policy import WorkLimits

    assert any(WorkLimits.model_validate(limits).check_steps(100)) != is_allowed
