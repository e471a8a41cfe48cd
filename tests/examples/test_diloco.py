"""The template `diloco` equals DiLoCo written with PyTorch's own optimizers, although workers and
coordinator crash.
"""

import copy

import numpy as np
import pytest
import torch
from torch.nn import functional

from fedcore.cli.templates.diloco.task import network, task
from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.tasks import Batches, Context, from_state, to_state
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = pytest.mark.torch
MODULE = "fedcore.cli.templates.diloco.task"
JOB = {
    "rounds": 3,
    "strategy.entrypoint": f"{MODULE}:DiLoCo",
    "task.entrypoint": f"{MODULE}:task",
    "workers.replicas": 2,
}
JOB |= {"workload.policy": "fixed", "workload.epochs": 0.25, "quorum.percent": 100}


def by_hand():
    model = network()
    to_state(model, task(Context(0, 2, 0)).initial_weights(init_seed(0)))
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replicas = [copy.deepcopy(model) for _ in range(2)]
    inner = [torch.optim.AdamW(replica.parameters(), lr=0.003) for replica in replicas]
    for number in (1, 2, 3):
        for index, (replica, optimizer) in enumerate(zip(replicas, inner, strict=True)):
            replica.load_state_dict(model.state_dict())
            x = torch.randint(11, (800, 2), generator=torch.Generator().manual_seed(index))
            for batch in Batches(640, 32, 0.25, task_seed(0, index, number)):
                optimizer.zero_grad()
                functional.cross_entropy(replica(x[batch]), x[batch].sum(1) % 11).backward()
                optimizer.step()
        for own, first, second in zip(
            model.parameters(), *(replica.parameters() for replica in replicas), strict=True
        ):
            own.grad = (own - (first + second) / 2).detach()
        outer.step()
        for own, first, second in zip(
            model.buffers(), *(replica.buffers() for replica in replicas), strict=True
        ):
            own.copy_((first + second) / 2)
    return from_state(model)


@pytest.mark.slow
def test_it_equals_the_algorithm_by_hand_and_crashes_change_no_byte(tmp_path_factory):
    calm, crashed = (
        run_job(Scenario(0, JOB, faults), tmp_path_factory.mktemp("job"))
        for faults in (Faults(), Faults(worker_crashes={5, 8}, coordinator_crashes={11}))
    )
    assert {"restart", "reconnect"} <= {event.get("kind") for event in crashed.events}
    for name, expected in by_hand().items():
        np.testing.assert_allclose(calm.model[name], expected, atol=1e-5, err_msg=name)
        assert crashed.model[name].tobytes() == calm.model[name].tobytes()
