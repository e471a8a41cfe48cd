"""Code around `TorchTask.train` sees the same weights in a worker as in a unit test."""

import numpy as np
import pytest

pytest.importorskip("torch")

import torch

from fedcore.tasks import Context, TorchTask, Trained, Work, client_method
from fedcore.tasks.client_methods import call_method
from fedcore.tasks.context import creating_task

WORK = Work(epochs=1, seed=0, round=1)
ARGUMENTS = {
    "module": lambda: torch.nn.Linear(1, 1, bias=False),
    "optimizer": lambda parameters: torch.optim.SGD(parameters, lr=0.125),
    "loss": torch.nn.MSELoss(),
    "train_data": (torch.ones(4, 1), torch.ones(4, 1)),
    "device": "cpu",
}
STEP = 0.25
"""What one epoch adds to a weight of 0."""


def half_step(train, weights, work):
    update = train(weights, work).weights["weight"] - weights["weight"]
    return Trained({"weight": weights["weight"] + update / 2}, 4)


class Overriding(TorchTask):
    def train(self, weights, work):
        return half_step(super().train, weights, work)


class Extending(TorchTask):
    @client_method
    def probe(self, weights, work):
        return half_step(self.train, weights, work)


class Wrapping:
    def __init__(self, **arguments):
        self.inner = TorchTask(**arguments)

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def train(self, weights, work):
        return half_step(self.inner.train, weights, work)


def patched(**arguments):
    task = TorchTask(**arguments)
    train = task.train
    task.train = lambda weights, work: half_step(train, weights, work)
    return task


def zero():
    return {"weight": np.zeros((1, 1), np.float32)}


def call_as_a_worker(create, method, weights):
    with creating_task(Context(index=0, replicas=1, seed=0)):
        task = create(**ARGUMENTS)
    return call_method(task, method, weights, WORK, 4)


@pytest.mark.parametrize(
    ("create", "method"),
    [(Overriding, "train"), (Extending, "probe"), (Wrapping, "train"), (patched, "train")],
)
def test_the_update_is_trained_minus_given(create, method):
    in_test = getattr(create(**ARGUMENTS), method)(zero(), WORK)
    in_worker = call_as_a_worker(create, method, zero())
    assert in_test.weights["weight"] == in_worker.weights["weight"] == STEP / 2


@pytest.mark.parametrize("create", [TorchTask, Extending])
def test_a_task_that_does_not_override_train_needs_no_second_model(create):
    weights = zero()
    trained = call_as_a_worker(create, "train", weights)
    assert trained.weights["weight"] is weights["weight"]
    assert weights["weight"] == STEP
