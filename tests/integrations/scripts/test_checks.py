"""Loops that would train, restore or evaluate the wrong object are refused, and similar ones that
do not are accepted.
"""

import pytest

from tests.reference.jobs import Faults, Scenario

pytest.importorskip("torch")

from tests.reference.scripts.threads import run_script

pytestmark = pytest.mark.fresh_process

SCRIPT = """
import copy, torch, fedcore
from torch import nn
from torch.nn.utils import prune
from torch.optim import SGD, lr_scheduler

model, x, count, others = nn.Linear(2, 2), torch.ones(1, 2), 3, []
optimizer = SGD(model.parameters(), 0.1)
evaluated = model
{before}
for epoch in fedcore.epochs(count, model, optimizer, *others, samples=1, evaluate=lambda: dict(samples=1, loss=evaluated(x).sum())):
    {inside}
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
SGD(model.parameters(), 0.1).step()
"""  # noqa: E501
WRAPPER = """
class Wrapper:
    def __init__(self, inner):
        self.inner = inner
        self.step, self.zero_grad = inner.step, inner.zero_grad
        self.state_dict, self.load_state_dict = inner.state_dict, inner.load_state_dict

others, optimizer = [optimizer], Wrapper(SGD(model.parameters(), 0.2))
"""
BY_HAND = "optimizer.param_groups[0]['lr'] = 0.1 * (1 - epoch / count)"
REFUSED = {
    "a new optimizer": (
        "",
        "if epoch == 1: optimizer = SGD(model.parameters(), 0.01)",
        "a different optimizer from",
    ),
    "a new model": (
        "",
        "if epoch == 1: model = copy.deepcopy(model); optimizer = SGD(model.parameters(), 0.1)",
        "a different model from",
    ),
    "a head beside the model": (
        "optimizer.add_param_group({'params': nn.Linear(2, 2).parameters()})",
        "pass",
        "would never be sent",
    ),
    "a scheduler that is not passed": (
        "scheduler = lr_scheduler.StepLR(optimizer, 1)",
        "pass",
        "pass that to fedcore.epochs",
    ),
    "a rate set by hand for fewer epochs": ("count = 2", BY_HAND, "schedule covers only 2"),
    "evaluating a moving average": (
        "evaluated = copy.deepcopy(model); others = [evaluated]",
        "pass",
        "instead of the global model",
    ),
    "samples of each batch": (
        "",
        "for batch in x.T: fedcore.log(samples=len(batch))",
        "not of a batch",
    ),
    "pruning": (
        "",
        "prune.l1_unstructured(model, 'weight', 0.5)",
        "added or removed tensors of the model: weight, weight_mask",
    ),
    "a lazy layer": ("model = nn.LazyLinear(2)", "pass", "run it on one batch"),
}
ACCEPTED = {
    "a constant rate for fewer epochs": ("count = 1", "pass"),
    "a rate set by hand": ("", BY_HAND),
    "a wrapped optimizer": (WRAPPER, "pass"),
    "an optimizer for the inputs": ("", "SGD([torch.zeros(1, requires_grad=True)], 0.1).step()"),
    "a personal head": (
        (
            "others = [nn.Linear(2, 2)]; optimizer.add_param_group({'params': "
            "others[0].parameters()}); evaluated = nn.Sequential(model, *others)"
        ),
        "fedcore.log(samples=1)",
    ),
}


def run(folder, before, inside):
    spec = {
        "rounds": 3,
        "workers.replicas": 1,
        "workload.epochs": 1,
        "task.script.path": "train.py",
    }
    return run_script(
        SCRIPT.format(before=before, inside=inside), Scenario(0, spec, Faults()), folder
    )


@pytest.mark.integration
@pytest.mark.parametrize("name", REFUSED)
def test_a_loop_is_refused_with_the_reason(tmp_path, name):
    *script, reason = REFUSED[name]
    summary = run(tmp_path, *script).record.summary
    assert summary["reason"] == "NonRetryableExit"
    assert reason in summary["message"]


@pytest.mark.integration
@pytest.mark.parametrize("name", ACCEPTED)
def test_a_loop_is_accepted(tmp_path, name):
    outcome = run(tmp_path, *ACCEPTED[name])
    assert outcome.record.summary["phase"] == "Succeeded"
    assert outcome.finished
