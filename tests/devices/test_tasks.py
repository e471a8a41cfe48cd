"""A task gives the same results on an accelerator as on the CPU, and does not hold it up."""

import random
import threading
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributions import Independent, Normal
from torch.nn import functional

from fedcore.privacy.noise import GaussianMechanism, add_noise
from fedcore.tasks import Context, PrivateSteps, PrivateTorchTask, TorchTask, Work, WorkTerms
from fedcore.tasks.context import creating_task
from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.torch import devices, private_gradients
from support.devices import counting_traffic, simulation
from support.limits import HANG_SECONDS
from tests.devices import random_task
from tests.devices.random_task import BATCH_TYPES, DataclassBatch, TupleBatch, records
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = [pytest.mark.fresh_process, pytest.mark.integration]

SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))]
TOKENS = torch.tensor([[0, 1, 1], [4, 2, 4], [3, 3, 3], [1, 0, 2]] * 2), records(8)[1]


def make(kind=TorchTask, **changes):
    options = {
        "module": lambda: nn.Linear(4, 3),
        "optimizer": partial(torch.optim.SGD, lr=1),
        "loss": functional.cross_entropy,
        "train_data": records(8),
        "eval_data": records(8),
        "batch_size": 4,
    }
    return kind(**options | changes)


def evaluate(task):
    return task.evaluate(task.initial_weights(0)).metrics


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_allclose(found[name], array, atol=1e-5, equal_nan=False, err_msg=name)


def run(folder, seed, faults, **parameters):
    spec = {
        "rounds": 3,
        "seed": seed,
        "workers.replicas": 2,
        "quorum.percent": 100,
        "task.entrypoint": "tests.devices.random_task:task",
        "workload.proximalMu": [0.0, 0.1][seed % 2],
        "task.parameters": parameters,
    }
    folder.mkdir()
    record = run_job(Scenario(seed, spec, faults), folder)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    return record


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_task_with_kills_equals_the_undisturbed_run(tmp_path, seed):
    *workers, coordinator = random.Random(seed).sample(range(2, 12), 3)
    faults = Faults(worker_crashes=set(workers), coordinator_crashes={coordinator})
    killed = run(tmp_path / "killed", seed, faults)
    undisturbed = run(tmp_path / "undisturbed", seed, Faults())
    np.testing.assert_equal(killed.model, undisturbed.model)
    assert killed.summary["metrics"] == undisturbed.summary["metrics"]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_task_without_dropout_equals_the_run_on_the_cpu(tmp_path, seed):
    found = run(tmp_path / "device", seed, Faults(), dropout="0")
    expected = run(tmp_path / "cpu", seed, Faults(), dropout="0", device="cpu")
    assert_close(found.model, expected.model)
    assert_close(found.summary["metrics"], expected.summary["metrics"])


@pytest.mark.parametrize("seed", SEEDS)
def test_an_ordinary_step_never_waits(seed):
    def waits(epochs):
        context = Context(0, 1, seed, terms=WorkTerms(proximal_mu=[0.0, 0.1][seed % 2]))
        with creating_task(context):
            task = random_task.task(context)
        with counting_traffic() as traffic:
            task.train(task.initial_weights(0), Work(epochs, 0, 1))
        return traffic["waits"]

    assert waits(epochs=3) == waits(epochs=1) > 0


def test_workers_take_turns_at_the_devices(device, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    monkeypatch.setattr(devices, "float64_device", lambda device: device)  # there is only one
    chosen = [Context(index, 3, 0).device for index in range(3)]
    assert chosen == [f"{device.type}:{number}" for number in (0, 1, 0)]


@pytest.mark.parametrize("batch_type", BATCH_TYPES)
def test_a_batch_is_moved_and_keeps_its_type(batch_type):
    found = evaluate(make(**random_task.batches_of(batch_type)))
    assert_close(found, evaluate(make(device="cpu")))


def test_a_batch_that_moves_itself_in_place_is_copied_first(device):
    class Graph(random_task.PlainBatch):
        def to(self, device):
            self.inputs = self.inputs.to(device)
            return self

    graph = Graph(*records(2))
    assert devices.to_device([graph], device)[0].inputs.device == device
    assert graph.inputs.is_cpu


class AttributeDict(dict):
    def __init__(self, **items):
        super().__init__(items)
        self.__dict__ = self


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda tensor: tensor.max(0), lambda result: result.values),
        (lambda tensor: AttributeDict(inputs=tensor), lambda batch: batch.inputs),
        (lambda tensor: Independent(Normal(tensor, 1), 1), lambda output: output.mean),
        (lambda tensor: (tensor, tensor.shape), lambda pair: pair[0] * pair[1].numel()),
    ],
)
def test_unusual_containers_are_moved_and_otherwise_left_alone(wrap, unwrap, device):
    value = wrap(torch.ones(2))
    assert unwrap(devices.to_device(value, device)).device == device
    assert devices.to_device(value, devices.CPU) is value


def test_a_loss_that_refers_to_the_model_stays_connected_to_it():
    class Penalty(nn.ModuleList):
        def forward(self, _output, _target):
            return self[0].weight.square().sum() / 2

    layer = nn.Linear(4, 3)
    task = make(module=lambda: layer, loss=Penalty([layer]))
    assert not task.train(task.initial_weights(0), Work(1, 0, 1)).weights["weight"].any()


def test_a_metric_can_use_the_loss():
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))
    options = {"loss": loss, "metrics": lambda output, target: {"own": loss(output, target)}}
    assert_close(evaluate(make(**options)), evaluate(make(device="cpu", **options)))


def test_outputs_in_a_dataclass_are_joined_on_the_cpu():
    task = make(
        forward=lambda module, batch: (DataclassBatch(module(batch[0]), batch[1]), None),
        metrics=lambda output, _: random_task.accuracy_by_numpy(output.inputs, output.labels),
    )
    assert evaluate(task)["accuracy"] == evaluate(make(device="cpu"))["accuracy"]


# -- private training ------------------------------------------------------------------------------


def train_privately(task, steps=2, mechanism=None):
    mechanism = mechanism or GaussianMechanism(np.random.default_rng(0).bytes)
    private = PrivateSteps(task.samples(), 8, 1.0, steps, 0.5, 1.0, mechanism)
    return task.train(task.initial_weights(0), Work(1, 0, 1, private=private)).weights


def with_missing_value():
    inputs, labels = records(8)
    inputs[3] = torch.nan
    return inputs, labels


def deep(tensors):
    return lambda: nn.Sequential(
        nn.Linear(4, 32), *(nn.Linear(32, 32) for _ in range(tensors // 2 - 1))
    )


class Embeddings(nn.ModuleList):
    def __init__(self):
        super().__init__(nn.Embedding(500, 3) for _ in range(5))

    def forward(self, tokens):
        return sum(table(tokens).mean(1) for table in self)


PRIVATE_TASKS = {
    "20 tensors": {"module": deep(20)},
    "200 tensors": {"module": deep(200)},
    "a skipped record": {"module": deep(20), "train_data": with_missing_value()},
    "embeddings": {"module": Embeddings, "train_data": TOKENS},
    "named tuples": {
        "module": deep(20),
        "train_data": list(map(TupleBatch, *records(8))),
        "forward": lambda module, batch: (module(batch.inputs), batch.labels),
    },
}


@pytest.mark.parametrize("name", PRIVATE_TASKS)
def test_a_private_step_waits_twice_and_once_for_each_microbatch(name, monkeypatch):
    microbatches = 2
    monkeypatch.setattr(private_gradients, "_RECORDS_AT_ONCE", 8 // microbatches)
    task = make(PrivateTorchTask, **PRIVATE_TASKS[name])
    with counting_traffic() as one_step:
        weights = train_privately(task, steps=1)
    with counting_traffic() as two_steps:
        train_privately(task, steps=2)
    step = two_steps - one_step
    assert step["waits"] == 2 + microbatches
    assert step["bytes_to_host"] <= 2.1 * sum(array.nbytes for array in weights.values())


@pytest.fixture(params=["with float64", "without float64"])
def any_precision(request, monkeypatch):
    if request.param == "without float64":
        monkeypatch.setattr(simulation(), "has_float64", False)
    devices.float64_device.cache_clear()
    yield
    devices.float64_device.cache_clear()


@pytest.mark.usefixtures("any_precision")
@pytest.mark.parametrize("name", [name for name in PRIVATE_TASKS if name != "200 tensors"])
def test_private_training_equals_that_on_the_cpu_with_the_same_random_bytes(name, device):
    on_cpu = make(PrivateTorchTask, device="cpu", **PRIVATE_TASKS[name])
    mechanism = partial(add_noise, source=np.random.default_rng(0).bytes)
    found = train_privately(make(PrivateTorchTask, device=str(device), **PRIVATE_TASKS[name]))
    assert_close(found, train_privately(on_cpu, mechanism=mechanism))


@pytest.mark.usefixtures("any_precision")
@pytest.mark.parametrize(
    "metrics",
    [None, ["accuracy"], random_task.accuracy_by_numpy, {"hits": random_task.hits_by_numpy}],
)
def test_the_metrics_of_records_equal_those_on_the_cpu(metrics, device):
    task = make(PrivateTorchTask, metrics=metrics, device=str(device))
    weights = task.initial_weights(0)
    expected = make(PrivateTorchTask, metrics=metrics, device="cpu").evaluate_records(weights)
    assert expected
    assert_close(task.evaluate_records(weights), expected)


@pytest.mark.usefixtures("any_precision")
def test_a_device_without_float64_is_not_the_default():
    assert (Context(0, 1, 0).device != "cpu") == simulation().has_float64


def test_a_record_that_cannot_be_moved_is_skipped():
    class Large(random_task.PlainBatch):
        def to(self, device):
            if self.inputs.isnan().any():
                raise torch.OutOfMemoryError
            return Large(self.inputs.to(device), self.labels.to(device))

    task = partial(make, PrivateTorchTask, train_data=with_missing_value())
    assert_close(train_privately(task(**random_task.batches_of(Large))), train_privately(task()))


def test_the_noise_is_drawn_while_the_gradients_are_computed():
    both_at_work = threading.Barrier(2, timeout=HANG_SECONDS)
    has_met = threading.Event()

    def source(count):
        if not has_met.is_set():
            both_at_work.wait()
            has_met.set()
        return np.random.default_rng(0).bytes(count)

    def loss(output, target):
        both_at_work.wait()
        return functional.cross_entropy(output, target)

    one_by_one = random_task.batches_of(TupleBatch)
    task = make(PrivateTorchTask, loss=loss, train_data=records(1), **one_by_one)
    train_privately(task, steps=1, mechanism=GaussianMechanism(source))
    assert has_met.is_set()


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda layer: layer.bias.data[0].neg_(), id="the sign of a zero"),
        pytest.param(lambda layer: layer.bias.data.copy_(layer.bias.data.flip(0)), id="the order"),
        pytest.param(lambda layer: setattr(layer.bias, "data", layer.bias + 1), id="the memory"),
        pytest.param(lambda layer: setattr(layer.bias, "data", layer.bias[:1]), id="the shape"),
    ],
)
def test_any_change_of_a_weight_without_noise_is_refused(change):
    def module():
        layer = nn.Linear(4, 3)
        layer.bias.data = torch.tensor([0.0, 1.0, 2.0])
        return layer

    def forward(layer, batch):
        change(layer)
        return layer(batch[0]), batch[1]

    task = make(PrivateTorchTask, module=module, forward=forward, eval_data=records(1))
    with pytest.raises(NotPrivateError, match="without noise: bias;"):
        task.evaluate_records(task.initial_weights(0))
