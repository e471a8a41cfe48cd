"""Code gives the same bytes in the sandbox as in the worker, or the same epsilon."""

import shutil
import sys
from dataclasses import replace

import pytest

from fedcore._util.process.landlock import landlock_version
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.client.activity import Activity
from fedcore.protocol.messages import BaselineOrder, MetricBounds, PrivacyPlan
from fedcore.simulation.baselines.trainer import BaselineTrainer
from support.isolated import BASE, EVALUATE, FINISH, ProjectRun, assert_same_result
from support.main_guard import with_main_guard

pytestmark = [pytest.mark.integration, pytest.mark.linux]

_EVALUATION = """
import numpy as np, fedcore
from fedcore.metrics import mean
from fedcore.tasks import Evaluated, Trained, client_method

def evaluate(weights):
    return Evaluated(200, {"loss": mean((np.linspace(0, 1, 200) - weights["w"]) ** 2)})
"""
_TASK = f"""{_EVALUATION}
drawn_at_import = np.random.rand()

class task:
    evaluate = staticmethod(evaluate)

    def __init__(self, context):
        self.state = context.state
        self.state["total"] = np.random.rand(1) + drawn_at_import

    def samples(self):
        return 200

    eval_samples = samples

    def initial_weights(self, seed):
        return dict(w=np.random.rand(1))

    def train(self, weights, work):
        self.state["total"] += np.random.rand()
        return Trained(dict(w=weights["w"] + self.state["total"]), 200)

    @client_method
    def scale(self, weights, work):
        return Trained(dict(w=work.config["factor"] * self.state["total"]), 200)
"""
_SCRIPT = f"""{_EVALUATION}
model = dict(w=np.zeros(1))
for epoch in fedcore.epochs(2, model, samples=200, evaluate=evaluate):
    model["w"] += np.random.rand()
"""
_TORCH_SCRIPT = """
import torch, fedcore
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.manual_seed(0)
data = TensorDataset(torch.randn(60, 2), torch.arange(60) % 2)
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
{setup}
for epoch in fedcore.epochs(2, model, optimizer, loader):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""
_LOADER_WORKERS = "loader = DataLoader(data, 10, shuffle=True, num_workers=2)"
_TWO_PROCESSES = """
torch.distributed.init_process_group("gloo")
assert torch.distributed.get_world_size() == 2
model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(data, 10, sampler=DistributedSampler(data))
"""
_OPACUS = """
from opacus import PrivacyEngine
model, optimizer, loader = PrivacyEngine(accountant="rdp").make_private(
    module=model,
    optimizer=optimizer,
    data_loader=DataLoader(data, 30),
    noise_multiplier=2.0,
    max_grad_norm=1.0,
)
"""
_PRIVATE_TASK = """
import torch
from fedcore.tasks import PrivateTorchTask

def task(context):
    data = (torch.randn(200, 2), torch.arange(200) % 2)
    patients = [f"patient-{row // 2}" for row in range(200)]
    return PrivateTorchTask(
        module=lambda: torch.nn.Linear(2, 2),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        loss=torch.nn.CrossEntropyLoss(),
        train_data=data,
        eval_data=data,
        patients=patients,
        eval_patients=patients,
        batch_size=50,
    )
"""


@pytest.fixture(autouse=True)
def _forget_project(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("compared", None)


def test_a_strategy_calls_a_method_that_uses_the_state(tmp_path):
    def train_and_scale(run):
        run.train(1)
        request = RequestFile.for_training(run.model, {"factor": 3})
        run.train(2, replace(request, call=request.call.model_copy(update={"method": "scale"})))
        assert run.model.tensor("w") == 3 * run.runner.state["total"]
        return bytes(run.model.body)

    methods = ["train", "scale"]
    assert_same_result(tmp_path, "compared:task", _TASK, train_and_scale, methods=methods)


def _compare_with_baseline(run):
    def evaluate(order, file):
        return {0: run.runner.evaluate(order, file)}

    initial_model = run.model.copy()
    run.train(1)
    run.train(2)
    order = FINISH.model_copy(update={"baseline": BaselineOrder(start=BASE, rounds=1, epochs=1)})
    trainer = BaselineTrainer(run.create_task, run.welcome, run.options, evaluate, run.state_dir)
    federated = trainer.evaluate_final(order, run.model)
    report = run.runner.finish(order, run.model)
    report = trainer.compare(order, report, initial_model, federated, Activity(2))
    assert not report.baseline_problem
    assert [score.model for score in report.scores] == ["federated", "alone"]
    return report.scores


def test_the_baseline_of_a_task(tmp_path):
    _, alone = assert_same_result(tmp_path, "compared:task", _TASK, _compare_with_baseline)
    assert alone.differences["loss"].method == "paired bootstrap"


@pytest.mark.skipif(not landlock_version(), reason="needs Landlock")
def test_the_baseline_of_a_script(tmp_path):
    assert_same_result(tmp_path, "train.py", _SCRIPT, _compare_with_baseline)


def test_a_script_with_loader_workers(tmp_path):
    script = with_main_guard(_TORCH_SCRIPT.format(setup=_LOADER_WORKERS))
    assert_same_result(tmp_path, "train.py", script)


@pytest.mark.long
def test_two_processes_under_torchrun(tmp_path):
    script = _TORCH_SCRIPT.format(setup=_TWO_PROCESSES)
    assert_same_result(tmp_path, "train.py", script, parameters={"processes": "2"})


def test_private_training_by_patient_with_private_metrics(tmp_path):
    def spend(run):
        first = run.train(1).epsilon
        second = run.train(2).epsilon
        assert 0 < first < second
        assert "loss" in run.runner.evaluate(EVALUATE, run.model).metrics
        return first, second, run.runner.abilities

    metrics = (MetricBounds(name="loss", min=0, max=2),)
    plan = PrivacyPlan(
        epsilon=8, delta=1e-5, clip=1, rounds=2, epochs=1, unit="patient", metrics=metrics
    )
    assert_same_result(tmp_path, "compared:task", _PRIVATE_TASK, spend, privacy=plan)


@pytest.mark.long
def test_the_count_of_opacus_survives_the_loss_of_all_that_the_child_can_write(tmp_path):
    script = _TORCH_SCRIPT.format(setup=_OPACUS)
    plain = ProjectRun(tmp_path / "plain", "train.py", script, is_confined=False)
    for number in 1, 2:
        plain.train(number)
        confined = ProjectRun(tmp_path / "inside", "train.py", script, is_confined=True)
        confined.train(1)
        assert confined.runner.task.claimed_epsilon == plain.runner.task.claimed_epsilon > 0
        del confined  # ends the child
        shutil.rmtree(tmp_path / "inside/state/task")
        shutil.rmtree(tmp_path / "inside/project")


PARTIAL = """
import numpy as np
from fedcore.tasks import Trained

class Task:
    def __init__(self, context): pass
    def samples(self): return 1
    partial_work = True
    def initial_weights(self, seed): return {"w": np.zeros(1)}
    def train(self, weights, work):
        for batch in range(1, 101):
            weights["w"] += 1
            work.report(batch / 100)
            if CONDITION:
                break
        return Trained(weights, 1)
"""


@pytest.mark.parametrize(
    ("condition", "batches"),
    [("work.should_stop()", 37), ("batch == 40 and not work.should_stop()", 100)],
)
def test_partial_work_ends_at_the_same_batch(tmp_path, condition, batches):
    def action(run):
        report = run.train(1, fraction=0.37, min_fraction=0.1)
        return report.fraction, run.model.tensor("w").item()

    source = PARTIAL.replace("CONDITION", condition)
    found = assert_same_result(tmp_path, f"partial_{batches}:Task", source, action)
    assert found == (batches / 100, batches)
