"""The clients of one process: when their tasks are created and freed, and what one of them can cost
the others.
"""

import gc
import weakref
from functools import cache

import numpy as np
import psutil
import pytest

from fedcore._util.process.memory import keep_freed_memory
from fedcore.client.errors import WorkerExitError
from fedcore.client.lifecycle import UploadSettings
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.messages import ClientSums, PrivacyPlan
from fedcore.simulation import runner
from fedcore.simulation.rejections import describe_rejections
from fedcore.tasks import Evaluated, Trained
from support.clients import options, train, welcome

MIB = 2**20
ZERO = {"w": np.zeros(3, np.float32)}


class Simulated:
    def __init__(self, context):
        self.index, self.state = context.index, context.state

    def samples(self):
        return 1

    def train(self, weights, work):
        return Trained({"w": weights["w"] + self.index}, self.samples())


def simulate(task, folder, clients="0-39", **sums):
    return runner.SimulatedClients(
        task, welcome(), options(folder), UploadSettings(), ClientSums(clients=clients, **sums)
    )


@pytest.mark.long
@pytest.mark.parametrize("cyclic", [False, True], ids=["plain", "a task that refers to itself"])
def test_without_memory_to_spare_only_one_task_is_alive(monkeypatch, tmp_path, cyclic):
    steps, alive = [], weakref.WeakSet()

    class Watched(Simulated):
        def __init__(self, context):
            super().__init__(context)
            steps.append(("create", self.index, len(alive)))
            alive.add(self)
            self.itself = self if cyclic else None

        def train(self, weights, work):
            steps.append(("train", self.index, len(alive)))
            return super().train(weights, work)

    monkeypatch.setattr(runner, "_CLIENT_CACHE_BYTES", -(2**60))
    monkeypatch.setattr(runner, "_GARBAGE_BYTES", -(2**60) if cyclic else 2**61)
    gc.disable()
    try:
        report = train(simulate(Watched, tmp_path, "0-3"), ZERO, clients="0-3").report
    finally:
        gc.enable()
    assert steps == [("create", 0, 0)] + [
        step for index in range(4) for step in (("create", index, 0), ("train", index, 1))
    ]
    assert (report.clients, report.samples) == (4, 4)


@pytest.mark.long
@pytest.mark.linux
def test_evicted_tasks_that_refer_to_themselves_stay_within_the_budget(monkeypatch, tmp_path):
    process, resident = psutil.Process(), []

    class Large(Simulated):
        def __init__(self, context):
            super().__init__(context)
            self.itself = self
            self.numbers = np.ones(4 * MIB, np.uint8)
            resident.append(process.memory_info().rss)

    monkeypatch.setattr(runner, "_CLIENT_CACHE_BYTES", 16 * MIB)
    monkeypatch.setattr(runner, "_GARBAGE_BYTES", 16 * MIB)
    keep_freed_memory()  # as every worker does
    gc.disable()
    try:
        train(simulate(Large, tmp_path, "0-199"), ZERO, clients="0-199")
    finally:
        gc.enable()
    assert max(resident) - resident[0] < 64 * MIB


@pytest.mark.parametrize("cache_bytes", [2**60, -(2**60)], ids=["cached", "evicted"])
def test_the_clients_data_does_not_depend_on_the_processes(monkeypatch, tmp_path, cache_bytes):
    def draws_of_process(clients):
        load = cache(np.random.random)
        draws = set()

        class Drawing(Simulated):
            def __init__(self, context):
                super().__init__(context)
                self.data = load(), np.random.random()  # noqa: NPY002

            def train(self, weights, work):
                draws.add((self.index, *self.data))
                return super().train(weights, work)

        process = simulate(Drawing, tmp_path, clients)
        for _ in range(2):
            train(process, ZERO, clients=clients)
        return draws

    monkeypatch.setattr(runner, "_CLIENT_CACHE_BYTES", cache_bytes)
    monkeypatch.setattr(runner, "_GARBAGE_BYTES", 2**61)
    together = draws_of_process("0-3")
    assert draws_of_process("0-1") | draws_of_process("2-3") == together
    _, shared, own = zip(*together, strict=True)
    assert (len(set(shared)), len(set(own))) == (1, 4)


def test_empty_and_rejected_clients_cost_only_their_own_contribution(tmp_path):
    class Uneven(Simulated):
        def samples(self):
            return [0, 3, 5, 100][self.index]

        def train(self, weights, work):
            return Trained({"w": weights["w"] + (np.nan if self.index == 2 else 1)}, self.samples())

    clients = simulate(Uneven, tmp_path, "0-3", max_samples=50)
    report = train(clients, ZERO, clients="0-3").report
    assert (report.clients, report.clients_empty, report.clients_rejected, report.samples) == (
        1,
        1,
        2,
        3,
    )
    assert train(clients, ZERO, 2, clients="0").report.clients == 0


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_rejections_are_noted_and_logged(tmp_path, capfd, monkeypatch, log_format):
    class Diverging(Simulated):
        def samples(self):
            return 1 + self.index

        def train(self, weights, work):
            return Trained({"w": weights["w"] + (np.nan if self.index else 1)}, 1)

    def warnings(clients):
        train(simulate(Diverging, tmp_path, max_samples=3, clip=1.0), ZERO, clients=clients)
        return describe_rejections(tmp_path)

    monkeypatch.setenv("FEDCORE_LOG_FORMAT", log_format)
    monkeypatch.setenv("FEDCORE_LOG_LEVEL", "warning")
    assert warnings("0") == []
    [warning] = warnings("0-3")
    assert "some simulated clients were rejected" in warning
    log = capfd.readouterr().err
    assert (log.count("update_rejected"), log.count("client_refused")) == (2, 1)
    assert warnings("0") == [warning]  # after a restart


def test_a_metric_is_weighted_by_the_clients_that_report_it(tmp_path):
    class Evaluating(Simulated):
        def eval_samples(self):
            return 10 * self.index

        def evaluate(self, weights):
            return Evaluated(
                self.eval_samples(), {"all": self.index, "some": None if self.index == 1 else 7}
            )

    report = train(simulate(Evaluating, tmp_path), ZERO, clients="0-2", evaluate=True).report
    assert (report.eval_samples, report.metrics, report.metric_samples) == (
        30,
        {"all": 50 / 30, "some": 7},
        {"some": 20},
    )


@pytest.mark.parametrize(
    "restarts", [False, True], ids=["one process", "restarted before each order"]
)
def test_a_sum_that_has_not_counted_rolls_back_clients_that_are_sampled_later(tmp_path, restarts):
    class Counting(Simulated):
        def train(self, weights, work):
            self.state["trainings"] = self.state.get("trainings", np.zeros(())) + 1
            return Trained(weights, 1, float(self.state["trainings"]))

    clients = simulate(Counting, tmp_path)
    orders = [(1, 0, "0"), (2, 1, "0"), (3, 1, "1"), (4, 3, "0")]
    losses = [
        train(
            simulate(Counting, tmp_path) if restarts else clients,
            ZERO,
            number,
            counted=last,
            clients=sampled,
        ).report.train_loss
        for number, last, sampled in orders
    ]
    assert losses == [1, 2, 1, 2]


def test_clients_with_different_frozen_models_are_refused(tmp_path):
    class Frozen(Simulated):
        def fingerprint(self):
            return str(self.index)

    with pytest.raises(WorkerExitError, match="client 1: its fingerprint differs"):
        train(simulate(Frozen, tmp_path), ZERO, clients="0-1")


class Private(Simulated):
    def samples(self):
        return [0, 3, 5, 7][self.index]

    def private_batch_size(self):
        return 10

    def train(self, weights, work):
        for _ in work.private:
            work.private.noisy_mean(np.zeros(1))
        return Trained(
            {"w": weights["w"] + (np.nan if self.index == 3 else work.private.steps)},
            self.samples(),
        )


def simulate_privately(folder, clients="0-3", index=0):
    plan = PrivacyPlan(epsilon=0.5, delta=1e-5, clip=1, rounds=2, epochs=1)
    return runner.SimulatedClients(
        Private,
        welcome(privacy=plan),
        options(folder, index=index),
        UploadSettings(),
        ClientSums(clients=clients),
    )


def test_each_client_spends_its_own_budget_whichever_process_trains_it(tmp_path):
    first = train(simulate_privately(tmp_path), ZERO, clients="0-1").report
    again = train(simulate_privately(tmp_path), ZERO, clients="0-1").report  # after a restart
    last = train(simulate_privately(tmp_path, index=1), ZERO, 2, clients="0-2").report
    assert [
        (one.clients, one.clients_empty, one.clients_spent, one.clients_rejected)
        for one in (again, last)
    ] == [
        (1, 1, 0, 0),
        (1, 1, 1, 0),
    ]
    ledgers = {path.name: read_ledger(path) for path in tmp_path.glob("*.ledger")}
    assert {name: [one.round for one in charges] for name, charges in ledgers.items()} == {
        "client-1.ledger": [1, 1],
        "client-2.ledger": [2],
    }
    assert (
        last.epsilon
        == first.epsilon
        < again.epsilon
        == compute_epsilon(ledgers["client-1.ledger"], 1e-5)
        <= 0.5
    )


def test_a_client_that_adds_no_noise_ends_its_process(tmp_path, monkeypatch):
    monkeypatch.setattr(Private, "train", Simulated.train)
    with pytest.raises(
        WorkerExitError, match="client 1: differential privacy: the task changed the model without"
    ):
        train(simulate_privately(tmp_path), ZERO, clients="1")


def test_a_rejected_client_has_spent_its_budget(tmp_path):
    report = train(simulate_privately(tmp_path), ZERO, clients="3").report
    assert (report.clients_rejected, report.epsilon) == (
        1,
        compute_epsilon(read_ledger(tmp_path / "client-3.ledger"), 1e-5),
    )


def test_a_process_whose_clients_are_all_empty_can_join_a_private_job(tmp_path):
    assert simulate_privately(tmp_path, "0").abilities.private
