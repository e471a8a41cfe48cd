"""A worker that has lost its disk goes on at the job's position, or stops and says why."""

import json
import shutil
from unittest.mock import patch

import numpy as np
import pytest

from fedcore.client.lifecycle import Client
from fedcore.tasks.rejoining import find_position
from support.caveats import values_by_worker
from support.markers import long_except
from tests.reference.harness import Killed
from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.threads import run_script
from tests.reference.task import process

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

# The weight is the sum of all learning rates, each times one more than its epoch.
SCRIPT = """
import copy, torch, fedcore
from torch.optim.lr_scheduler import *

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
loader = torch.utils.data.DataLoader(torch.ones(3, 1))
scheduler, others, best = None, [], 0.0
{setup}
for epoch in fedcore.epochs(9, model, optimizer, scheduler, loader, *others):
    total = 0.0
    for x in fedcore.batches(loader):
        optimizer.zero_grad()
        loss = -(1 + epoch) * model(x).sum()
        loss.backward()
        optimizer.step()
        total += loss.item()
        {each_step}
    best = min(best, total)
    {each_epoch}
"""
_DECAY = "scheduler = StepLR(optimizer, 1, 0.8)"
_BY_STEPS = {"workload.steps": 2, "workload.epochs": 1}
_REJOINS = {
    "by epoch": (_DECAY, "pass", "scheduler.step()", {}),
    "by step": (_DECAY, "scheduler.step()", "pass", {"workload.epochs": 2}),
    "after a warm-up": (_DECAY, "pass", "epoch and scheduler.step()", {}),
    "after sync": (_DECAY, "pass", "fedcore.sync(model); scheduler.step()", {}),
    "within an epoch": (_DECAY, "pass", "scheduler.step()", _BY_STEPS),
    "constant rate": ("", "pass", "pass", {"transport.compression": True}),
}
_STOPS = {
    "rate by hand": ("", "pass", "if epoch == 8: optimizer.param_groups[0]['lr'] /= 2"),
    "rate from a library": ("", "pass", "optimizer.param_groups[0].update(lr=0.5)"),
    "plateau": ("scheduler = ReduceLROnPlateau(optimizer)", "pass", "scheduler.step(total)"),
    "personal module": ("others = [torch.nn.Linear(1, 1)]", "pass", "pass"),
    "moving average": ("ema = copy.deepcopy(model)", "ema.weight.data += 1", "pass"),
}


def run(folder, text, options, *, loses_disk):
    """Run four rounds. The last worker's disk is lost as the third begins."""
    lost = []

    def train(client, order, *arguments, original=Client.train):
        worker = process.get()
        is_last = worker._options.index == spec["workers.replicas"] - 1
        if loses_disk and order.round == 3 and is_last and not lost:
            lost.append(worker)
            shutil.rmtree(client._store._folder.parent)
            worker.killed = True
            raise Killed
        return original(client, order, *arguments)

    spec = {"rounds": 4, "workers.replicas": 1, "workload.epochs": 1} | options
    spec = {"task.script.path": "train.py", "workload.policy": "fixed"} | spec
    folder.mkdir()
    with patch.object(Client, "train", train):
        return run_script(text, Scenario(0, spec, Faults()), folder).record


def write(setup, each_step, each_epoch):
    return SCRIPT.format(setup=setup, each_step=each_step, each_epoch=each_epoch)


@pytest.mark.parametrize("kind", long_except(_REJOINS, ["by epoch"]))
def test_a_script_rejoins_with_the_right_epoch_and_rate(tmp_path, kind):
    *parts, options = _REJOINS[kind]
    whole = run(tmp_path / "whole", write(*parts), options, loses_disk=False)
    rejoined = run(tmp_path / "rejoined", write(*parts), options, loses_disk=True)
    np.testing.assert_allclose(rejoined.model["weight"], whole.model["weight"], rtol=1e-6)
    assert values_by_worker(rejoined.summary, "state_lost", int) == {"worker-0": [2]}


@pytest.mark.parametrize("kind", long_except(_STOPS, ["rate by hand"]))
def test_a_script_that_needs_its_state_stops(tmp_path, kind):
    summary = run(tmp_path / "job", write(*_STOPS[kind]), {}, loses_disk=True).summary
    assert (summary["phase"], summary["rounds_completed"]) == ("Failed", 2)
    assert "its state of round 2 is gone" in summary["message"]


def test_the_quorum_goes_on_without_such_a_worker(tmp_path):
    options = {"workers.replicas": 3, "quorum.percent": 66}
    record = run(tmp_path / "job", write(*_STOPS["plateau"]), options, loses_disk=True)
    assert record.summary["phase"] == "Succeeded"
    assert record.summary["participation"]["worker-2"]["rounds_counted"] == 2
    assert "its state of round 2 is gone" in json.dumps(record.events)


@pytest.mark.parametrize(
    ("keys", "can_rejoin"),
    [
        ([], True),
        (["optimizer/state/0/tensor/exp_avg", "batches/position"], True),
        (["personal/head.weight"], False),
        (["batches/position", "count"], False),
    ],
)
def test_a_task_rejoins_only_without_a_state_of_its_own(keys, can_rejoin):
    assert (find_position(dict.fromkeys(keys, np.zeros(1))) == ()) == can_rejoin
