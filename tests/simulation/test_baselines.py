"""Baselines of a real PyTorch model equal training by hand, however the job runs."""

import json
from types import SimpleNamespace

import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.nn import functional

from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.tasks import TorchTask, Work, to_state
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

JOB = {
    "rounds": 3,
    "task.entrypoint": f"{__name__}:task",
    "workers.replicas": 3,
    "quorum.percent": 100,
    "evaluation.baselines": True,
}
SIMULATED = {"simulation.clients": 3, "workers.replicas": 2}


def network():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 2))


def data(indexes, part):
    generators = [torch.Generator().manual_seed(2 * index + part) for index in indexes]
    x = torch.cat(
        [
            torch.randn(48, 4, generator=generator) + index / 2
            for index, generator in zip(indexes, generators, strict=True)
        ]
    )
    return x, (x[:, 0] > x[:, 1] + x[:, 2].sin()).long()


def task(context, indexes=None):
    return TorchTask(
        module=network,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.2),
        loss=functional.cross_entropy,
        train_data=data(indexes or [context.index], 0),
        eval_data=data([context.index], 1),
        batch_size=16,
        metrics=["roc_auc"],
    )


def broken_task(context):
    made = task(context)
    if context.state_dir.parent.name == "baseline":
        made.train = lambda *_: 1 / 0
    return made


def by_hand(trained_on, evaluated_on):
    own, module = task(SimpleNamespace(index=0), trained_on), network().eval()
    weights = own.initial_weights(init_seed(0))
    for number in (1, 2, 3):
        weights = own.train(weights, Work(1.0, task_seed(0, trained_on[0], number), number)).weights
    to_state(module, weights)
    x, y = data(evaluated_on, 1)
    logits = module(x).detach()
    expected = {
        "roc_auc": roc_auc_score(y, logits[:, 1] - logits[:, 0]),
        "loss": functional.cross_entropy(logits, y).item(),
    }
    return {
        "roc_auc": pytest.approx(expected["roc_auc"], abs=0.002),
        "loss": pytest.approx(expected["loss"], rel=1e-5),
    }


def run(folder, options):
    events = run_job(Scenario(0, JOB | options, Faults()), folder).events
    assert events[-1]["reason"] == "Completed"
    scores = {
        (one["model"], one.get("trained_on"), one["site"]): one["metrics"]
        for one in events
        if one["event"] == "site_evaluated"
    }
    return scores, [one for one in events if one["event"] == "baseline_missing"]


@pytest.mark.long
def test_each_worker_trains_alone(tmp_path):
    scores, missing = run(tmp_path, {"coordinator.checkpoint.keep": 2})
    assert not missing
    for index in range(3):
        assert scores["alone", f"worker-{index}", f"worker-{index}"] == by_hand([index], [index])
    assert len(scores) == 6


@pytest.mark.long
def test_a_simulation_adds_the_matrix_and_the_pooled_data(tmp_path):
    scores, missing = run(tmp_path, SIMULATED)
    assert not missing
    assert len(scores) == 3 + 3 * 4 + 4
    assert scores["alone", "client-2", "client-0"] == by_hand([2], [0])
    assert scores["alone", "client-1", None] == by_hand([1], [0, 1, 2])
    assert scores["pooled", None, "client-1"] == by_hand([0, 1, 2], [1])
    assert scores["pooled", None, None] == by_hand([0, 1, 2], [0, 1, 2])


@pytest.mark.integration
def test_with_secure_aggregation_only_the_site_sees_its_comparison(tmp_path):
    scores, missing = run(tmp_path, {"security.secureAggregation.mode": "required"})
    assert (scores, len(missing)) == ({}, 3)
    own = json.loads((tmp_path / "state-1/worker-1/comparison.json").read_text())["scores"]
    assert [score["model"] for score in own] == ["federated", "alone"]
    assert own[1]["metrics"] == by_hand([1], [1])
    shown = (tmp_path / "state-1/worker-1/comparison.html").read_text()
    assert f"{own[1]['metrics']['roc_auc']:.3f}" in shown
    interval = own[1]["differences"]["roc_auc"]
    assert (
        interval["low"]
        < own[0]["metrics"]["roc_auc"] - own[1]["metrics"]["roc_auc"]
        < interval["high"]
    )
    assert f"({interval['low']:.3f} to {interval['high']:.3f})" in shown
    assert (
        "gain in roc_auc (paired bootstrap, assuming independent rows)"
        in (tmp_path / "state-1/worker-1/comparison.html").read_text()
    )


def test_a_failure_of_a_baseline_is_reported_and_does_not_fail_the_job(tmp_path):
    scores, missing = run(tmp_path, {"task.entrypoint": f"{__name__}:broken_task"})
    assert {key[0] for key in scores} == {"federated"}
    assert ["training failed: ZeroDivisionError" in one["reason"] for one in missing] == [True] * 3


def personal_task(context):
    return TorchTask(
        module=network,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.2),
        loss=functional.cross_entropy,
        train_data=data([context.index], 0),
        eval_data=data([context.index], 1),
        share=["0.*", "1.*"],
    )


def test_an_evaluator_reports_no_metrics_of_untrained_personal_layers(tmp_path, capsys):
    options = {
        "task.entrypoint": f"{__name__}:personal_task",
        "workers.evaluators": 1,
        "rounds": 1,
        "evaluation.baselines": False,
    }
    summary = run_job(Scenario(0, JOB | options, Faults()), tmp_path).summary
    assert "the model has personal layers" in capsys.readouterr().err
    assert not [name for name in summary["metrics"] if name.startswith("test_")]
