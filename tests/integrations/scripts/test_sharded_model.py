"""What a sharded model keeps beside its weights. One process is enough for FSDP2 to hide it."""

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from fedcore.integrations.scripts.script_side.state import wrap_model
from fedcore.tasks.errors import TaskRefusedError

pytestmark = [pytest.mark.long, pytest.mark.fresh_process]


@pytest.fixture
def create_layer():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    mesh = init_device_mesh("cpu", (1,))

    def create():
        torch.manual_seed(0)
        return fully_shard(torch.nn.Linear(4, 4), mesh=mesh)

    yield create
    dist.destroy_process_group()


def backward(layer, scale=1.0):
    (scale * layer(torch.ones(2, 4))).sum().backward()


def test_gradients_that_fsdp_holds_back_are_refused_instead_of_lost(create_layer):
    layer = create_layer()
    optimizer = torch.optim.SGD(layer.parameters())
    model = wrap_model(layer, None, [optimizer])
    layer.set_requires_gradient_sync(False)
    backward(layer)
    with pytest.raises(TaskRefusedError, match="step at the end of each epoch"):
        model.state_dict()

    layer.set_requires_gradient_sync(True)
    backward(layer)
    optimizer.step()
    assert model.state_dict()["gradients"] == [None, None]


@pytest.mark.parametrize("set_to_none", [False, True])
@pytest.mark.parametrize("foreach", [False, True])
def test_gradients_after_the_last_step_are_saved(create_layer, set_to_none, foreach):
    layer = create_layer()
    optimizer = torch.optim.SGD(layer.parameters(), foreach=foreach)
    model = wrap_model(layer, None, [optimizer])
    backward(layer)
    optimizer.step()
    optimizer.zero_grad(set_to_none=set_to_none)
    backward(layer, scale=3)
    _, of_bias = model.state_dict()["gradients"]
    assert of_bias.to_local().tolist() == [6] * 4


@pytest.mark.parametrize("is_average", [False, True])
def test_a_moving_average_is_told_from_a_twin_that_trains(create_layer, is_average):
    first, second = create_layer(), create_layer()
    module = torch.nn.ModuleList([second] if is_average else [first, second])
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    model = wrap_model(module, None, [optimizer])
    backward(second)
    if not is_average:
        backward(first, scale=3)
    optimizer.step()
    if is_average:
        first.bias.detach().lerp_(second.bias.detach(), 0.5)
    model.before_send()
    assert model.has_local_average() == is_average
