"""`PrivateTorchTask`: one record changes a step by at most the clip, whatever the model and the
loss.
"""

import gc
import multiprocessing
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedcore.privacy.noise import add_noise
from fedcore.tasks import (
    Context,
    PrivateSteps,
    PrivateTorchTask,
    TorchTask,
    Work,
    from_state,
    to_state,
)
from fedcore.tasks.context import creating_task
from fedcore.tasks.errors import NotPrivateError
from support.noise import RecordedNoise

INPUTS = torch.randn(21, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0] * 20 + [1])
CLIP = 0.8


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.GroupNorm(2, 8), nn.Tanh(), nn.Linear(8, 2))


class Centring(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs - 0.9 * inputs.max(0).values)


class Branching(nn.Module):
    """vmap cannot follow it, and a record uses only some of its parameters."""

    def __init__(self):
        super().__init__()
        self.left, self.right = nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, inputs):
        return self.left(inputs) if inputs.sum() > 0 else self.right(inputs)


class Reading(nn.Module):
    def __init__(self):
        super().__init__()
        self.memory = nn.LSTM(1, 2, batch_first=True)

    def forward(self, inputs):
        return self.memory(inputs.unsqueeze(2))[0][:, -1]


class Remembering(nn.Linear):
    def __init__(self, kind):
        super().__init__(4, 2)
        self.largest = kind(torch.zeros(())).requires_grad_(False)

    def forward(self, inputs):
        self.largest.copy_(inputs.max())
        return super().forward(inputs)


class Initializing(nn.Linear):
    """Takes its bias from the first batch that it sees, as ActNorm does."""

    started = False

    def forward(self, inputs):
        if not self.started:
            self.bias.data.copy_(inputs.mean(0)[:2])
            self.started = True
        return super().forward(inputs)


class Unreadable(list):
    def __getitem__(self, index):
        if index == 3:
            raise OSError("damaged file")
        return super().__getitem__(index)


def make(
    module=network,
    data=(INPUTS, LABELS),
    loss=functional.cross_entropy,
    task_type=PrivateTorchTask,
    **more,
):
    return task_type(
        module=module,
        optimizer=lambda p: torch.optim.SGD(p, lr=1),
        loss=loss,
        train_data=data,
        **more,
    )


def flat(weights):
    return np.concatenate([array.ravel() for array in weights.values()])


def unrounded(total, _clip, _noise):
    return total


def step(task, *, rate=1.0, noise=0.0, mechanism=unrounded, patients=None):
    """Return the sum of the clipped gradients, as one step reveals it."""
    base = task.initial_weights(0)
    trained = task.train(
        base,
        Work(
            1,
            0,
            1,
            private=PrivateSteps(task.samples(), 4, rate, 1, CLIP, noise, mechanism, patients),
        ),
    )
    assert trained.loss is None
    return 4 * (flat(base) - flat(trained.weights))


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"data": list(zip(INPUTS, LABELS, strict=True))},
        {"collate_fn": torch.utils.data.default_collate},
    ],
    ids=["tensors", "dataset", "one by one"],
)
@pytest.mark.integration
@pytest.mark.fresh_process
def test_a_step_is_that_of_opacus(more):
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    task, module = make(**more), network()
    base = task.initial_weights(0)
    to_state(module, base)
    optimizer = DPOptimizer(
        torch.optim.SGD(module.parameters(), lr=1),
        noise_multiplier=0,
        max_grad_norm=CLIP,
        expected_batch_size=4,
    )
    functional.cross_entropy(GradSampleModule(module)(INPUTS), LABELS).backward()
    optimizer.step()
    assert step(task) == pytest.approx(4 * (flat(base) - flat(from_state(module))), abs=1e-4)


@pytest.mark.parametrize(
    "more",
    [
        pytest.param(
            {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 1000.0]))}, id="class weights"
        ),
        pytest.param({"module": lambda: Centring(4, 2)}, id="mixes records"),
        pytest.param({"module": Branching}, id="branches"),
        pytest.param({"module": Reading}, id="recurrent"),
    ],
)
def test_one_record_changes_a_step_by_at_most_the_clip(more):
    inputs = torch.cat([INPUTS[:-1], torch.full((1, 4), 7.0)])
    with_it, without = (
        step(make(data=(inputs[:size], LABELS[:size]), **more)) for size in (21, 20)
    )
    assert 0 < np.linalg.norm(with_it - without) <= CLIP + 1e-4


def test_a_record_with_a_missing_value_does_not_show():
    inputs = torch.cat([INPUTS[:-1], torch.full((1, 4), torch.nan)])
    assert step(make(data=(inputs, LABELS))) == pytest.approx(
        step(make(data=(INPUTS[:-1], LABELS[:-1]))), abs=1e-4
    )


@pytest.mark.parametrize("broken", [0, 3])
@pytest.mark.parametrize(
    "more", [{}, {"collate_fn": torch.utils.data.default_collate}], ids=["together", "one by one"]
)
def test_a_record_that_makes_the_loss_raise_does_not_show(broken, more):
    labels, others = LABELS.clone(), torch.arange(21) != broken
    labels[broken] = 7
    assert step(make(data=(INPUTS, labels), **more)) == pytest.approx(
        step(make(data=(INPUTS[others], LABELS[others]))), abs=1e-4
    )


def clipped_sum(task):
    """Return the sum that gets the noise. Its last value counts the skipped records."""
    sums = []
    step(task, mechanism=lambda total, *_: sums.append(total.copy()) or 0 * total)
    return sums[0]


@pytest.mark.parametrize("place", [0, 3], ids=["in the trial run", "in a microbatch"])
def test_a_record_that_raises_does_not_decide_whether_others_are_skipped(place):
    """The gradients of the other records overflow float32, so a loop would skip them, and ghost
    clipping does not.
    """
    inputs, labels = 1e24 * INPUTS[:6], LABELS[:6].clone()
    labels[place] = 7

    def loss(output, target):
        return functional.mse_loss(output, torch.eye(4)[target])

    with_it, without = (
        clipped_sum(make(lambda: nn.Linear(4, 4), (inputs[own], labels[own]), loss))
        for own in (..., labels != 7)
    )
    assert with_it - without == pytest.approx([0] * 20 + [CLIP], abs=1e-5)


def with_derivative(ids, table):
    torch.autograd.grad(table.sum(), table)
    return functional.embedding(ids, table)


LOOKUPS = {
    "embedding": functional.embedding,
    "padding": lambda ids, table: functional.embedding(ids, table, padding_idx=1),
    "torch.embedding": lambda ids, table: torch.embedding(table, ids, 1),
    "after a derivative": with_derivative,
    "embedding_bag": lambda ids, table: functional.embedding_bag(ids[None], table),
    "index": lambda ids, table: table[ids],
    "index_select": lambda ids, table: table.index_select(0, ids),
    "index_add": lambda ids, table: table.index_add(0, ids, table[:2]),
    "index_fill": lambda ids, table: table.index_fill(0, ids, 0),
    "index_fill_": lambda ids, table: table.index_fill_(-1, ids, 0),
    "torch.index_fill": lambda ids, table: torch.index_fill(input=table, dim=0, index=ids, value=0),
    "gather": lambda ids, table: table.gather(0, ids[:, None]),
    "scatter": lambda ids, table: table.scatter(0, ids[:, None], 0),
    "nll_loss": lambda ids, table: functional.nll_loss(table[:2], ids),
}


@pytest.mark.parametrize("index", [2, 4, -1, -5])
@pytest.mark.parametrize("name", LOOKUPS)
def test_an_index_cannot_reach_another_record(name, index):
    class Lookup(nn.Linear):
        def forward(self, ids):
            return LOOKUPS[name](ids[0], self.weight * (1 + ids.sum().abs()))

    data = torch.tensor([[0, 1], [index, 1], [1, 3]]), LABELS[:3]
    together, one_by_one = (
        clipped_sum(
            make(
                lambda: Lookup(4, 4),
                data,
                lambda output, _target: output.sin().sum(),
                collate_fn=collate,
            )
        )
        for collate in (None, torch.utils.data.default_collate)
    )
    assert together == pytest.approx(one_by_one, abs=1e-5)


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (torch.tensor(3, dtype=torch.uint8), torch.tensor(3)),
        (np.uint8(3), np.float32(3)),
        (True, 1),
        (3, 3.0),
    ],
    ids=["tensors", "numpy", "bool", "int"],
)
def test_the_dtype_of_one_record_does_not_change_the_others(usual, odd):
    def forward(module, batch):
        inputs, named, labels = batch
        return module(
            inputs * (1 + named["value"].element_size() * (1 + named["value"].is_floating_point()))
        ), labels

    data = [
        (torch.eye(4)[row], {"value": odd if row == 1 else usual}, LABELS[row]) for row in range(3)
    ]
    together, one_by_one = (
        clipped_sum(
            make(
                lambda: nn.Linear(4, 4),
                data,
                nn.CrossEntropyLoss(),
                forward=forward,
                collate_fn=collate,
            )
        )
        for collate in (None, torch.utils.data.default_collate)
    )
    assert together == pytest.approx(one_by_one, abs=1e-5)


@pytest.mark.parametrize("module", [Branching, Reading])
def test_vmap_is_tried_once_on_a_model_that_it_does_not_support(module):
    calls = []

    def counted():
        own = module()
        own.register_forward_pre_hook(lambda *_: calls.append(None))
        return own

    step(make(counted))
    assert len(calls) == 1 + len(INPUTS)


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("loader_workers", [0, 1])
def test_a_record_that_cannot_be_loaded_does_not_show(loader_workers):
    task, others = (
        make(data=Unreadable(zip(INPUTS, LABELS, strict=True)), loader_workers=loader_workers),
        torch.arange(21) != 3,
    )
    assert step(task) == pytest.approx(step(make(data=(INPUTS[others], LABELS[others]))), abs=1e-4)


@contextmanager
def leaving_no_process():
    before = set(multiprocessing.active_children())
    gc.disable()  # a collection would end a loader's processes too, but at any time
    try:
        yield
        assert set(multiprocessing.active_children()) <= before
    finally:
        gc.enable()


@pytest.mark.filterwarnings("ignore:.*fork")
def test_loader_processes_end_with_the_training_after_a_record_has_failed():
    task = make(data=Unreadable(zip(INPUTS, LABELS, strict=True)), loader_workers=1)
    with leaving_no_process():
        step(task)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_loader_processes_end_with_a_plain_training_that_stops_early():
    data = list(zip(INPUTS, LABELS, strict=True))
    task = make(data=data, task_type=TorchTask, batch_size=1, loader_workers=1)
    shares_done = []
    work = Work(1, 0, 1, report=shares_done.append, time_is_up=lambda: True)
    with leaving_no_process():
        task.train(task.initial_weights(0), work)
    assert shares_done == [1 / len(data)]


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.linux
@pytest.mark.parametrize("task_type", [TorchTask, PrivateTorchTask])
def test_loader_processes_read_data_that_cannot_be_pickled(task_type):
    class Local(list):
        pass

    def train(loader_workers):
        data = Local(zip(INPUTS, LABELS, strict=True))
        task = make(data=data, task_type=task_type, loader_workers=loader_workers)
        if task_type is PrivateTorchTask:
            return step(task)
        return flat(task.train(task.initial_weights(0), Work(1, 0, 1)).weights)

    assert train(1) == pytest.approx(train(0), abs=1e-6)


def test_a_record_that_exhausts_the_memory_is_skipped_with_an_explanation():
    def loss(output, target):
        if target.any():
            raise torch.OutOfMemoryError
        return functional.cross_entropy(output, target)

    task, noise = make(loss=loss), RecordedNoise()
    steps = PrivateSteps(21, 21, 1.0, 1, CLIP, 1.0, noise)
    task.train(task.initial_weights(0), Work(1, 0, 1, private=steps))
    assert noise.total[-1] == CLIP
    assert "too little memory for a single record" in str(steps.first_error)
    assert steps.first_error.__traceback__ is None


def test_a_loss_that_always_raises_fails_the_round():
    with pytest.raises(NotPrivateError, match="most records raise an error"):
        step(make(data=(INPUTS, LABELS + 7)), noise=1.0, mechanism=RecordedNoise())


def test_a_patient_with_300_rows_changes_a_step_by_at_most_the_clip():
    rows = np.array([*range(20), *[20] * 300])
    with_it, without = (
        step(make(data=(INPUTS[own], LABELS[own])), patients=own) for own in (rows, rows[:20])
    )
    assert np.linalg.norm(with_it - without) == pytest.approx(CLIP, abs=1e-4)


@pytest.mark.integration
@pytest.mark.parametrize(
    "dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64], ids=str
)
def test_noisy_sums_lie_on_the_lattice_and_have_the_noise_that_is_charged(dtype):
    def train(multiplier):
        noise, task = (
            RecordedNoise(),
            make(lambda: nn.Linear(4, 80_000, dtype=dtype), (INPUTS[:3].to(dtype), LABELS[:3])),
        )
        zeros = {name: np.zeros_like(array) for name, array in task.initial_weights(0).items()}
        trained = task.train(
            zeros, Work(1, 0, 1, private=PrivateSteps(3, 4, 1.0, 1, CLIP, multiplier, noise))
        )
        stored = torch.from_numpy(-noise.result[:-1] / 4).to(dtype)
        assert np.array_equal(flat(trained.weights), stored.double().numpy()), (
            "the weights depend on more than the noisy sum"
        )
        return noise

    train(1.5).check(1.5)
    assert train(1.5 * 0.98).p_value(1.5) < 1e-6


@pytest.mark.parametrize("values", [2**20, pytest.param(2**26, marks=pytest.mark.long)])
def test_the_gradient_of_a_large_model_is_clipped_exactly(values):
    noise = RecordedNoise()
    task = make(
        lambda: nn.Linear(values, 1, bias=False),
        (torch.full((1, values), 0.1),),
        lambda output, _target: output.sum(),
    )
    step(task, mechanism=noise)
    assert np.linalg.norm(noise.total) == pytest.approx(CLIP, rel=1e-8)


def test_an_empty_batch_has_noise_which_the_seed_does_not_repeat():
    task = make(lambda: nn.Linear(4, 4000))
    first, second = (step(task, rate=1e-30, noise=2.0, mechanism=add_noise) for _ in range(2))
    assert first.std() == pytest.approx(2 * CLIP, rel=0.04)
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.05


@pytest.mark.parametrize(
    ("layer", "said"),
    [
        (lambda: nn.BatchNorm1d(4), r"1 \(BatchNorm1d\) .* use GroupNorm"),
        (lambda: nn.InstanceNorm1d(4, track_running_stats=True), "InstanceNorm1d"),
        (lambda: nn.Embedding(4, 4, max_norm=1), "remove max_norm"),
    ],
)
def test_layers_that_keep_data_are_refused_by_name(layer, said):
    with pytest.raises(NotPrivateError, match=said):
        make(lambda: nn.Sequential(nn.Linear(4, 4), layer())).private_batch_size()


def test_a_frozen_batch_norm_stays_as_it_is():
    task = make(lambda: nn.Sequential(nn.BatchNorm1d(4).requires_grad_(False), nn.Linear(4, 2)))
    assert task.private_batch_size() == 32
    assert (step(task, noise=1.0, mechanism=add_noise)[:17] == 0).all()


@pytest.mark.parametrize("kind", [nn.Buffer, nn.Parameter])
def test_a_buffer_that_follows_the_data_is_not_sent(kind, tmp_path):
    with creating_task(Context(0, 1, 0, state_dir=tmp_path)):
        task = make(lambda: Remembering(kind), share="trainable")
    with pytest.raises(NotPrivateError, match="changes tensors without noise: largest"):
        step(task)
    assert not list(tmp_path.iterdir()), "a restart would go on with it"


@pytest.mark.parametrize(
    "more", [{}, {"collate_fn": torch.utils.data.default_collate}], ids=["together", "one by one"]
)
def test_a_parameter_that_is_initialized_from_the_first_batch_is_not_sent(more):
    with pytest.raises(NotPrivateError, match="changes tensors without noise: bias"):
        step(make(lambda: Initializing(4, 2), **more))


def test_an_evaluation_may_not_change_a_tensor_either():
    task = make(lambda: Remembering(nn.Buffer), eval_data=(INPUTS, LABELS))
    with pytest.raises(NotPrivateError, match="changes tensors without noise: largest"):
        task.evaluate_records(task.initial_weights(0))


def test_the_metrics_of_the_records_average_to_those_of_the_rest_if_one_raises():
    task, rest = (
        make(eval_data=(INPUTS, torch.tensor([7, *LABELS[1:]]))),
        make(eval_data=(INPUTS[1:], LABELS[1:])),
    )
    weights = task.initial_weights(0)
    values = task.evaluate_records(weights)
    assert np.isnan([own[0] for own in values.values()]).all()
    assert {name: own[1:].mean() for name, own in values.items()} == pytest.approx(
        rest.evaluate(weights).metrics
    )


def test_a_plain_task_refuses_private_steps_instead_of_training_without_noise():
    task = TorchTask(
        module=network,
        optimizer=torch.optim.Adam,
        loss=functional.cross_entropy,
        train_data=(INPUTS, LABELS),
    )
    with pytest.raises(NotPrivateError, match="use PrivateTorchTask"):
        step(task)


def test_a_kept_optimizer_state_has_only_the_noisy_gradients():
    options = {"module": network, "loss": functional.cross_entropy, "train_data": (INPUTS, LABELS)}
    task = PrivateTorchTask(
        optimizer=lambda p: torch.optim.SGD(p, lr=1, momentum=0.5),
        keep_optimizer_state=True,
        **options,
    )
    first = step(task, noise=1.0, mechanism=add_noise)
    assert np.abs(first).max() > 1
    assert step(task, mechanism=lambda total, *_: 0 * total) == pytest.approx(first / 2, abs=1e-4)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("loader_workers", [0, 1])
def test_batches_are_drawn_as_they_are_needed_and_each_step_gets_its_own(loader_workers):
    def train(data):
        random, draws, sums = np.random.default_rng(0), [], []

        def mechanism(total, *_):
            sums.append((len(draws), total.copy()))
            return total

        task = make(data=data, loader_workers=loader_workers)
        steps = PrivateSteps(
            21,
            1,
            0.05,
            20,
            CLIP,
            0.0,
            mechanism,
            source=lambda count: draws.append(count) or random.bytes(count),
        )
        task.train(task.initial_weights(0), Work(1, 0, 1, private=steps))
        assert sums[0][0] < len(draws) / 2
        return np.array([total for _, total in sums])

    found = train(list(zip(INPUTS, LABELS, strict=True)))
    batches = PrivateSteps(
        21, 1, 0.05, 20, CLIP, 0.0, unrounded, source=np.random.default_rng(0).bytes
    )
    assert found.any(1).tolist() == [len(batch) > 0 for batch in batches]
    assert found == pytest.approx(train((INPUTS, LABELS)), abs=1e-5)


CLASS_WEIGHTS = torch.tensor([10.0, 90.0])
"""Their harmonic mean is 18."""


@pytest.mark.parametrize("collate", [None, torch.utils.data.default_collate], ids=["vmap", "loop"])
@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(CLASS_WEIGHTS),
        lambda output, target: functional.cross_entropy(output, target, CLASS_WEIGHTS),
        lambda output, target: nn.NLLLoss(CLASS_WEIGHTS)(output.log_softmax(1), target),
    ],
    ids=["module", "function", "log-likelihood"],
)
def test_class_weights_count_as_they_do_in_a_batch_without_privacy(loss, collate):
    # The inputs are so small that nothing is clipped, and the weights balance the classes.
    data = (INPUTS[:20] / 100, (torch.arange(20) < 2).long())
    task = make(lambda: nn.Linear(4, 2, bias=False), data, loss, collate_fn=collate, eval_data=data)
    weights = task.initial_weights(0)
    weight = torch.tensor(weights["weight"], requires_grad=True)
    batch_loss = loss(data[0] @ weight.T, data[1])
    batch_loss.backward()

    np.testing.assert_allclose(step(task), 20 * weight.grad.ravel(), atol=1e-6)
    assert task.evaluate_records(weights)["loss"].mean() == pytest.approx(batch_loss.item())


@pytest.mark.parametrize(
    "action", [step, lambda task: task.evaluate_records(task.initial_weights(0))]
)
def test_no_operation_rounds_to_tf32(action):
    backends = torch.backends
    operations = (backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn)
    seen = set()

    def loss(output, target):
        seen.update(operation.fp32_precision for operation in operations)
        return functional.cross_entropy(output, target)

    backends.cuda.matmul.allow_tf32 = backends.cudnn.allow_tf32 = True
    action(make(loss=loss, eval_data=(INPUTS, LABELS)))
    assert seen == {"ieee"}
    assert not backends.cuda.matmul.allow_tf32
    assert not backends.cudnn.allow_tf32


@pytest.mark.parametrize(
    ("metrics", "names"),
    [
        (None, ["accuracy", "loss"]),
        (["average_precision", "f1", "brier_score", "roc_auc"], ["brier_score", "loss", "roc_auc"]),
        ({"hits": "accuracy", "auc": "roc_auc"}, ["hits", "loss"]),
    ],
)
def test_the_task_knows_which_metrics_have_a_private_form(metrics, names):
    task = make(metrics=metrics, eval_data=(INPUTS, LABELS))
    assert task.fedcore_record_metrics == names
    assert sorted(task.evaluate_records(task.initial_weights(0))) == names
