"""Weights and large client state pass between a worker and its script in files."""

import pickle
import weakref

import ml_dtypes
import numpy as np
import pytest

from fedcore._util.files import scratch
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.integrations.scripts.files import ScriptFiles
from fedcore.integrations.scripts.pickling import (
    LatestArrays,
    dump_state,
    dump_state_without_file,
    load_state,
    state_file,
)
from fedcore.integrations.scripts.script_side.state import wrap_model
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.protocol.caveats import CaveatKind
from fedcore.tasks import Context, Work
from fedcore.tasks.errors import TaskSetupError
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

MOMENTUM = """
import numpy as np
import fedcore

class Momentum:
    values = np.ones(10_000)

    def state_dict(self):
        return self.values

    def load_state_dict(self, values):
        self.values = values

model, momentum = {"w": np.zeros(1)}, Momentum()
for epoch in fedcore.epochs(4, model, momentum, samples=1):
    momentum.values *= 2
    model["w"] += momentum.values.mean()
"""


def described(arrays):
    return [(name, array.dtype, array.shape, array.tobytes()) for name, array in arrays.items()]


def test_weights_keep_their_order_and_dtypes_and_are_read_into_the_arrays_that_fit(tmp_path):
    files, matrix = ScriptFiles(tmp_path), np.arange(6.0).reshape(2, 3)
    weights = {
        "z": np.array([True]),
        "half": np.ones(3, ml_dtypes.bfloat16),
        "count": np.array(7),
        "t": matrix.T,
        "w": matrix,
    }
    weights["empty"] = np.zeros((0, 2), np.float32)
    files.write_weights(weights)
    targets = {
        "w": np.zeros((2, 3)),
        "count": np.array(0),
        "t": np.zeros((2, 3)).T,
        "half": np.zeros(3, np.float16),
    }
    read = files.read_weights(targets)
    files.write_weights({"other": matrix})
    assert described(read) == described(weights)
    assert [name for name, target in targets.items() if read[name] is target] == ["w", "count"]


def test_large_tensors_stay_out_of_the_pickle_and_come_back_as_they_were(tmp_path):
    import torch

    files, moments = ScriptFiles(tmp_path), torch.randn(100, 101)
    state = [
        torch.ones(20_001, dtype=torch.bool),
        moments,
        moments,
        moments.bfloat16(),
        torch.nn.Parameter(moments + 1),
        torch.tensor(3.0),
    ]
    saved = dump_state([state, np.arange(5000)], files)
    assert len(saved) < 2000
    for _ in range(2):
        loaded, array = load_state(saved, files)
        assert [(type(one), one.dtype, one.tolist()) for one in loaded] == [
            (type(one), one.dtype, one.tolist()) for one in state
        ]
        assert loaded[1] is loaded[2]
        assert array.tolist() == list(range(5000))
        loaded[1] += 1  # must not reach the file
    others = [moments.T, moments.to_sparse()]
    assert all(
        torch.equal(a.to_dense(), b.to_dense())
        for a, b in zip(load_state(dump_state(others, files), files), others, strict=True)
    )
    assert (sparse := weakref.ref(load_state(dump_state(others[1], files), files)))() is None, (
        f"{sparse} is kept"
    )


def test_small_state_needs_no_file(tmp_path):
    state = np.random.RandomState(0).get_state()
    assert pickle.dumps(
        load_state(dump_state(state, ScriptFiles(tmp_path)), ScriptFiles(tmp_path))[1]
    ) == pickle.dumps(state[1])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "damage",
    [lambda path: path.unlink(), lambda path: path.write_bytes(path.read_bytes()[:-1] + b"\1")],
)
def test_a_missing_or_damaged_file_is_an_error(tmp_path, damage):
    saved = dump_state(np.zeros(5000), ScriptFiles(tmp_path))
    damage(tmp_path / state_file(saved))
    with pytest.raises(TaskSetupError, match="restore the state directory"):
        load_state(saved, ScriptFiles(tmp_path))


@pytest.mark.long
def test_state_in_files_is_rolled_back_and_survives_a_restart_and_old_files_are_deleted(tmp_path):
    (tmp_path / "train.py").write_text(MOMENTUM)

    def start():
        context = Context(0, 1, 0, state_dir=tmp_path / "state")
        task = load_script("train.py", tmp_path)(context)

        def step(state):
            context.state.update(state)
            trained = task.train({"w": np.zeros(1)}, Work(1, 0, 1))
            task.fedcore_save_state()
            return trained.weights["w"].item(), dict(context.state)

        return step, dict(context.state)

    step, initial = start()
    states = [initial]
    for _ in range(5):
        states.append(step(states[-1])[1])
    assert len(list(tmp_path.glob("state/.fedcore/script/*"))) == 4, (
        "the initial state, two that have counted, and the pending one"
    )
    assert step(states[4])[0] == 32, "the last update did not count"
    step, _ = start()
    assert step(states[3])[0] == 16, "the coordinator has gone back by one more round"
    assert step(initial)[0] == 2


@pytest.mark.long
def test_a_job_with_state_in_files_survives_crashes(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(MOMENTUM)
    monkeypatch.syspath_prepend(tmp_path)
    spec = expand(
        {"rounds": 4, "workers.replicas": 2, "workload.policy": "fixed", "quorum.percent": 100}
    )
    spec = {name: value for name, value in spec.items() if not name.startswith("task.")} | {
        "task.script.path": "train.py"
    }
    record = run_job(
        Scenario(0, spec, Faults(coordinator_crashes={12}, worker_crashes={8, 15})), tmp_path
    )
    assert record.model["w"].item() == 2 + 4 + 8 + 16


def test_a_large_tensor_does_not_come_back_as_a_view(tmp_path):
    import torch

    files, gradient = ScriptFiles(tmp_path), torch.ones(100, 100)
    restored = load_state(dump_state(gradient, files), files)
    assert restored.detach_().equal(gradient)  # which a view refuses


def test_a_state_that_the_process_still_has_is_not_read_back(tmp_path):
    files, latest, moments = ScriptFiles(tmp_path), LatestArrays(), np.arange(5000.0)
    earlier = dump_state(moments + 1, files, latest)
    saved = dump_state(moments, files, latest)
    assert load_state(saved, files, latest) is moments

    moments[-1] = 0  # as an evaluation might
    assert load_state(saved, files, latest).tolist() == list(range(5000))
    dump_state(moments, files, latest)
    assert load_state(earlier, files, latest).tolist() == list(range(1, 5001))


def test_a_state_must_not_change_before_its_file_is_written(tmp_path):
    files, latest, moments = ScriptFiles(tmp_path), LatestArrays(), np.arange(5000.0)
    saved = dump_state_without_file(moments, latest)
    assert not list(tmp_path.iterdir())
    latest.write(files)
    assert load_state(saved, files).tolist() == list(range(5000))

    dump_state_without_file(moments, latest)
    moments[-1] = 0
    with pytest.raises(TaskSetupError, match="changed while it was being saved"):
        latest.write(files)


def test_a_global_model_in_a_file_is_handed_over_without_a_copy(tmp_path, monkeypatch):
    monkeypatch.setattr(scratch, "MAX_IN_MEMORY_BYTES", 0)
    files, buffer_file = ScriptFiles(tmp_path), tmp_path / "buffer"
    model = WeightsFile.encode(
        {"w": np.arange(6.0), "v": np.ones(6), "none": np.ones(0)},
        allocate=lambda size: scratch.allocate_in_file(size, buffer_file),
    )
    views = model.tensors()
    files.write_weights(views)
    assert files.weights.samefile(buffer_file)
    assert described(files.read_weights({})) == described(views)

    # Anything but the file's own tensors is written.
    for weights in (views | {"v": views["w"]}, views | {"v": views["v"][:3]}, {"w": views["w"]}):
        files.write_weights(weights)
        assert described(files.read_weights({})) == described(weights)
    scratch.allocate_in_file(10, buffer_file)  # another file has taken its name
    files.write_weights(views)
    assert described(files.read_weights({})) == described(views)


KEEPS_GLOBAL_MODELS = """
import numpy as np
import fedcore

class Model:
    loaded = [np.zeros(1)]

    def state_dict(self):
        return {"w": self.loaded[-1]}

    def load_state_dict(self, state):
        self.loaded.append(state["w"])

model = Model()
for epoch in fedcore.epochs(3, model, samples=1):
    model.loaded.append(sum(model.loaded) + 1)
"""


@pytest.mark.long
@pytest.mark.parametrize("text", [MOMENTUM, KEEPS_GLOBAL_MODELS], ids=["state", "aliases"])
def test_a_job_does_not_depend_on_where_its_worker_keeps_the_model(tmp_path, monkeypatch, text):
    def run(name):
        (tmp_path / name).mkdir()
        spec = {"rounds": 3, "workers.replicas": 2, "task.script.path": "train.py"}
        return run_job(Scenario(0, spec, Faults()), tmp_path / name).model["w"].item()

    (tmp_path / "train.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    in_memory = run("memory")
    monkeypatch.setattr(scratch, "MAX_IN_MEMORY_BYTES", 0)
    assert run("file") == in_memory
    assert not list(tmp_path.rglob("model-buffer"))


@pytest.mark.long
def test_a_full_disk_while_the_state_is_written_is_named_and_changes_nothing(tmp_path):
    fills_disk = """
    if os.path.exists("full"):
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, 50_000))
"""
    (tmp_path / "train.py").write_text(f"import os, resource, signal{MOMENTUM}{fills_disk}")
    context = Context(0, 1, 0, state_dir=tmp_path / "state")
    task = load_script("train.py", tmp_path)(context)
    task.train({"w": np.zeros(1)}, Work(1, 0, 1))
    task.fedcore_save_state()
    counted = dict(context.state)

    (tmp_path / "full").touch()
    task.train({"w": np.zeros(1)}, Work(1, 0, 2))
    with pytest.raises(TaskSetupError, match="disk is full"):
        task.fedcore_save_state()
    (tmp_path / "full").unlink()
    task = load_script("train.py", tmp_path)(context)
    context.state.update(counted)
    assert task.train({"w": np.zeros(1)}, Work(1, 0, 2)).weights["w"].item() == 4


@pytest.mark.integration
@pytest.mark.fresh_process
@pytest.mark.parametrize(
    ("width", "share", "optimizes_base", "warns"),
    [
        (1100, None, False, True),
        (100, None, False, False),
        (1100, "all", False, False),
        (1100, "trainable", False, False),
        (1100, None, True, False),
    ],
)
def test_a_large_frozen_base_that_is_sent_by_default_gets_a_warning(
    width, share, optimizes_base, warns
):
    import torch

    base = torch.nn.Linear(width, width).requires_grad_(requires_grad=False)
    module = torch.nn.Sequential(base, torch.nn.Linear(width, 2))
    trained = module if optimizes_base else module[1]
    model = wrap_model(module, share, [torch.optim.SGD(trained.parameters())])
    model.release()
    assert set(model.caveats().kinds) == ({CaveatKind.FROZEN_BASE} if warns else set())
