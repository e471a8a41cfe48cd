"""Ghost clipping gives the clipped sums of a loop over records, however a model uses
its weights.
"""

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional
from torch.nn.utils import parametrizations

from fedcore.tasks import PrivateSteps
from fedcore.tasks.torch.private_gradients import RecordGradients

WIDTH, RECORDS = 16, 6
PRODUCTS, ROWS, DENSE = "OuterProducts", "SparseRows", "DenseGradients"


class Model(nn.Module):
    def __init__(self, function, *layers):
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, inputs):
        return self.function(inputs, *self.layers)


class Doubling(nn.Linear):
    def forward(self, inputs):
        return 2 * super().forward(inputs.sin())


def linear(*, bias=True):
    return nn.Linear(WIDTH, WIDTH, bias=bias)


def chain(*layers):
    return nn.Sequential(*layers)


def tied(first, second):
    second.weight = first.weight
    return chain(first, nn.Tanh(), second)


def hooked():
    layer = linear()
    layer.register_forward_pre_hook(lambda _layer, inputs: inputs[0].cos())
    layer.register_forward_hook(lambda own, _inputs, output: output * own.bias)
    return layer


def frozen_first():
    return chain(linear().requires_grad_(False), linear())


def without_gradient(inputs, layer):
    with torch.no_grad():
        target = layer(inputs.cos())
    return layer(inputs) - target


def with_slope(inputs, layer):
    hidden = layer(inputs)
    return torch.autograd.grad(layer(hidden).tanh().sum(), hidden, create_graph=True)[0]


def with_tangent(inputs, layer):
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(layer(forward_ad.make_dual(inputs, inputs.cos()))).tangent


def repeated(inputs, layer):
    for _ in range(20):
        inputs = inputs + layer(inputs).tanh()
    return inputs


def attention():
    return Model(
        lambda x, first, layer: layer(first(x), x, x)[0],
        linear(),
        nn.MultiheadAttention(WIDTH, 2, batch_first=True),
    )


VECTOR, SEQUENCE, TOKENS, IMAGE = (WIDTH,), (3, WIDTH), (5,), (4, 5, 6)
MODELS = {
    "mlp": (lambda: chain(linear(), nn.ReLU(), linear(bias=False)), VECTOR, PRODUCTS),
    "sequence": (lambda: chain(linear(), nn.LayerNorm(WIDTH), linear()), SEQUENCE, PRODUCTS),
    "long sequence": (linear, (70, WIDTH), DENSE),
    "in place": (
        lambda: chain(linear(), nn.ReLU(inplace=True), linear(), nn.ELU(inplace=True)),
        SEQUENCE,
        PRODUCTS,
    ),
    "called twice": (
        lambda: Model(lambda x, layer: layer(layer(x).tanh()), linear()),
        SEQUENCE,
        PRODUCTS,
    ),
    "called often": (lambda: Model(repeated, linear()), VECTOR, DENSE),
    "unused": (
        lambda: Model(lambda x, a, b, _c: (b(x), a(x))[1], linear(), linear(), linear()),
        VECTOR,
        PRODUCTS,
    ),
    "frozen": (frozen_first, VECTOR, PRODUCTS),
    "tied": (lambda: tied(linear(), linear()), VECTOR, PRODUCTS),
    "transposed": (
        lambda: Model(
            lambda x, layer: functional.linear(layer(x).tanh(), layer.weight.T), linear()
        ),
        VECTOR,
        DENSE,
    ),
    "functional": (
        lambda: Model(lambda x, layer: functional.linear(weight=layer.weight, input=x), linear()),
        VECTOR,
        PRODUCTS,
    ),
    "penalty": (
        lambda: Model(lambda x, layer: layer(x) + layer.weight.square().sum(), linear()),
        VECTOR,
        DENSE,
    ),
    "weight as input": (
        lambda: Model(lambda x, layer: layer(layer.weight[:2]) * x, linear()),
        VECTOR,
        DENSE,
    ),
    "constant input": (
        lambda: Model(lambda x, layer: layer(torch.ones(WIDTH, dtype=x.dtype)) * x, linear()),
        VECTOR,
        PRODUCTS,
    ),
    "no gradient": (lambda: Model(without_gradient, linear()), VECTOR, PRODUCTS),
    "derivative": (lambda: Model(with_slope, linear()), VECTOR, DENSE),
    "tangent": (lambda: Model(with_tangent, linear()), VECTOR, DENSE),
    "own jvp": (
        lambda: Model(lambda x, layer: torch.func.jvp(layer, (x,), (x.cos(),))[1], linear()),
        VECTOR,
        DENSE,
    ),
    "own vmap": (
        lambda: Model(lambda x, layer: torch.func.vmap(layer, 1)(x), linear()),
        SEQUENCE,
        DENSE,
    ),
    "subclass": (lambda: Doubling(WIDTH, WIDTH), VECTOR, PRODUCTS),
    "parametrized": (
        lambda: Model(
            lambda x, layer: layer(x),
            parametrizations.orthogonal(linear(), orthogonal_map="cayley"),
        ),
        VECTOR,
        DENSE,
    ),
    "hooks": (hooked, VECTOR, PRODUCTS),
    "batch second": (
        lambda: Model(lambda x, layer: layer(x.transpose(0, 1)), linear()),
        SEQUENCE,
        PRODUCTS,
    ),
    "batch flattened": (
        lambda: Model(lambda x, layer: layer(x.flatten(0, 1)), linear()),
        SEQUENCE,
        PRODUCTS,
    ),
    "mixes records": (
        lambda: Model(lambda x, layer: layer(x + x.sum(0)).cumsum(0), linear()),
        VECTOR,
        PRODUCTS,
    ),
    "attention": (attention, SEQUENCE, PRODUCTS),
    "embedding": (lambda: chain(nn.Embedding(4, WIDTH), linear()), TOKENS, ROWS),
    "padding": (lambda: nn.Embedding(4, WIDTH, padding_idx=1), TOKENS, ROWS),
    "last padding": (
        lambda: Model(
            lambda x, layer: functional.embedding(x.int(), layer.weight, -1), nn.Embedding(4, 3)
        ),
        TOKENS,
        ROWS,
    ),
    "sparse": (lambda: nn.Embedding(4, WIDTH, sparse=True), TOKENS, ROWS),
    "by frequency": (lambda: nn.Embedding(4, WIDTH, scale_grad_by_freq=True), TOKENS, None),
    "positions": (
        lambda: Model(lambda x, layer: layer(x) * layer(torch.arange(5)), nn.Embedding(5, WIDTH)),
        TOKENS,
        ROWS,
    ),
    "tied embedding": (lambda: tied(nn.Embedding(WIDTH, WIDTH), linear()), TOKENS, DENSE),
    "conv1d": (lambda: nn.Conv1d(3, WIDTH, 4, stride=3, padding=1), SEQUENCE, PRODUCTS),
    "conv2d": (
        lambda: nn.Conv2d(4, 32, (3, 2), stride=(2, 3), padding=(1, 0), dilation=(1, 2)),
        IMAGE,
        PRODUCTS,
    ),
    # Takes the batch of one as its channel.
    "conv3d": (lambda: nn.Conv3d(1, 32, 3, stride=2), IMAGE, PRODUCTS),
    "reflected": (
        lambda: nn.Conv2d(4, 32, 3, stride=2, padding=1, padding_mode="reflect"),
        IMAGE,
        PRODUCTS,
    ),
    "same": (lambda: nn.Conv2d(4, 32, 3, padding="same"), IMAGE, DENSE),
    "groups": (lambda: nn.Conv2d(4, 32, 3, stride=2, groups=2), IMAGE, DENSE),
}


def loss_of(module):
    return lambda batch: (module(batch) - 0.3).square().mean()


def loop(module, loss, data, clip, shares=None):
    """Return the clipped sum, from one ordinary backward pass for each record."""
    parameters, total = [one for one in module.parameters() if one.requires_grad], 0
    for index, record in enumerate(data):
        found = torch.autograd.grad(loss(record[None]), parameters, materialize_grads=True)
        gradient = torch.cat([one.to_dense().flatten() for one in found]).double()
        total += (
            gradient * min(1, clip / gradient.norm()) * (1 if shares is None else shares[index])
        )
    return total.numpy()


def ghost(module, loss, data, clip, patients=None):
    """Return the clipped sum, and how the gradients of the first parameter that has any were
    stored.
    """
    sums, kinds = [], []
    steps = PrivateSteps(
        len(data),
        len(data),
        1.0,
        1,
        clip,
        1.0,
        lambda total, *_: sums.append(total[:-1]) or total,
        patients,
    )

    class Watched(RecordGradients):
        def _add_clipped(self, sums, indices, gradients):
            kinds.append((len(indices), type(next(iter(gradients.values()))).__name__))
            return super()._add_clipped(sums, indices, gradients)

    gradients = Watched(module, loss, lambda indices: data[indices], steps)
    size, indices = gradients.plan_microbatches(), next(iter(steps))
    gradients.set_gradients(
        (indices[start : start + size], None) for start in range(0, len(data), size)
    )
    assert steps.first_error is None
    return sums[0], kinds


def example(name, dtype=torch.float64):
    torch.manual_seed(0)
    module, shape, _ = MODELS[name]
    return module().to(dtype), torch.randint(
        4, (RECORDS, *shape)
    ) if shape == TOKENS else torch.randn(RECORDS, *shape, dtype=dtype)


# forward-mode differentiation uses it
@pytest.mark.filterwarnings("ignore:`torch.jit.script` is")
@pytest.mark.parametrize(
    ("dtype", "tolerance"),
    [(torch.float64, 1e-11), (torch.float32, 1e-5)],
    ids=["float64", "float32"],
)
@pytest.mark.parametrize("name", MODELS)
def test_the_clipped_sum_is_that_of_a_loop_over_records(name, dtype, tolerance):
    module, data = example(name, dtype)
    clip = float(
        np.median(
            [np.linalg.norm(loop(module, loss_of(module), record[None], np.inf)) for record in data]
        )
    )
    found, kinds = ghost(module, loss_of(module), data, clip)
    assert np.linalg.norm(found - loop(module, loss_of(module), data, clip)) < tolerance * clip
    assert MODELS[name][2] is None or kinds == [(RECORDS, MODELS[name][2])]


def test_a_patient_contributes_the_mean_of_clipped_records():
    module, data = example("sequence")
    found, _ = ghost(module, loss_of(module), data, 0.1, np.array([0, 1, 0, 0, 2, 2]))
    assert found == pytest.approx(
        loop(module, loss_of(module), data, 0.1, [1 / 3, 1, 1 / 3, 1 / 3, 1 / 2, 1 / 2]), abs=1e-12
    )


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("name", ["mlp", "sequence", "embedding", "tied embedding", "conv2d"])
def test_a_record_that_is_not_finite_leaves_no_trace(name, value):
    module, data = example(name)
    data[2] = 3 if data.dtype == torch.int64 else value

    def loss(batch):
        return loss_of(module)(batch) * torch.where((batch == 3).all(), value, 1.0)

    found, kinds = ghost(module, loss, data, 0.1)
    assert found == pytest.approx(
        loop(module, loss, data[torch.arange(RECORDS) != 2], 0.1), abs=1e-12
    )
    assert len(kinds) == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("size", [1e1, 1e2, 1e4, 1e7, 1e10, 1e15])
def test_terms_that_cancel_cannot_hide_a_large_gradient(size, dtype):
    """The two positions of the last record have nearly opposite gradients, so the norm is a tiny
    difference of large numbers.
    """
    torch.manual_seed(0)
    module, data = linear(bias=False).to(dtype), torch.randn(RECORDS, 2, WIDTH, dtype=dtype)
    data[-1] = size * data[-1, 0] + data[-1] * max(1, size * 4 * torch.finfo(dtype).eps)
    weights = torch.randn(WIDTH, dtype=dtype) * torch.tensor([[1], [-1]])
    (with_it, kinds), (without, _) = (
        ghost(module, lambda x: (module(x) * weights).sum(), own, 1.0) for own in (data, data[:-1])
    )
    assert np.linalg.norm(with_it - without) == pytest.approx(1, abs=1e-9)
    assert kinds == [(RECORDS, PRODUCTS)] + [(1, DENSE)] * (size > 1e3)


def test_a_norm_does_not_vanish_by_underflow():
    module, data = linear(bias=False).double(), torch.full((1, WIDTH), 1e150, dtype=torch.float64)
    assert (
        np.linalg.norm(ghost(module, lambda x: 1e-170 * module(x).sum(), data, 1e-30)[0]) <= 1e-30
    )


def test_each_record_has_its_own_dropout():
    module = chain(nn.Dropout(0.5), nn.Linear(4000, 2, bias=False))
    found, kinds = ghost(module, lambda x: module(x).sum(), torch.ones(2, 4000), 1e9)
    assert (set(found), kinds) == ({0, 2, 4}, [(2, PRODUCTS)])


def test_a_weight_may_be_used_differently_than_in_the_trial_run():
    calls = []

    def forward(inputs, layer):
        calls.append(None)
        return layer(inputs) + (0 if len(calls) == 1 else inputs @ layer.weight)

    module, data = Model(forward, linear()).double(), example("mlp")[1]
    assert ghost(module, loss_of(module), data, 0.1)[0] == pytest.approx(
        loop(module, loss_of(module), data, 0.1), abs=1e-12
    )


@pytest.mark.long
def test_resnet18_has_the_sum_of_a_loop():
    from torchvision.models import resnet18

    torch.manual_seed(0)
    module, data = (
        resnet18(norm_layer=lambda width: nn.GroupNorm(32, width)).double(),
        torch.randn(3, 3, 32, 32, dtype=torch.float64),
    )
    found, kinds = ghost(module, loss_of(module), data, 0.1)
    assert np.linalg.norm(found - loop(module, loss_of(module), data, 0.1)) < 1e-10
    assert kinds[0][0] == 3
