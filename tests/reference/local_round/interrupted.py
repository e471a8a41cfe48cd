"""Interrupt a worker's training at random steps, and go on from its checkpoints.

The client, the files and the task or script are the real ones. No time passes, so the test decides
when a checkpoint is due.
"""

import random
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.lifecycle import Client, UploadSettings
from fedcore.client.options import WorkerOptions
from fedcore.client.task_runner import TaskRunner
from fedcore.engine.welcome import make_welcome
from fedcore.integrations.scripts.worker_side import progress
from fedcore.protocol.messages import Base, Order, OrderKind, WorkOrder
from fedcore.spec import Spec
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.saved_work import checkpoint
from fedcore.worker.saved_work.store import WorkOnDisk
from tests.reference.jobs import nest
from tests.reference.local_round import ways
from tests.reference.scripts.threads import script_threads

_MAX_INTERRUPTIONS = 3
"""In one round."""


class Killed(BaseException):
    """Ends a worker's process."""


class Faults:
    """Decides what happens at each report of progress. Without a seed, nothing does."""

    def __init__(self, seed=None):
        self._rng = None if seed is None else random.Random(seed)
        self.interruptions_left = 0
        self._dies_while_saving = False

    def at_report(self, activity):
        if self._rng is None:
            return
        if self._rng.random() < 0.6:
            activity.checkpoint_requests += 1
        # A worker that fails twice without a step would give up its checkpoint.
        has_advanced = activity.done > activity.resumed.done or activity.reports > 1
        if not self.interruptions_left or not has_advanced or self._rng.random() > 0.4:
            return
        self.interruptions_left -= 1
        match self._rng.choice(["kill", "stop", "saving"]):
            case "kill":
                raise Killed
            case "stop":
                activity.checkpoint_requests += 1
                activity.superseded.set()
            case "saving":
                self._dies_while_saving = True

    def write_arrays(self, path, arrays, write=checkpoint.write_arrays):
        if self._dies_while_saving:
            self._dies_while_saving = False
            path.with_name(f".{path.name}.part").write_bytes(b"half")
            raise Killed
        write(path, arrays)


class _FaultyActivity(Activity):
    reports = 0

    def report(self, done):
        self.reports += 1
        super().report(done)
        self.faults.at_report(self)


class InterruptedWorker:
    """The only worker of a job. ``resumed_at`` lists the fractions from which it has gone on."""

    def __init__(self, folder, spec, faults, create_task=None):
        self._spec = Spec.model_validate(nest(spec))
        self._faults = faults
        self._create_task = create_task
        self._state_dir = Path(folder) / "state"
        self._state_dir.mkdir(exist_ok=True)
        entrypoint = self._spec.task.worker_entrypoint
        self._options = WorkerOptions(
            coordinator="http://localhost", entrypoint=entrypoint, job_dir=folder
        )
        self.resumed_at = []
        self.reports = []
        self.start()
        self.model = bytes(self._client.initialize(Order(kind=OrderKind.INIT, seed=1)).body)

    def start(self):
        """Start a new process, in place of any earlier one."""
        self._client = None  # which ends the previous script
        welcome = make_welcome(self._spec, "run")
        create_task = self._create_task or import_entrypoint(self._options)
        runner = TaskRunner(create_task, welcome, self._options, self._state_dir)
        self._client = Client(runner, UploadSettings(), self._state_dir)
        self._saved_work = WorkOnDisk(self._state_dir, lambda: "the same", keeps_updates=False)

    def train(self, number, fraction=None):
        """Train a round to its end, with as many processes as that takes."""
        work = WorkOrder(epochs=self._spec.workload.epochs, deadline_seconds=0)
        if fraction is not None:
            work = work.model_copy(update={"fraction": fraction, "min_fraction": 0.01})
        base = Base(id=f"model {number}", version=number - 1, href="", bytes=1)
        order = Order(kind=OrderKind.TRAIN, round=number, base=base, work=work, seed=number)
        self._faults.interruptions_left = _MAX_INTERRUPTIONS
        while (answer := self._try(order)) is None:
            self.start()
        self._saved_work.keep(order, answer)
        self.model = bytes(answer.body)
        self.reports.append(answer.report)

    def _try(self, order):
        activity = _FaultyActivity(order.round)
        activity.faults = self._faults
        try:
            with (
                patch.object(checkpoint, "write_arrays", self._faults.write_arrays),
                patch.object(progress, "_MAX_GROWTH", 1.0),  # a script reports each step
                self._saved_work.checkpointing(order, activity),
            ):
                if activity.resumed.seconds:
                    self.resumed_at.append(activity.resumed.done)
                return self._client.train(order, WeightsFile(bytearray(self.model)), activity)
        except WorkerExitError as error:
            if not isinstance(error.__cause__, Killed):
                raise
            return None

    def run(self, fraction=None):
        for number in range(1, self._spec.rounds + 1):
            self.train(number, fraction)
        return self


@contextmanager
def _project(folder, text, spec, *, in_processes=False):
    """Write a script, or the module of a task that the spec names, and let workers find it."""
    folder.mkdir()
    module = spec.get("task.entrypoint", "train:").partition(":")[0]
    (folder / f"{module}.py").write_text(text)
    with ExitStack() as stack:
        stack.enter_context(patch.object(sys, "path", [str(folder), *sys.path]))
        if not in_processes:
            stack.enter_context(script_threads(text, folder))
        yield


def run_worker(folder, text, spec, faults, fraction=None, **options):
    """Run all rounds of a script, or of a task in the module that the spec names."""
    with _project(folder, text, spec, **options):
        return InterruptedWorker(folder, spec, faults).run(fraction)


def assert_same_bytes(folder, text, spec, seed, fraction=None, **options):
    """Raise `AssertionError` unless interruptions leave the model and the reports as they are."""
    whole = run_worker(folder / "whole", text, spec, Faults(), fraction, **options)
    disturbed = run_worker(folder / "disturbed", text, spec, Faults(seed), fraction, **options)
    assert disturbed.resumed_at, "no checkpoint was used"
    assert disturbed.model == whole.model
    for report, expected in zip(disturbed.reports, whole.reports, strict=True):
        assert (report.fraction, report.caveats) == (expected.fraction, expected.caveats)
        np.testing.assert_allclose(report.train_loss or 0, expected.train_loss or 0, rtol=1e-5)
        assert report.train_metrics == expected.train_metrics


def assert_edited_rate_applies(folder, way, *, decays):
    """Raise `AssertionError` unless half the rate, edited after round 1, halves the next step."""
    recipe = ways.Recipe(way, decays=decays)
    spec = {"rounds": 3, "workers.replicas": 1, "workload.steps": 1}
    spec |= _name_code(way, f"edited_{decays}", "steps")
    steps = []
    for factor in (1.0, 0.5):
        with _project(folder / str(factor), recipe.text(), spec):
            worker = InterruptedWorker(folder / str(factor), spec, Faults())
            worker.train(1)
            before = _to_vector(worker.model)
            with patch.object(ways, "RATE", factor * ways.RATE):
                sys.modules.pop(f"edited_{decays}", None)  # a task imports the rate
                (folder / str(factor) / "train.py").write_text(recipe.text() + "# edited")
                worker.start()
                worker.train(2)
            steps.append(_to_vector(worker.model) - before)
            sys.modules.pop(f"edited_{decays}", None)
    assert steps[0].any()
    np.testing.assert_allclose(steps[1], steps[0] / 2, atol=1e-6)


def refusal_after_restart(folder, way, text):
    """Return why a script stops that is restarted within its second epoch, or an empty string."""
    spec = {"rounds": 2, "workers.replicas": 1, "workload.steps": 9} | _name_code(way, "", "steps")
    with _project(folder, text, spec):
        worker = InterruptedWorker(folder, spec, Faults())
        worker.train(1)
        worker.start()
        try:
            worker.train(2)
        except WorkerExitError as error:
            return error.status.message
    return ""


def _to_vector(model):
    tensors = WeightsFile(bytearray(model)).tensors()
    return np.concatenate([array.ravel() for array in tensors.values()])


def _name_code(way, module, unit):
    """Return the fields of a job that run a recipe, as the last of its sites."""
    if way == "task":
        return {"task.entrypoint": f"{module}:task", "task.parameters": {"rounds": "3"}}
    return {"task.script.path": "train.py", "task.script.args": ["2", f"{{{unit}}}", unit]}


def draw_job(way, seed):
    """Return a recipe of `ways` with shuffling and dropout, its job, and its planned fraction."""
    rng = random.Random(f"interrupted {way} {seed}")
    spec = {"rounds": 3, "workers.replicas": 1}
    counts_steps = rng.random() < 0.4
    spec |= {"workload.steps": 9} if counts_steps else {"workload.epochs": 3}
    if way != "keras" and rng.random() < 0.3:
        spec["workload.proximalMu"] = 0.5
    fraction = None
    if rng.random() < 0.3:
        spec["workload.policy"] = "balanced"
        fraction = 0.8
    spec |= _name_code(way, f"resumed_{seed}", "steps" if counts_steps else "epochs")

    is_torch_loop = way not in {"task", "keras"}
    recipe = ways.Recipe(
        way,
        accumulation=rng.choice([1, 2]) if is_torch_loop else 1,
        momentum=0.5,
        decays=True,
        # Of the epochs of a stream, only a script can tell how many there are.
        is_stream=is_torch_loop and (counts_steps or way == "script") and rng.random() < 0.3,
    )
    # With one epoch, a stream has nothing but its steps to save after.
    if recipe.is_stream and not counts_steps:
        spec["workload.epochs"] = rng.choice([1, 3])
    if is_torch_loop and not recipe.is_stream:
        recipe = replace(recipe, has_own_sampler=rng.random() < 0.4)
    text = recipe.text()
    for plain, noisy in _DROPOUT.items():
        text = text.replace(plain, noisy)
    if not recipe.is_stream and not recipe.has_own_sampler and rng.random() < 0.7:
        for plain, noisy in _SHUFFLING.items():
            text = text.replace(plain, noisy)
    return text, spec, fraction


_DROPOUT = {
    "torch.nn.Linear(3, 1)": "torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(3, 1))",
    "keras.Input((3,)), dense": "keras.Input((3,)), keras.layers.Dropout(0.2, seed=1), dense",
    "keras.optimizers.SGD(rate)": "keras.optimizers.SGD(rate, MOMENTUM)",
    "rows(context.index)": "rows(2)",
}
_SHUFFLING = {
    "sampler=sampler": "shuffle=True",
    '"sequential"': '"random"',
    "shuffle=False": "shuffle=True",
}
