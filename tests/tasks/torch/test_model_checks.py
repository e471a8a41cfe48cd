"""A `TorchTask` gives the warnings that a script gives for the same model."""

import pytest
import torch
from torch import nn

from fedcore.tasks import Context, TorchTask, Work
from fedcore.tasks.context import creating_task


class Scaled(nn.Linear):
    def __init__(self, mean):
        super().__init__(2, 1)
        self.mean = nn.Buffer(torch.tensor(mean))

    def forward(self, inputs):
        return super().forward(inputs - self.mean)


def make_task(module, optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1), **options):
    context = Context(0, 1, 0)
    data = torch.utils.data.TensorDataset(torch.arange(16.0).reshape(8, 2), torch.ones(8, 1))
    with creating_task(context):
        task = TorchTask(
            module=module, optimizer=optimizer, loss=nn.MSELoss(), train_data=data, **options
        )
    return task, context


def train(task, context, weights=None):
    task.train(weights or task.initial_weights(5), Work(1, 0, 1))
    return [(caveat.kind, *caveat.values) for caveat in context.caveats]


def test_an_ordinary_model_has_none():
    def module():
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 1))
        model[0].requires_grad_(False)
        model[2].unused = nn.Linear(1, 1)
        return model

    assert train(*make_task(module)) == []


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_parameter_that_the_optimizer_lacks(dtype):
    def first_only(parameters):
        return torch.optim.SGD([next(iter(parameters))], 0.1)

    def forward(module, batch):
        return module(batch[0].to(dtype)).float(), batch[1]

    task = make_task(lambda: nn.Linear(2, 1, dtype=dtype), first_only, forward=forward)
    assert train(*task) == [("unchanged",)]


@pytest.mark.parametrize(("own", "expected"), [(1.0, []), (7.0, [("replaced_buffers", "mean")])])
def test_a_buffer_that_the_global_model_replaces(own, expected):
    first_site, _ = make_task(lambda: Scaled(1.0))
    assert train(*make_task(lambda: Scaled(own)), first_site.initial_weights(0)) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [("frozen_base",)]), ({"share": "all"}, []), ({"share": "trainable"}, [])],
)
def test_a_frozen_base_that_is_sent(options, expected):
    def module():
        model = nn.Linear(2, 1)
        model.base = nn.Linear(1100, 1000).requires_grad_(False)
        return model

    assert train(*make_task(module, **options)) == expected
