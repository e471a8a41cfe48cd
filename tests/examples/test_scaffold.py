"""The template `scaffold` reaches the optimum of the pooled rows, whatever goes wrong, and has the
same bytes however it runs.
"""

import inspect
import random
from collections import Counter
from functools import cache

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file

from fedcore.cli.templates.scaffold.task import Logistic
from fedcore.strategy import FedAvg, run_in_process
from fedcore.tasks import Context, Trained
from support.runs import Runs
from tests.examples.conftest import TEMPLATES
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

SCAFFOLD = {"strategy.entrypoint": "fedcore.cli.templates.scaffold.task:Scaffold"}
JOB = {
    "rounds": 60,
    "task.entrypoint": f"{__name__}:Logistic",
    "workload.policy": "fixed",
    "workload.epochs": 10,
    "quorum.percent": 100,
}
WORKERS = {"workers.replicas": 6, "quorum.workersPerRound": 3}
SIMULATED = {"workers.replicas": 2, "simulation.clients": 6}


class Unreliable(Logistic):
    """In some rounds, it sends NaN after it has changed its control variate.

    With the parameter `once`, its second attempt is good.
    """

    def __init__(self, context):
        super().__init__(context)
        self.context = context

    def train(self, weights, work):
        trained, marker = (
            super().train(weights, work),
            self.context.state_dir / f"failed-{work.round}",
        )
        if (work.round + self.context.index) % 7 == 0 and not (
            "once" in self.context.parameters and marker.exists()
        ):
            marker.touch()
            trained.weights["w"][0] = np.nan
        return trained


class Leaving(Logistic):
    """A seventh client fails for good in round 3."""

    def __init__(self, context):
        super().__init__(context)
        self.index = context.index

    def train(self, weights, work):
        if self.index == 6 and work.round >= 3:
            raise OSError("the disk is gone")
        return super().train(weights, work)


class Plain(Logistic):
    """The same local steps without control variates, for FedAvg."""

    def train(self, weights, work):
        for _ in range(10):
            weights["w"] -= 0.2 * self.gradient(weights["w"])
        return Trained(weights, self.samples())


@cache
def optimum():
    from sklearn.linear_model import LogisticRegression

    clients = [Logistic(Context(index, 6, 0)) for index in range(6)]
    x, y = np.vstack([one.x for one in clients]), np.concatenate([one.y for one in clients])
    return (
        LogisticRegression(
            C=1 / (0.1 * len(y)), fit_intercept=False, solver="newton-cholesky", tol=1e-14
        )
        .fit(x, y)
        .coef_[0]
    )


def distance(model):
    found = np.abs(model["w"] - optimum()).max()
    print(f"distance from the optimum: {found:.1e}")
    return found


def run(folder, options, faults=None):
    folder.mkdir()
    record = run_job(Scenario(0, JOB | options, faults or Faults()), folder)
    assert record.events[-1]["reason"] == "Completed", record.events[-1]
    return record


def disturbances(events):
    """Count rejected updates, restarts of workers, and restarts of the coordinator."""
    kinds = Counter(event.get("result") or event.get("kind") or event["event"] for event in events)
    return kinds["rejected"], kinds["restart"], kinds["coordinator_resumed"]


@pytest.mark.long
def test_it_reaches_the_optimum_with_sampling_rejected_updates_and_kills_and_fedavg_does_not(
    tmp_path,
):
    draw, unreliable = (
        random.Random(0).sample,
        {"task.entrypoint": f"{__name__}:Unreliable", "quorum.percent": 60},
    )
    faults = Faults(
        worker_crashes=set(draw(range(20, 400), 6)),
        coordinator_crashes=set(draw(range(20, 400), 4)),
    )
    record = run(tmp_path / "scaffold", SCAFFOLD | WORKERS | unreliable, faults)
    assert min(disturbances(record.events)) >= 3
    assert distance(record.model) < 1e-6
    clients = [Plain(Context(index, 6, 0)) for index in range(6)]
    # Even without sampling or faults.
    assert distance(run_in_process(FedAvg, clients, rounds=JOB["rounds"]).weights) > 1e-2


@pytest.mark.long
@pytest.mark.parametrize("sampled", [3, 6])
def test_disturbed_workers_give_the_bytes_of_a_simulation(tmp_path, sampled):
    # A sampled worker that is killed is replaced by another, which a simulation never does.
    faults = Faults(
        worker_crashes={21, 40} if sampled == 6 else set(), coordinator_crashes={30, 52}
    )
    job = SCAFFOLD | {
        "rounds": 8,
        "task.entrypoint": f"{__name__}:Unreliable",
        "task.parameters": {"once": "yes"},
    }
    record = run(tmp_path / "workers", job | WORKERS | {"quorum.workersPerRound": sampled}, faults)
    assert [count > 0 for count in disturbances(record.events)] == [True, sampled == 6, True]
    simulated = run(
        tmp_path / "simulated",
        SCAFFOLD | SIMULATED | {"rounds": 8, "simulation.clientsPerRound": sampled},
    )
    assert record.model["w"].tobytes() == simulated.model["w"].tobytes()


@pytest.mark.long
def test_it_reaches_the_optimum_of_the_remaining_clients(tmp_path):
    job = {"task.entrypoint": f"{__name__}:Leaving", "workers.replicas": 7, "quorum.percent": 80}
    assert distance(run(tmp_path / "job", SCAFFOLD | job).model) < 1e-6


@pytest.mark.long
def test_processes_that_are_killed_reach_the_optimum_with_the_bytes_of_a_simulation(tmp_path):
    runs = Runs(tmp_path, job=yaml.safe_load((TEMPLATES["scaffold"] / "job.yaml").read_text()))
    (tmp_path / "task.py").write_text((TEMPLATES["scaffold"] / "task.py").read_text())
    (tmp_path / "unreliable.py").write_text(
        f"import numpy as np\nfrom task import Logistic\n\n\n{inspect.getsource(Unreliable)}"
    )
    unreliable = {
        "spec.task.entrypoint": "unreliable:Unreliable",
        "spec.task.parameters.once": "1",
        "spec.quorum.percent": 100,
    }
    unreliable["spec.failurePolicy.restartBackoffSeconds"] = 1
    # A restarted coordinator waits for its sample, so the job cannot end before the killed workers
    # are back.
    # Sampled.
    coordinator, workers = (
        ["--kill=coordinator@6", "--kill=coordinator@20"],
        ["--kill=worker-5@3", "--kill=worker-0@12"],
    )
    try:
        both = runs.run(unreliable, *coordinator, *workers, run_dir=tmp_path / "both", limit=200)
        same_sample = runs.run(
            unreliable, *coordinator, run_dir=tmp_path / "coordinator", limit=200
        )
        simulated = runs.run(None, "--simulate", run_dir=tmp_path / "simulated", limit=200)
    finally:
        runs.kill()
    for done in (both, same_sample, simulated):
        assert done.exit_code == 0, done.stderr
        assert distance(load_file(done.run_dir / "model.safetensors")) < 1e-6
    assert disturbances(both.events)[0] > 10
    assert [
        (done.summary["worker_restarts"], done.summary["coordinator_restarts"])
        for done in (both, same_sample)
    ] == [(2, 2), (0, 2)]
    assert same_sample.model == simulated.model
