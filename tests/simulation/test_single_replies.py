"""An algorithm that needs each reply gets the same in a simulation as from real workers."""

import numpy as np
import pytest

from fedcore.strategy import Request, Strategy
from fedcore.tasks import Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

MODULE = "tests.simulation.test_single_replies"
SIMULATED = {"simulation.clients": 5, "workers.replicas": 2}


class Client:
    def __init__(self, context):
        self.index = context.index
        self.diverges = context.parameters.get("diverges") in {str(self.index), "all"}

    def samples(self):
        return 1 + self.index

    def initial_weights(self, seed):
        return {"w": np.ones(4, np.float32)}

    def train(self, weights, work):
        trained = weights["w"] + (np.nan if self.diverges else self.index**2)
        length = self.index if work.config.get("reduce") == "concat" else 4
        return Trained({"w": trained[:length]}, self.samples(), loss=self.index / 2)


class Observer(Strategy):
    needs_each_reply = True

    def request(self, state, round):  # noqa: A002 - the signature of the method
        reduce = self.context.parameters["reduce"]
        clients = [round - 1, round] if "cyclic" in self.context.parameters else None
        return Request("train", state, config={"reduce": reduce}, reduce=reduce, clients=clients)

    def update(self, state, replies):
        if self.context.parameters["reduce"] == "mean":
            return dict(replies)
        losses = [metrics["loss"] for metrics in replies.client_metrics]
        seen = [replies["w"].ravel(), replies.clients, replies.client_samples, losses]
        # Each sum depends on the order too.
        return {"w": np.float32([np.cumsum(values).sum() for values in seen])}


def observer(**parameters):
    return {"strategy.entrypoint": f"{MODULE}:Observer", "strategy.parameters": parameters}


TRIMMED = {"aggregation.algorithm": "trimmedmean", "aggregation.parameters": {"group": "1"}}


def run(folder, options, **faults):
    spec = {"rounds": 3, "seed": 0, "workers.replicas": 5, "quorum.percent": 100}
    spec |= {"task.entrypoint": f"{MODULE}:Client", "task.parameters": {}}
    folder.mkdir(exist_ok=True)
    return run_job(Scenario(0, spec | options, Faults(**faults)), folder)


@pytest.mark.parametrize(
    "options",
    [
        TRIMMED,
        observer(reduce="each"),
        observer(reduce="concat"),
        observer(reduce="each", cyclic=""),
        observer(reduce="mean", cyclic=""),
    ],
)
def test_a_restarted_simulation_equals_real_workers(tmp_path, options):
    real = run(tmp_path / "real", options)
    simulated = run(tmp_path / "simulated", options | SIMULATED, coordinator_crashes={7})
    assert simulated.summary["phase"] == "Succeeded", simulated.summary["message"]
    np.testing.assert_equal(simulated.model, real.model)


@pytest.mark.parametrize(
    ("options", "reason"),
    [(TRIMMED, "fewer than 5 simulated clients"), (observer(reduce="each", cyclic=""), "names 2")],
)
def test_a_round_fails_without_the_clients_that_it_needs(tmp_path, options, reason):
    record = run(tmp_path, options | SIMULATED | {"task.parameters": {"diverges": "2"}})
    assert reason in record.summary["message"]


@pytest.mark.parametrize(
    ("options", "norms"),
    [
        ({}, {0, 2, 8, 18, 32}),
        (SIMULATED, {1, 18}),
        ({"security.secureAggregation.mode": "required"}, {None}),
    ],
)
def test_the_norms_of_unmasked_updates_are_recorded(tmp_path, options, norms):
    events = run(tmp_path, options).events
    assert {event.get("norm") for event in events if event["event"] == "update"} == norms


@pytest.mark.parametrize("crashes", [set(), {9}])
@pytest.mark.parametrize(("diverges", "reason"), [("all", "UpdatesRejected"), ("2", "Completed")])
def test_a_private_simulation_fails_if_no_client_has_counted(tmp_path, diverges, reason, crashes):
    private = {"privacy.unit": "client", "privacy.epsilon": 8, "privacy.clip": 1}
    options = SIMULATED | private | {"task.parameters": {"diverges": diverges}}
    record = run(tmp_path, options, coordinator_crashes=crashes)
    assert (record.summary["reason"], record.summary["rounds_completed"]) == (reason, 3)
