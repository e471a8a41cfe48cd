"""Each tensor is sent, personal or frozen, in `TorchTask` and in scripts."""

import pytest

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

from fedcore.integrations.scripts.script_side.state import wrap_model  # noqa: E402
from fedcore.tasks import TorchTask, Work  # noqa: E402
from fedcore.tasks.context import Context, creating_task  # noqa: E402
from fedcore.tasks.errors import TaskSetupError  # noqa: E402
from fedcore.tasks.torch import sharing  # noqa: E402
from fedcore.tasks.torch.sharing import FrozenTensors, TensorSharing  # noqa: E402

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]


def statistics(layer):
    return [f"{layer}.{name}" for name in ("running_mean", "running_var", "num_batches_tracked")]


def network():
    """Return a frozen base with a BatchNorm, and a trained head with another."""
    base = nn.Sequential(
        nn.Linear(200, 200, bias=False), nn.BatchNorm1d(200, affine=False)
    ).requires_grad_(requires_grad=False)
    return nn.Sequential(base, nn.Linear(200, 2, bias=False), nn.BatchNorm1d(2, affine=False))


@pytest.mark.parametrize(
    ("share", "frozen_parts_train", "sent", "personal", "frozen"),
    [
        ("all", True, ["0.0.weight", *statistics("0.1"), "1.weight", *statistics(2)], [], []),
        ("trainable", True, [*statistics("0.1"), "1.weight", *statistics(2)], [], ["0.0.weight"]),
        ("trainable", False, ["1.weight", *statistics(2)], [], ["0.0.weight", *statistics("0.1")]),
        ("1.*", True, ["1.weight"], [*statistics("0.1"), *statistics(2)], ["0.0.weight"]),
    ],
)
def test_each_tensor_is_sent_personal_or_frozen(share, frozen_parts_train, sent, personal, frozen):
    found = TensorSharing(network(), share, frozen_parts_train=frozen_parts_train)
    assert (found.sent, found.personal, found.frozen) == (sent, personal, frozen)


def test_a_quantized_weight_in_a_buffer_is_frozen():
    module = nn.Sequential(nn.Identity(), nn.Linear(2, 2, bias=False))
    module[0].register_buffer("packed", torch.ones(4, 4, dtype=torch.int32))
    assert TensorSharing(module, "trainable").frozen == ["0.packed"]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda layer: layer.weight[0, 1].add_(1), id="one value"),
        pytest.param(lambda layer: layer.weight.data.mul_(0.5), id="unrecorded"),
        pytest.param(lambda layer: layer.weight.requires_grad_().data[0, 1].add_(1), id="unfrozen"),
        pytest.param(
            lambda layer: setattr(
                layer, "weight", nn.Parameter(layer.weight + 1, requires_grad=False)
            ),
            id="replaced",
        ),
    ],
)
def test_a_frozen_tensor_that_changes_is_named(change):
    module = network()
    frozen = FrozenTensors(module, ["0.0.weight", "0.1.running_mean"])
    module[0][0].weight.mul_(1)
    frozen.check()
    change(module[0][0])
    with pytest.raises(TaskSetupError, match=r"not sent: 0\.0\.weight;"):
        frozen.check()


def test_scales_that_only_the_state_dict_shows_are_frozen_and_checked():
    module, scales = network(), [1.0]
    module[0].register_state_dict_post_hook(
        lambda _module, state, prefix, _: state.update({f"{prefix}scales": torch.tensor(scales)})
    )
    frozen = FrozenTensors(module, TensorSharing(module, "trainable").frozen)
    frozen.check()
    scales[0] = 2.0
    with pytest.raises(TaskSetupError, match=r"not sent: 0\.scales;"):
        frozen.check()


def test_a_check_reads_only_a_sample(monkeypatch):
    frozen, read, hash_tensors = FrozenTensors(network(), ["0.0.weight"]), [], sharing.hash_tensors
    monkeypatch.setattr(
        sharing,
        "hash_tensors",
        lambda tensors: read.extend(tensors.values()) or hash_tensors(tensors),
    )
    frozen.check()
    assert 2048 <= sum(tensor.numel() for tensor in read) <= 8192


def test_a_task_fails_if_its_training_changes_a_frozen_tensor():
    def forward(module, batch):
        module[0].train()
        return module(batch[0]), batch[1]

    data = torch.randn(4, 200), torch.randn(4, 2)
    task = TorchTask(
        module=network,
        optimizer=torch.optim.SGD,
        loss=nn.MSELoss(),
        train_data=data,
        forward=forward,
        share="trainable",
    )
    with pytest.raises(TaskSetupError, match=r"0\.1\.running_mean"):
        task.train(task.initial_weights(0), Work(1, 0, 1))


def test_a_script_finds_adapters_in_a_submodule_and_fails_if_it_trains_their_base():
    module = network()
    module[0].peft_config = {}
    model = wrap_model(module, None, [])
    assert list(model.weights()) == [*statistics("0.1"), "1.weight", *statistics(2)]
    module.requires_grad_()(torch.randn(4, 200))[0, 0].backward()
    torch.optim.SGD(module.parameters(), 1.0).step()
    with pytest.raises(TaskSetupError, match=r"0\.0\.weight"):
        model.weights()


def test_the_state_of_a_script_has_its_personal_tensors_and_what_it_has_unfrozen():
    first, restarted = network(), network()
    wrapped = wrap_model(first, "0.*", [])
    first.requires_grad_()  # in its loop
    wrap_model(restarted, "0.*", []).load_state_dict(wrapped.state_dict())
    assert restarted[0][0].weight.requires_grad
    assert torch.equal(restarted[1].weight, first[1].weight)


def test_a_frozen_parameter_in_an_optimizer_is_clipped_like_a_trained_one():
    module = network()
    assert wrap_model(module, None, []).roles["0.0.weight"] == "constant"
    assert (
        "0.0.weight" not in wrap_model(module, None, [torch.optim.SGD(module.parameters())]).roles
    )


def test_only_a_pytorch_model_can_be_shared_in_part():
    with pytest.raises(TaskSetupError, match="share needs a PyTorch model"):
        wrap_model({}, "head.*", [])


@pytest.mark.parametrize(
    ("share", "private", "is_compared"),
    [("all", False, True), ("1.*", False, True), ("0.*", False, False), ("all", True, False)],
    ids=["all", "shared head", "personal head", "private"],
)
def test_a_task_compares_classes_if_it_shares_its_head(share, private, is_compared):
    def fingerprint(classes):
        data = torch.utils.data.TensorDataset(torch.zeros(2, 1), torch.arange(2))
        data.classes = classes
        with creating_task(Context(0, 2, 0, private=private)):
            task = TorchTask(
                module=lambda: nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 2)),
                optimizer=torch.optim.SGD,
                loss=nn.functional.cross_entropy,
                train_data=data,
                share=share,
            )
        return task.fingerprint()

    assert fingerprint(["cat", "dog"]) == fingerprint(["cat", "dog"])
    assert (fingerprint(["cat", "dog"]) != fingerprint(["dog", "cat"])) == is_compared
