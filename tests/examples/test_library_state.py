"""State that JAX, Keras, fastai and schedulefree keep where no ``state_dict`` shows it."""

import numpy as np
import pytest

from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.protocol.fingerprints import named_hashes
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import TaskRefusedError

pytestmark = pytest.mark.examples

JAX = """
import jax, jax.numpy as jnp, fedcore
from jax.sharding import Mesh, NamedSharding, PartitionSpec

split = NamedSharding(Mesh(jax.devices(), "x"), PartitionSpec("x"))
params = {"w": jax.device_put(jnp.zeros(8192), split)}
values = [
    jax.device_put(jnp.ones(8192, jnp.bfloat16), split),
    jax.device_put(jax.random.key(0), jax.devices()[-1]),
    jnp.zeros(()),
]
placement = lambda: jax.tree.map(lambda array: (array.sharding, array.committed), [params, values])
expected = placement()
while not (synced := fedcore.sync(params, *values, samples=1)).is_over:
    params, values = synced.model, list(synced.objects)
    is_in_place = placement() == expected
    key, subkey = jax.random.split(values[1])
    params = {"w": params["w"] + values[0] * float(jax.random.uniform(subkey))}
    values = [2 * values[0], key, values[2] + 1]
    fedcore.log(is_in_place=is_in_place)
"""
KERAS = """
import keras, numpy as np, fedcore

keras.utils.set_random_seed(0)
noise = keras.layers.Lambda(lambda x: x + keras.random.normal((1,)), output_shape=(1,))
model = keras.Sequential([keras.Input((1,)), noise, keras.layers.Dense(1)])
model.compile("sgd", "mse")
fedcore.federate(model).fit(np.ones((4, 1)), np.ones(4), verbose=0)
"""
FASTAI = """
import sys, torch, fedcore
vars(torch.jit).setdefault("script", lambda code: code)  # gone in PyTorch 2.16
from fastai.tabular.all import *

set_seed(0)
table = pd.DataFrame({"ward": list(sys.argv[1]) * 6, "y": list(sys.argv[2]) * 4})
loaders = TabularDataLoaders.from_df(
    table, procs=[Categorify], cat_names=["ward"], y_names="y", bs=4, valid_idx=[0]
)
learner = tabular_learner(loaders, layers=[100, 50])
for _ in fedcore.epochs(2, learner.model, loaders.train):
    learner.fit(1, reset_opt=True)
"""
SCHEDULE_FREE = """
import sys, torch, schedulefree, fedcore

torch.manual_seed(0)
model, inputs = torch.nn.Linear(8, 1), torch.randn(64, 8)
create = lambda: schedulefree.{optimizer}(model.parameters(), lr=0.02)
optimizer = {kept}
for _ in fedcore.epochs(2, model, optimizer, samples=1):
    own = optimizer or create()
    own.train()
    for _ in range(40):
        own.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        own.step()
    own.eval()
"""


class Worker:
    def __init__(self, folder, text, args=""):
        (folder / "train.py").write_text(text)
        self._start = load_script("train.py", folder)
        self._context = Context(0, 1, 0, {"args": args}, terms=WorkTerms(planned_epochs=2))
        self.task = self._start(self._context)
        self.initial = self.task.initial_weights(0)

    def first_round(self):
        self.first = self.task.train(self.initial, Work(1, 0, 1))
        self.task.fedcore_save_state()
        self._counted = dict(self._context.state)

    def second_round(self, *, restarted=False):
        if restarted:
            self.task = self._start(self._context)
        self._context.state.update(self._counted)
        return self.task.train(self.first.weights, Work(1, 0, 2))


def test_jax_arrays_keep_their_placement_and_load_with_other_devices(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "2")
    worker = Worker(tmp_path, JAX)
    worker.first_round()
    expected = worker.second_round()
    assert expected.metrics["is_in_place"]
    for devices in (2, 1, 4):
        monkeypatch.setenv("JAX_NUM_CPU_DEVICES", str(devices))
        found = worker.second_round(restarted=True)
        np.testing.assert_equal(found.weights, expected.weights)
        assert found.metrics["is_in_place"] or devices != 2


@pytest.mark.parametrize(
    ("text", "args"), [(KERAS, ""), (FASTAI, "ab xyz")], ids=["keras", "fastai"]
)
def test_a_librarys_own_generator_survives_a_restart(tmp_path, monkeypatch, text, args):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    worker = Worker(tmp_path, text, args)
    worker.first_round()
    np.testing.assert_equal(
        worker.second_round().weights, worker.second_round(restarted=True).weights
    )


def test_fastais_labels_and_categories_are_compared(tmp_path):
    def hashes(args):
        task = Worker(tmp_path, FASTAI, args).task
        assert task.samples() == 11
        return named_hashes(task.fingerprint()).items()

    first = hashes("ab xyz")
    assert list(dict(hashes("ba wxy") - first)) == ["vocab"]
    assert list(dict(hashes("bc zyx") - first)) == ["classes"]


@pytest.mark.parametrize(
    "name", ["AdamWScheduleFreeReference", "AdamWScheduleFree", "SGDScheduleFree"]
)
def test_a_schedule_free_optimizer_must_be_new_in_each_round(tmp_path, name):
    def train_twice_from_the_same_model(kept):
        worker = Worker(tmp_path, SCHEDULE_FREE.format(optimizer=name, kept=kept))
        return [worker.task.train(worker.initial, Work(1, 0, number)).weights for number in (1, 2)]

    with pytest.raises(TaskRefusedError, match="create a new one"):
        train_twice_from_the_same_model(kept="create()")
    np.testing.assert_equal(*train_twice_from_the_same_model(kept=None))
