import random
from functools import partial

import numpy as np
import pytest

from fedcore.tasks.errors import TaskSetupError

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402  # after the check that there is one
from torch.nn import functional  # noqa: E402

from fedcore.aggregation.tensors.weights_file import WeightsFile  # noqa: E402
from fedcore.tasks import Batches, Context, TorchTask, Work, from_state, to_state  # noqa: E402  # noqa: E402
from fedcore.tasks.context import creating_task  # noqa: E402


def net():
    return nn.Sequential(
        nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.5), nn.Linear(8, 3)
    )


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.5)


def data(samples=64):
    inputs = torch.from_numpy(np.random.RandomState(0).randn(samples, 4).astype(np.float32))
    return inputs, inputs[:, :3].argmax(1)


class Items(torch.utils.data.Dataset):
    """A map-style dataset."""

    def __init__(self, samples=64):
        self.inputs, self.targets = data(samples)

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return self.inputs[index], self.targets[index]


def make(**changes):
    given = {
        "module": net,
        "optimizer": sgd,
        "loss": functional.cross_entropy,
        "train_data": data,
        "eval_data": data(30),
        "batch_size": 8,
    }
    return TorchTask(device="cpu", **{**given, **changes})


def work(epochs=1.0, seed=1, **rest):
    return Work(epochs=epochs, seed=seed, round=1, **rest)


def raw(weights):
    return {name: (value.dtype, value.tobytes()) for name, value in weights.items()}


def test_training_is_deterministic_whatever_came_before():
    fresh, used = make(), make()
    weights = fresh.initial_weights(3)
    used.train(fresh.initial_weights(3), work(seed=8))
    used.evaluate(weights)
    assert raw(used.initial_weights(3)) == raw(weights)
    one, same, other = (
        fresh.train(weights, work(seed=5)),
        used.train(weights, work(seed=5)),
        fresh.train(weights, work(seed=6)),
    )
    assert raw(one.weights) == raw(same.weights) != raw(other.weights)
    assert one.loss == same.loss


def test_map_style_data_set_trains_like_its_tensors():
    weights = make().initial_weights(3)
    tensors, items = make().train(weights, work()), make(train_data=Items).train(weights, work())
    assert raw(tensors.weights) == raw(items.weights)


def test_training_lowers_the_loss_and_does_not_change_its_input():
    task = make()
    weights = task.initial_weights(3)
    before = raw(weights)
    trained = task.train(weights, work(epochs=10))
    assert raw(weights) == before
    assert trained.samples == 64
    assert task.evaluate(trained.weights).metrics["loss"] < task.evaluate(weights).metrics["loss"]


@pytest.mark.parametrize(("epochs", "batches"), [(0.5, 4), (1, 8), (1.25, 10), (0.01, 1)])
def test_epochs_may_be_fractions(epochs, batches):
    task, shares = make(), []
    trained = task.train(task.initial_weights(3), work(epochs=epochs, report=shares.append))
    assert trained.weights["1.num_batches_tracked"] == batches
    assert shares == [pytest.approx((done + 1) / batches) for done in range(batches)]


def test_superseded_training_stops_after_the_batch():
    task, asked = make(), []

    def superseded():
        asked.append(1)
        return len(asked) == 3

    trained = task.train(task.initial_weights(3), work(epochs=100, superseded=superseded))
    assert trained.weights["1.num_batches_tracked"] == 3


def test_integer_buffers_and_float16_keep_dtype_and_value():
    module = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2).half())
    module[0].num_batches_tracked.fill_(2**40 + 1)
    weights = from_state(module)
    assert weights["0.num_batches_tracked"].dtype == np.int64
    assert weights["0.num_batches_tracked"].shape == ()
    assert weights["1.weight"].dtype == np.float16
    other = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2).half())
    for array in weights.values():
        array.flags.writeable = False  # as arrays over a file's bytes are
    to_state(other, weights)
    assert raw(from_state(other)) == raw(weights)
    assert other[0].num_batches_tracked.item() == 2**40 + 1


def test_bfloat16_is_converted_to_float32_and_back():
    module = nn.Linear(3, 3).to(torch.bfloat16)
    weights = from_state(module)
    assert weights["weight"].dtype == np.float32
    other = nn.Linear(3, 3).to(torch.bfloat16)
    to_state(other, weights)
    assert torch.equal(module.weight, other.weight)


def test_from_state_returns_copies():
    module = nn.Linear(2, 2)
    weights = from_state(module)
    weights["weight"] += 1
    assert not np.array_equal(weights["weight"], from_state(module)["weight"])


def test_to_state_refuses_other_names_and_shapes():
    weights = from_state(nn.Linear(2, 2))
    with pytest.raises(ValueError, match="missing: "):
        to_state(nn.Linear(2, 2), {"weight": weights["weight"]})
    with pytest.raises(ValueError, match="but the module expects"):
        to_state(nn.Linear(2, 3), weights)


def test_from_state_refuses_extra_state():
    class Extra(nn.Linear):
        def get_extra_state(self):
            return {"note": 1}

    with pytest.raises(ValueError, match="_extra_state"):
        from_state(Extra(2, 2))


def test_frozen_parameters_do_not_change():
    def frozen():
        module = net()
        module[0].weight.requires_grad_(requires_grad=False)
        return module

    task = make(module=frozen)
    weights = task.initial_weights(3)
    new = task.train(weights, work()).weights
    assert (new["0.weight"] == weights["0.weight"]).all()
    assert (new["4.weight"] != weights["4.weight"]).any()


def test_roles_are_those_of_parameters_and_buffers():
    def module():
        model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
        model[0].bias.requires_grad_(False)
        return model

    task = TorchTask(module=module, optimizer=None, loss=None, train_data=None)
    assert {"0.weight", "1.weight", "1.bias"} == task.initial_weights(
        0
    ).keys() - task.roles().keys()
    assert task.roles() == {
        "0.bias": "constant",
        "1.running_mean": "statistic",
        "1.running_var": "statistic",
        "1.num_batches_tracked": "statistic",
    }


def test_classifier_has_accuracy_and_loss():
    task = make()
    weights = task.initial_weights(3)
    measured = task.evaluate(weights)
    module = net()
    to_state(module, weights)
    module.eval()
    inputs, targets = data(30)
    assert measured.samples == task.eval_samples() == 30
    assert measured.metrics["accuracy"] == pytest.approx(
        (module(inputs).argmax(1) == targets).float().mean().item()
    )
    assert measured.metrics["loss"] == pytest.approx(
        functional.cross_entropy(module(inputs), targets).item(), rel=1e-5
    )


def test_regression_has_the_loss_or_custom_metrics():
    inputs = data(1000)[0]
    parts = {
        "module": lambda: nn.Linear(4, 1),
        "loss": functional.mse_loss,
        "train_data": (inputs, inputs[:, :1]),
        "eval_data": (inputs, inputs[:, :1]),
    }
    task = make(**parts)
    assert set(task.evaluate(task.initial_weights(0)).metrics) == {"loss"}
    task = make(**parts, metrics=lambda output, target: {"error": (output - target).abs().mean()})
    weights = task.initial_weights(0)
    module = nn.Linear(4, 1)
    to_state(module, weights)
    assert task.evaluate(weights).metrics == {
        "error": pytest.approx((module(inputs) - inputs[:, :1]).abs().mean().item(), rel=1e-5)
    }


def test_evaluate_without_held_out_data_has_no_samples():
    task = make(eval_data=None)
    assert task.eval_samples() == 0
    assert task.evaluate(task.initial_weights(0)).samples == 0


def test_loss_that_is_not_finite_is_left_out():
    task = make(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=float("inf")))
    assert task.train(task.initial_weights(0), work()).loss is None


def test_number_of_threads_comes_from_the_environment(monkeypatch):
    before = torch.get_num_threads()
    try:
        monkeypatch.delenv("FEDCORE_TORCH_THREADS", raising=False)
        make()
        assert torch.get_num_threads() == 1
        monkeypatch.setenv("FEDCORE_TORCH_THREADS", "2")
        make()
        assert torch.get_num_threads() == 2
        monkeypatch.setenv("FEDCORE_TORCH_THREADS", "all")
        with pytest.raises(ValueError, match="invalid FEDCORE_TORCH_THREADS 'all'"):
            make()
    finally:
        torch.set_num_threads(before)


class Classifier(nn.Module):
    """A frozen embedding with dropout, an adapter and a head; takes token ids of any length and
    computes its own loss, by names.
    """

    def __init__(self):
        super().__init__()
        self.embed = nn.Sequential(nn.Embedding(20, 6), nn.Dropout(0.5))
        self.embed.requires_grad_(requires_grad=False)
        self.adapter = nn.Linear(6, 6)
        self.head = nn.Linear(6, 2)

    def forward(self, ids, labels):
        logits = self.head(self.adapter(self.embed(ids)).sum(1))
        return {"loss": functional.cross_entropy(logits, labels), "logits": logits}


def sentences(samples=16):
    random = np.random.RandomState(0)
    return [
        {"ids": random.randint(1, 20, 1 + index % 5), "labels": index % 2}
        for index in range(samples)
    ]


def pad(samples):
    ids = nn.utils.rnn.pad_sequence(
        [torch.as_tensor(sample["ids"]) for sample in samples], batch_first=True
    )
    return {"ids": ids, "labels": torch.tensor([sample["labels"] for sample in samples])}


def make_classifier(**changes):
    given = {
        "module": Classifier,
        "loss": None,
        "train_data": sentences,
        "eval_data": sentences(),
        "collate_fn": pad,
        "share": "trainable",
    }
    return make(**{**given, **changes})


def test_model_that_computes_its_loss_from_named_inputs_of_any_length():
    task = make_classifier()
    weights = task.initial_weights(3)
    trained = task.train(weights, work(epochs=30))
    before, after = (task.evaluate(given).metrics for given in (weights, trained.weights))
    assert before.keys() == {"loss"}
    assert after["loss"] < before["loss"]


@pytest.mark.parametrize(
    ("share", "names"),
    [
        ("trainable", {"adapter.weight", "adapter.bias", "head.weight", "head.bias"}),
        ("adapter.*", {"adapter.weight", "adapter.bias"}),
        (["*.bias", "embed.*"], {"adapter.bias", "head.bias", "embed.0.weight"}),
        (lambda name, value: value.ndim == 2 and "head" in name, {"head.weight"}),
    ],
)
def test_share_chooses_the_tensors_that_are_sent(share, names):
    task = make_classifier(share=share)
    weights = task.initial_weights(3)
    assert weights.keys() == task.train(weights, work()).weights.keys() == names


def test_share_that_fits_nothing_or_other_weights_is_an_error():
    with pytest.raises(
        ValueError, match=r"fits none of the module's tensors: adapter.bias, adapter.weight"
    ):
        make_classifier(share="encoder.*").initial_weights(0)
    task = make_classifier(share="head.*")
    with pytest.raises(ValueError, match=r"missing: head.weight; not shared: adapter.bias"):
        task.train(
            {"head.bias": np.zeros(2, np.float32), "adapter.bias": np.zeros(6, np.float32)}, work()
        )


def with_context(tmp_path, create, seed=7, state=None):
    with creating_task(
        Context(
            index=0, replicas=2, seed=seed, state_dir=tmp_path, state={} if state is None else state
        )
    ):
        return create()


def test_personal_layers_follow_the_client_state(tmp_path):
    state = {}
    first, second = (
        with_context(tmp_path, lambda: make_classifier(share="adapter.*"), state=state)
        for _ in range(2)
    )
    untrained = with_context(tmp_path, lambda: make_classifier(share="adapter.*"))
    trained = first.train(first.initial_weights(3), work(epochs=5)).weights
    assert second.evaluate(trained) == first.evaluate(trained) != untrained.evaluate(trained)
    state.clear()  # the update has not counted
    assert first.evaluate(trained) == untrained.evaluate(trained)


def test_personal_layers_are_exported_when_their_update_has_counted(tmp_path):
    first = with_context(tmp_path, lambda: make_classifier(share="adapter.*"))
    trained = first.train(first.initial_weights(3), work(epochs=5)).weights
    assert not (tmp_path / "personal.pt").exists()
    first.accepted(1)
    next_job = with_context(tmp_path, lambda: make_classifier(share="adapter.*"))
    assert next_job.evaluate(trained) == first.evaluate(trained)


def test_damaged_personal_layers_are_refused(tmp_path):
    first = with_context(tmp_path, lambda: make_classifier(share="adapter.*"))
    trained = first.train(first.initial_weights(3), work()).weights
    first.accepted(1)
    path = tmp_path / "personal.pt"
    content = bytearray(path.read_bytes())
    layer = next(iter(torch.load(path).values()))
    content[content.index(layer.numpy().tobytes())] ^= 1
    path.write_bytes(content)
    with pytest.raises(TaskSetupError, match=r"personal\.pt is damaged"):
        with_context(tmp_path, lambda: make_classifier(share="adapter.*")).evaluate(trained)


def test_tasks_share_no_module(tmp_path):
    modules = set()

    def forward(module, batch):
        modules.add(module)
        return module(batch[0]), batch[1]

    for _ in range(2):
        task = with_context(tmp_path, lambda: make(forward=forward))
        task.train(task.initial_weights(3), work())
    assert len(modules) == 2


def test_from_state_carries_the_roles():
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    module[0].bias.requires_grad_(requires_grad=False)
    statistics = dict.fromkeys(
        ("1.running_mean", "1.running_var", "1.num_batches_tracked"), "statistic"
    )
    assert from_state(module).roles == {"0.bias": "constant", **statistics}
    assert from_state(module.requires_grad_(requires_grad=False)).roles == statistics, (
        "its parameters are updated by hand"
    )


def test_fingerprint_is_that_of_frozen_tensors_that_are_not_sent(tmp_path):
    def fingerprint(seed=7, **changes):
        return with_context(tmp_path, lambda: make_classifier(**changes), seed).fingerprint()

    assert fingerprint() == fingerprint(share="head.*") != fingerprint(seed=8)
    assert fingerprint(share="all") == fingerprint(share=["embed.*", "head.*"]) == ""


def test_frozen_modules_stay_in_evaluation_mode():
    def frozen():
        module = net()
        module[1].requires_grad_(requires_grad=False)
        return module

    task = make(module=frozen)
    weights = task.initial_weights(3)
    new = task.train(weights, work()).weights
    assert all((new[name] == weights[name]).all() for name in weights if name.startswith("1."))


def test_tied_tensors_need_only_one_of_their_names():
    def tied():
        module = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
        module[1].weight = module[0].weight
        return module

    module = tied()
    to_state(module, {"0.weight": np.eye(4, dtype=np.float32)})
    assert torch.equal(module[1].weight, torch.eye(4))
    task = make(module=tied)
    weights = task.initial_weights(0)
    both, one = (
        task.train(weights, work()).weights,
        task.train({"1.weight": weights["1.weight"]}, work()).weights,
    )
    assert raw(both) == raw({"0.weight": one["1.weight"], "1.weight": one["1.weight"]})


def descend(**changes):
    """Return the weight after a step with gradient 1 for each of 4 samples, from 0 with learning
    rate 1.
    """
    given = {
        "module": lambda: nn.Linear(1, 1, bias=False),
        "loss": lambda output, _target: output.mean(),
        "batch_size": 1,
    }
    task = make(
        **given,
        optimizer=lambda p: torch.optim.SGD(p, lr=1.0),
        train_data=(torch.ones(4, 1), torch.zeros(4)),
        **changes,
    )
    return (
        task.train({"weight": np.zeros((1, 1), np.float32)}, Work(epochs=1, seed=1, round=3))
        .weights["weight"]
        .item()
    )


def test_schedule_gets_the_rounds_and_clipping_bounds_the_gradient():
    asked = []
    assert descend(schedule=lambda rounds: asked.append(rounds) or 0.5) == -2
    assert asked == [2, 2.25, 2.5, 2.75]
    assert descend(clip_norm=0.25) == pytest.approx(-1, rel=1e-4)


def test_random_numbers_of_numpy_and_python_are_seeded():
    class Noisy(Items):
        def __getitem__(self, index):
            inputs, target = super().__getitem__(index)
            return inputs + np.float32(np.random.normal() + random.random()), target  # noqa: NPY002 - what such datasets use

    task = make(train_data=Noisy)
    weights = task.initial_weights(3)
    assert raw(task.train(weights, work()).weights) == raw(task.train(weights, work()).weights)


def test_the_first_evaluation_draws_the_same_numbers_as_later_ones():
    task = TorchTask(
        module=lambda: torch.nn.Linear(1, 1),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1),
        loss=lambda output, _: output.sum() + torch.rand(()),
        train_data=(torch.ones(1, 1), torch.ones(1)),
        eval_data=(torch.ones(1, 1), torch.ones(1)),
    )
    weights = task.initial_weights(0)
    assert task.evaluate(weights).metrics["loss"] == task.evaluate(weights).metrics["loss"], (
        "a restart would change the metrics"
    )


CLASSES = torch.tensor([[0.9, 0.1, 0.0], [0.2, 0.1, 0.7], [0.3, 0.6, 0.1], [0.1, 0.5, 0.4]])


@pytest.mark.parametrize(
    ("output", "target", "loss", "accuracy"),
    [
        pytest.param(
            CLASSES, torch.tensor([0, 2, 1, 0]), functional.cross_entropy, 0.75, id="classes"
        ),
        pytest.param(
            CLASSES,
            torch.tensor([[0], [2], [1], [0]]),
            lambda o, t: functional.cross_entropy(o, t[:, 0]),
            0.75,
            id="column",
        ),
        pytest.param(
            CLASSES[None].mT,
            torch.tensor([[0, 2, 1, 0]]),
            functional.cross_entropy,
            0.75,
            id="positions, classes on axis 1",
        ),
        pytest.param(
            CLASSES[None],
            torch.tensor([[0, 2, 1, 0]]),
            lambda o, t: functional.cross_entropy(o.mT, t),
            0.75,
            id="positions, classes on the last axis",
        ),
        pytest.param(
            torch.tensor([[2.0], [0.4], [-1.0], [-3.0]]),
            torch.tensor([[1.0], [0.0], [0.0], [0.0]]),
            nn.BCEWithLogitsLoss(),
            0.75,
            id="one score as a logit",
        ),
        pytest.param(
            torch.tensor([0.9, 0.4, 0.2, 0.1]),
            torch.tensor([1.0, 1, 0, 0]),
            functional.binary_cross_entropy,
            0.75,
            id="one probability",
        ),
        pytest.param(
            CLASSES[:, 0],
            torch.tensor([1, 0, 0, 0]),
            lambda o, t: (o - t).square().mean(),
            None,
            id="one score, unknown meaning",
        ),
        pytest.param(
            CLASSES,
            torch.tensor([0, 2, 1, 9]),
            lambda o, t: functional.cross_entropy(o, t, ignore_index=9),
            None,
            id="no class",
        ),
        pytest.param(CLASSES, CLASSES, functional.mse_loss, None, id="regression"),
    ],
)
def test_accuracy_is_right_or_missing(output, target, loss, accuracy):
    task = make(module=nn.Identity, loss=loss, eval_data=(output, target), batch_size=4)
    assert task.evaluate({}).metrics.get("accuracy") == (
        accuracy if accuracy is None else pytest.approx(accuracy)
    )


def test_weights_of_classes_follow_the_device():
    weights = torch.ones(3)
    for loss in (
        nn.CrossEntropyLoss(weight=weights),
        partial(functional.cross_entropy, weight=weights),
    ):
        moved = make(loss=loss)._loss
        assert moved(CLASSES, torch.tensor([0, 2, 1, 0])) == functional.cross_entropy(
            CLASSES, torch.tensor([0, 2, 1, 0])
        )


def test_a_module_that_follows_the_loading_of_its_weights_is_told():
    loaded = []

    def module():
        inner = nn.Linear(1, 1)
        inner.register_load_state_dict_post_hook(
            lambda part, _keys: loaded.append(part.bias.item())
        )
        return nn.Sequential(inner)

    data = torch.ones(2, 1), torch.ones(2, 1)
    task = TorchTask(
        module=module,
        optimizer=torch.optim.Adam,
        loss=nn.MSELoss(),
        train_data=data,
        eval_data=data,
    )
    task.evaluate({"0.weight": np.float32([[1]]), "0.bias": np.float32([7])})
    assert loaded == [7]


@pytest.mark.parametrize("method", ["load_state_dict", "_load_from_state_dict"])
def test_a_module_with_its_own_loading_gets_its_weights_that_way(method):
    calls = []

    def load(self, *arguments, **options):
        calls.append(method)
        return getattr(nn.Linear, method)(self, *arguments, **options)

    layer = type("Layer", (nn.Linear,), {method: load})
    task = make(module=lambda: layer(4, 3))
    task.evaluate(task.initial_weights(0))
    assert calls == [method]


class Counting(torch.optim.SGD):
    """Keeps numbers in its state and in its parameter groups, as optimizers outside PyTorch do."""

    def step(self):
        for group in self.param_groups:
            group["steps"] = group.get("steps", 0) + 1
            for parameter in group["params"]:
                self.state[parameter]["norm"] = self.state[parameter].get("norm", 0.0) + float(
                    parameter.grad.norm()
                )
                parameter.data -= parameter.grad / (group["steps"] + self.state[parameter]["norm"])


@pytest.mark.parametrize(
    ("optimizer", "dtype"),
    [
        (torch.optim.AdamW, torch.float32),
        (torch.optim.Adagrad, torch.float64),
        (sgd, torch.float32),
        (Counting, torch.float32),
    ],
)
def test_rounds_that_keep_the_optimizer_state_equal_one_long_training_although_the_worker_restarts(
    optimizer, dtype
):
    def module():
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)).to(dtype)

    inputs, targets = data()[0].to(dtype), data()[1]
    initial = make(module=module).initial_weights(3)
    expected = module()
    to_state(expected, initial)
    one = optimizer(expected.parameters())
    for seed in range(3):
        for batch in Batches(64, 8, 1.0, seed):
            one.zero_grad()
            functional.cross_entropy(expected(inputs[batch]), targets[batch]).backward()
            one.step()

    def train(*, keep):
        weights, stored = {name: array.copy() for name, array in initial.items()}, {}
        for seed in range(3):
            with creating_task(context := Context(0, 1, 0, state=stored)):
                task = make(
                    module=module,
                    optimizer=optimizer,
                    train_data=(inputs, targets),
                    keep_optimizer_state=keep,
                )
            weights = task.train(weights, work(seed=seed)).weights
            stored = WeightsFile.encode(context.state).copy().tensors() if keep else {}
        return raw(weights)

    assert train(keep=True) == raw(from_state(expected)) != train(keep=False)


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.bfloat16, 0.03), (torch.float16, 0.3)], ids=str
)
def test_small_steps_in_half_precision_add_up_as_in_float32_although_the_worker_restarts(
    dtype, tolerance
):
    initial = make(module=lambda: nn.Linear(4, 3).to(dtype)).initial_weights(3)

    def change(dtype, weights):
        stored = {}
        for seed in range(3):
            with creating_task(context := Context(0, 1, 0, state=stored)):
                task = make(
                    module=lambda: nn.Linear(4, 3).to(dtype),
                    optimizer=lambda parameters: torch.optim.Adam(parameters, lr=2e-5),
                    train_data=(data()[0].to(dtype), data()[1]),
                    keep_optimizer_state=True,
                )
            trained = task.train(
                {name: array.copy() for name, array in weights.items()}, work(epochs=4, seed=seed)
            ).weights
            assert trained["weight"].dtype == weights["weight"].dtype
            weights, stored = trained, WeightsFile.encode(context.state).copy().tensors()
        return weights["weight"].astype(np.float32) - initial["weight"]

    expected = change(
        torch.float32, {name: array.astype(np.float32) for name, array in initial.items()}
    )
    # The global model of a float16 module is float16, so it is rounded once per round.
    assert np.linalg.norm(change(dtype, initial) - expected) < tolerance * np.linalg.norm(expected)


def test_an_optimizer_state_that_cannot_be_kept_is_refused():
    class History(torch.optim.SGD):
        def step(self):
            self.state[self.param_groups[0]["params"][0]]["history"] = [1.0]

    task = make(optimizer=History, keep_optimizer_state=True)
    with pytest.raises(
        ValueError, match="only tensors and numbers, but History has 'history' of type list"
    ):
        task.train(task.initial_weights(0), work())
