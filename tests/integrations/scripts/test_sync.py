"""`fedcore.sync`, and `fedcore.epochs` around a script's own iterable.

The random scripts in tests/reference/scripts compare both with a reference, under faults.
"""

import itertools
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest

import fedcore
from fedcore.integrations.scripts.script_side.model import TreeModel
from fedcore.integrations.scripts.script_side.sync import EpochsAlone
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from tests.reference.jobs import Faults, Scenario

pytest.importorskip("torch")  # for the harness

from tests.reference.scripts.threads import run_script, script_threads

pytestmark = pytest.mark.fresh_process

SETUP = """
import itertools, os
import numpy as np
import fedcore

class Counter:
    value = 0

    def state_dict(self):
        return self.value

    def load_state_dict(self, value):
        self.value = value

model, counter, seen = {"w": np.ones(1)}, Counter(), []
"""
DIGITS = """
for epoch in fedcore.epochs({iterable}, model, None, samples=10):
    model["w"][...] = 10 * model["w"] + epoch
"""
INSIDE = """
for epoch in fedcore.epochs(4, model, counter, samples=10):
    model["w"] += 10**counter.value
    synced = fedcore.sync(model)
    counter.value += 1
    seen.append((epoch, model["w"].item(), synced.epochs, synced.is_global, synced.is_over))
"""
BARE = """
fedcore.sync(model, samples=10)
for epoch in range({epochs}):
    model["w"] += 1
    fedcore.sync(model)
"""


class Worker:
    """Gives a script its orders, and keeps the client state of the updates that count."""

    def __init__(self, folder, epochs):
        self._folder = folder
        self._epochs = epochs
        self._counted = {}
        self.restart()

    def restart(self):
        state_dir = self._folder / "state"
        self._context = Context(
            0, 1, 0, state_dir=state_dir, terms=WorkTerms(planned_epochs=self._epochs)
        )
        self.task = load_script("train.py", self._folder)(self._context)
        self._counted = self._counted or dict(self._context.state)

    def train(self, weight, epochs=1, *, counts=True):
        self._context.state.update(self._counted)
        trained = self.task.train({"w": np.array([float(weight)])}, Work(epochs, 0, 1))
        self.task.fedcore_save_state()
        if counts:
            self._counted = dict(self._context.state)
        return trained.weights["w"].item()

    def finish(self, weight):
        self._context.state.update(self._counted)
        self.task.finish({"w": np.array([float(weight)])})


def run(folder, text, faults=None, options=None):
    spec = {
        "rounds": 3,
        "workers.replicas": 1,
        "workload.epochs": 1,
        "task.script.path": "train.py",
    }
    scenario = Scenario(0, spec | (options or {}), faults or Faults(), is_random=True)
    return run_script(SETUP + text, scenario, folder)


def test_alone_epochs_yields_the_values_and_sync_counts(monkeypatch):
    monkeypatch.setattr(EpochsAlone, "done", -1)
    model = object()
    assert [fedcore.sync(model).epochs for _ in range(3)] == [0, 1, 2]
    assert fedcore.sync(model).model is model
    values = [(value, fedcore.sync(model).epochs) for value in fedcore.epochs("ab", model, None)]
    assert values == [("a", 1), ("b", 2)]
    assert list(itertools.islice(fedcore.epochs(itertools.count(5), model), 2)) == [5, 6]


@pytest.mark.parametrize(
    ("iterable", "weight"),
    [
        ("range(1, 4)", 1123),
        ("range(5, 6, 2)", 1579),
        ("itertools.count(2)", 1234),
        ("[7, 3, 5, 9]", 1735),
    ],
)
def test_a_job_yields_the_values_of_the_iterable_despite_a_restart(tmp_path, iterable, weight):
    with script_threads(SETUP + DIGITS.format(iterable=iterable), tmp_path):
        worker = Worker(tmp_path, epochs=3)
        first = worker.train(1)
        worker.train(first, counts=False)
        second = worker.train(first)
        worker.restart()
        assert worker.train(second) == weight


def test_a_tensor_as_the_number_of_samples_reaches_the_worker_as_an_integer(tmp_path):
    text = "import torch" + BARE.format(epochs=1).replace("10", "torch.ones(10, dtype=int).sum()")
    with script_threads(SETUP + text, tmp_path):
        samples = Worker(tmp_path, epochs=1).task.samples()
    assert type(samples) is int
    assert samples == 10


def test_a_script_that_resumes_by_itself_skips_no_epoch(tmp_path):
    text = DIGITS.format(iterable="range(2 if os.path.exists('saved') else 1, 4)")
    with script_threads(SETUP + text, tmp_path):
        worker = Worker(tmp_path, epochs=3)
        first = worker.train(1)
        (tmp_path / "saved").touch()
        worker.restart()
        assert worker.train(first, 2) == 1123


def test_the_rest_of_a_rounds_last_epoch_sees_the_global_model(tmp_path):
    with script_threads(SETUP + INSIDE, tmp_path) as outcome:
        worker = Worker(tmp_path, epochs=4)
        assert worker.train(0, 2) == 11
        assert worker.train(0.5, 2) == 1100.5
        worker.finish(7)
    assert outcome.finished[0]["seen"] == [
        (0, 1, 1, False, False),
        (1, 0.5, 2, True, False),
        (2, 100.5, 3, False, False),
        (3, 7, 4, True, True),
    ]


def test_the_rest_of_an_epoch_is_undone_with_its_update_and_survives_a_later_restart(tmp_path):
    with script_threads(SETUP + INSIDE, tmp_path):
        worker = Worker(tmp_path, epochs=4)
        assert worker.train(0, counts=False) == 1
        assert worker.train(0) == 1
        assert worker.train(0, counts=False) == 10
        assert worker.train(0, counts=False) == 10
        worker.restart()
        assert worker.train(0) == 10
        worker.restart()
        assert worker.train(0) == 100
        assert worker.train(0) == 1000


@pytest.mark.integration
@pytest.mark.parametrize("masking", ["off", "required"])
def test_a_worker_that_dies_in_sync_still_runs_the_rest_of_its_epoch(
    tmp_path, monkeypatch, masking
):
    from fedcore.integrations.scripts.worker_side.task import ScriptTask
    from tests.reference.harness import Killed
    from tests.reference.task import process

    killed = []

    def train(task, weights, work, original=ScriptTask.train):
        if work.round == 2 and task._job.index == 1 and not killed:
            killed.append(task)
            process.get().killed = True
            raise Killed
        return original(task, weights, work)

    monkeypatch.setattr(ScriptTask, "train", train)
    options = {"workers.replicas": 3, "quorum.percent": 100, "workload.policy": "fixed"}
    if masking == "required":
        options["security.secureAggregation.mode"] = masking
    record = run(tmp_path, INSIDE, options=options).record
    assert killed
    assert record.model["w"].item() == pytest.approx(1 + 111)


def test_a_restarted_script_that_ignores_the_counts_ends_with_the_final_model(tmp_path):
    with script_threads(SETUP + BARE.format(epochs=3), tmp_path) as outcome:
        worker = Worker(tmp_path, epochs=3)
        worker.train(0, 2)
        worker.restart()
        worker.train(0)
        worker.finish(7)
    assert outcome.finished[0]["model"]["w"] == 7


def test_a_script_that_would_train_on_for_long_is_stopped(tmp_path):
    with script_threads(SETUP + BARE.format(epochs=10**9), tmp_path):
        worker = Worker(tmp_path, epochs=2)
        worker.train(0, 2)
        with pytest.raises(TaskSetupError, match="trains on after the job's last round"):
            worker.finish(7)


def test_a_script_that_has_used_up_its_epochs_on_a_repeated_round_may_be_restarted(tmp_path):
    with script_threads(SETUP + BARE.format(epochs=2), tmp_path):
        worker = Worker(tmp_path, epochs=2)
        worker.train(0, counts=False)
        worker.train(0)
        with pytest.raises(TaskSetupError, match="has repeated a round") as caught:
            worker.train(0)
    assert not isinstance(caught.value, TaskRefusedError)


def test_a_constant_array_is_named_whatever_rounding_does_to_the_mean(tmp_path):
    text = SETUP + "model['constant'] = np.zeros(1)" + BARE.format(epochs=1)
    with script_threads(text, tmp_path):
        task = Worker(tmp_path, epochs=1).task
        task.train({"w": np.zeros(1), "constant": np.array([0.1])}, Work(1, 0, 1))
        task.finish({"w": np.ones(1), "constant": np.array([0.1 + 0.1 + 0.1]) / 3})
    assert task.caveats.kinds == ("unchanged",)


EVALUATED = {
    "inside": """
for epoch in fedcore.epochs(3, model, counter, samples=10, evaluate=evaluate):
    model["w"] += counter.value + 1
    fedcore.sync(model)
    counter.value += 1
""",
    "bare": """
while not fedcore.sync(model, counter, samples=10, evaluate=evaluate).is_over:
    model["w"] += counter.value + 1
    counter.value += 1
""",
}
EVALUATE = "evaluate = lambda: {'samples': 10, 'loss': model['w'].item()}"


@pytest.mark.integration
@pytest.mark.parametrize("loop", EVALUATED)
def test_an_evaluator_sees_each_global_model(tmp_path, loop):
    options = {"workers.replicas": 2, "workers.evaluators": 1}
    record = run(tmp_path, EVALUATE + EVALUATED[loop], options=options).record
    assert record.model["w"].item() == 1 + 1 + 2 + 3
    evaluations = [event for event in record.events if event["event"] == "evaluated"]
    losses = [event["metrics"]["test_loss"] for event in evaluations]
    assert losses == [1, 2, 4, 7]


@pytest.mark.parametrize("loop", EVALUATED)
def test_evaluations_between_rounds_change_nothing(tmp_path, loop):
    with script_threads(SETUP + EVALUATE + EVALUATED[loop], tmp_path):
        worker = Worker(tmp_path, epochs=3)
        for counter in range(3):
            assert worker.train(0) == counter + 1
            assert worker.task.evaluate({"w": np.array([7.0])}).metrics == {"loss": 7}


SCALAR = "tree = {'w': np.float64(1)}\n"
REFUSED = {
    "after 2 epochs, but the job has 3": BARE.format(epochs=2),
    "the job has 3 epochs, but the loop covers only 2": DIGITS.format(iterable="[1, 2]"),
    "needs epoch 3, but the loop has only 2": DIGITS.format(iterable="(n for n in [1, 2])"),
    "changes the model after fedcore.sync": INSIDE + "    model['w'] += 1",
    "call fedcore.log before fedcore.sync": INSIDE + "    fedcore.log(loss=1)",
    "this Counter was not passed": INSIDE.replace("sync(model)", "sync(model, Counter())"),
    "pass evaluate to fedcore.epochs": INSIDE.replace("sync(model)", "sync(model, evaluate=dict)"),
    r"sync\(...\).model": SCALAR + "while True: fedcore.sync(tree, samples=1)",
    r"sync\(...\).objects": "while True: fedcore.sync(model, [0], samples=1)",
    "trains a different model": BARE.format(epochs=3).replace('model["w"] += 1', "model['w'] + 1"),
    "use only fedcore.sync": SCALAR + "for _ in fedcore.epochs(3, tree): pass",
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_mistake_is_refused(tmp_path, message):
    def train_three_rounds():
        worker = Worker(tmp_path, epochs=3)
        shape = worker.task.initial_weights(0)["w"].shape
        for number in range(3):
            worker.task.train({"w": np.zeros(shape)}, Work(1, 0, number))

    with (
        script_threads(SETUP + REFUSED[message], tmp_path),
        pytest.raises(TaskRefusedError, match=message),
    ):
        train_three_rounds()


class Layer(NamedTuple):
    kernel: Any
    bias: Any


@dataclass(frozen=True, slots=True)
class Network:
    layers: Any
    activation: Any


def test_a_tree_comes_back_with_the_same_kinds():
    zeros = np.zeros(2, np.float32)
    tree = OrderedDict(net=Network([Layer(zeros, None), (zeros,)], np.tanh))
    model = TreeModel(tree)
    assert list(model.weights()) == ["net.layers.0.kernel", "net.layers.1.0"]
    model.load({"net.layers.0.kernel": np.ones(2), "net.layers.1.0": np.full(2, 2.0)})
    first, second = (np.full(2, value, np.float32) for value in (1, 2))
    assert repr(model.value) == repr(
        OrderedDict(net=Network([Layer(first, None), (second,)], np.tanh))
    )
    assert not zeros.any()


@pytest.mark.examples
def test_the_trees_of_jax_and_flax_keep_their_structure():
    jax = pytest.importorskip("jax")
    flax = pytest.importorskip("flax")
    from flax import nnx

    state = nnx.state(nnx.Sequential(nnx.Linear(1, 2, rngs=nnx.Rngs(0))), nnx.Param)
    frozen = flax.core.freeze({"layers": {"0": {"bias": jax.numpy.zeros(2, "bfloat16")}}})
    for tree in (state, frozen):
        model = TreeModel(tree)
        weights = model.weights()
        assert "layers.0.bias" in weights
        model.load({name: np.full(array.shape, 3.0) for name, array in weights.items()})
        assert jax.tree.structure(model.value) == jax.tree.structure(tree)
        for new, old in zip(jax.tree.leaves(model.value), jax.tree.leaves(tree), strict=True):
            assert (type(new), new.dtype) == (type(old), old.dtype)
            assert (new == 3).all()
            assert not (old == 3).any()


LEAVING = """
def progress_bar(values):
    for value in values:
        yield value

def train():
    for _ in {wrapper}(fedcore.epochs(2, model, counter, samples=10)):
        model["w"] += 1
        counter.value += 1
        if counter.value == 2:
            {statement}

train()
"""


@pytest.mark.parametrize("wrapper", ["", "enumerate", "progress_bar"])
@pytest.mark.parametrize("statement", ["break", "return", "return counter.value"])
def test_a_script_may_leave_in_its_last_epoch(tmp_path, wrapper, statement):
    text = SETUP + LEAVING.format(wrapper=wrapper, statement=statement)
    with script_threads(text, tmp_path) as outcome:
        worker = Worker(tmp_path, 2)
        assert [worker.train(10), worker.train(20)] == [11, 21]
        worker.finish(30)
    assert outcome.finished[0]["model"]["w"] == 30


@pytest.mark.parametrize("wrapper", ["", "enumerate", "progress_bar"])
@pytest.mark.parametrize("statement", ["raise ValueError", "int('x')", "[a, b] = []"])
def test_an_error_in_the_last_epoch_sends_no_update(tmp_path, wrapper, statement):
    with script_threads(SETUP + LEAVING.format(wrapper=wrapper, statement=statement), tmp_path):
        worker = Worker(tmp_path, 2)
        worker.train(10)
        with pytest.raises(TaskSetupError, match="ValueError"):
            worker.train(20)


def test_a_script_that_has_left_is_restarted_to_repeat_its_last_epoch(tmp_path):
    with script_threads(SETUP + LEAVING.format(wrapper="", statement="break"), tmp_path):
        worker = Worker(tmp_path, 2)
        worker.train(10)
        worker.restart()
        worker.train(20, counts=False)
        with pytest.raises(TaskSetupError, match="has repeated a round"):
            worker.train(20)
        worker.restart()
        assert worker.train(20) == 21


@pytest.mark.integration
def test_an_error_after_the_script_has_left_is_reported(tmp_path):
    text = LEAVING.format(wrapper="", statement="model['rate'] = 0.1; break")
    with script_threads(SETUP + text, tmp_path):
        worker = Worker(tmp_path, 2)
        worker.train(10)
        with pytest.raises(TaskRefusedError, match="'rate' is not a numpy array"):
            worker.train(20)
