"""A script's state comes back where it was, also on a machine with other devices."""

import numpy as np
import pytest
import torch

from fedcore.integrations.scripts.files import ScriptFiles
from fedcore.integrations.scripts.script_side.state import ClientState, wrap_model
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks import Context, Work, WorkTerms
from support.devices import counting_traffic
from tests.reference.scripts.compare import check
from tests.reference.scripts.idioms import draw, draw_balanced, write
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.fresh_process, pytest.mark.integration]

SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))]
STEPS = """
import sys, torch, fedcore
device, steps = sys.argv[1], int(sys.argv[2])
model = torch.nn.Linear(2, 1).to(device)
optimizer = torch.optim.Adam(model.parameters())
counter = torch.zeros((), device=device)
for epoch in fedcore.epochs(2, model, optimizer, samples=1):
    for step in fedcore.batches(range(steps)):
        optimizer.zero_grad()
        model(torch.randn(2, device=device)).square().backward()
        optimizer.step()
        fedcore.log(loss=counter.fill_(step))
"""


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_script_with_kills_equals_the_reference_on_that_device(seed, device):
    script, scenario = draw_balanced(seed) if seed % 10 == 9 else draw(seed)
    scenario.faults.worker_crashes.add(3 + seed % 3)
    check(write(script.idioms | {"device": str(device)}), scenario)


@pytest.mark.parametrize("by_steps", [False, True])
def test_an_ordinary_step_never_waits(tmp_path, device, by_steps):
    def waits(steps):
        context = Context(0, 1, 0, {"args": f"{device} {steps}"}, terms=WorkTerms(proximal_mu=0.1))
        work = Work(1, 0, 1, steps=steps if by_steps else None, time_is_up=lambda: False)
        task = load_script("train.py", tmp_path)(context)
        weights = task.initial_weights(0)
        with counting_traffic() as traffic:
            for _ in range(2):
                assert task.train(weights, work).loss == (steps - 1) / 2
        task.finish(weights)
        return traffic["waits"]

    with script_threads(STEPS, tmp_path):
        assert waits(steps=30) == waits(steps=3) > 0


class Shadow:
    """Takes the tensors of its state as they come, as a moving average by hand does."""

    def __init__(self, device):
        self.tensors = {
            "small": [torch.randn(2).to(device)],
            "large": [torch.randn(10_000).to(device)],
            "transposed": [torch.randn(100, 100).to(device).T],
            "bfloat16": [torch.randn(10_000).bfloat16().to(device)],
            "always on the CPU": [torch.randn(10_000)],
        }

    def state_dict(self):
        return self.tensors

    def load_state_dict(self, tensors):
        self.tensors = tensors


class Training:
    def __init__(self, device, folder):
        self.model = torch.nn.Linear(100, 100).to(device)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.shadow = Shadow(device)
        scaler = torch.amp.GradScaler(device.type, enabled=device.type != "cpu")
        objects = [self.optimizer, self.shadow, scaler]
        wrapped = wrap_model(self.model, None, objects)
        wrapped.release()
        self.state = ClientState([wrapped, *objects], ScriptFiles(folder))

    def train(self):
        """Take a step, and leave gradients for the next one."""
        self.model.weight.sum().backward()
        self.optimizer.step()
        self.model.weight.sum().backward()

    def tensors(self):
        weight = self.model.weight
        shadows = {name: tensor for name, [tensor] in self.shadow.tensors.items()}
        return shadows | {"gradient": weight.grad, "mean": self.optimizer.state[weight]["exp_avg"]}


@pytest.mark.parametrize(("had_device", "has_device"), [(True, True), (True, False), (False, True)])
def test_a_state_loads_with_and_without_the_device(
    tmp_path, monkeypatch, device, had_device, has_device
):
    def start(*, with_device):
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: with_device)
        return Training(device if with_device else torch.device("cpu"), tmp_path)

    before = start(with_device=had_device)
    before.train()
    saved = before.state.save()
    after = start(with_device=has_device)
    after.state.load(saved)
    for name, tensor in after.tensors().items():
        assert tensor.is_cpu == (name == "always on the CPU" or not has_device), name
        assert torch.equal(tensor.cpu(), before.tensors()[name].cpu()), name
    after.train()


def test_the_generator_of_the_device_goes_on_where_it_was(tmp_path, device):
    state = ClientState([], ScriptFiles(tmp_path))
    saved = state.save()
    expected = torch.rand(3, device=device).cpu()
    state.load(saved)
    np.testing.assert_array_equal(torch.rand(3, device=device).cpu(), expected)
