"""A training in the sandbox that is told to stop goes on from where it was."""

from functools import partial

import pytest

from fedcore_studies.sandbox.settings import SandboxSettings
from fedcore_studies.sandbox.start import start_task
from support.programs import program

pytest.importorskip("torch")

from tests.reference.local_round.interrupted import Faults, InterruptedWorker

pytestmark = [pytest.mark.integration, pytest.mark.linux]

_TASK = """
import numpy as np
from fedcore.tasks import Trained

class task:
    def __init__(self, context):
        self.log = context.state_dir / "steps"

    def samples(self):
        return 10

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        state = work.checkpoints.restore() or {"w": weights["w"], "step": np.array(0)}
        while state["step"] < 10:
            state["step"] += 1
            state["w"] = 0.9 * state["w"] + state["step"]
            print(state["step"], file=self.log.open("a"))
            work.report(state["step"] / 10)
            should_stop = work.should_stop()
            work.checkpoints.offer(lambda: state)
            if should_stop:
                break
        return Trained({"w": state["w"]}, 10)
"""
_SCRIPT = """
import sys, numpy as np, fedcore

model = {"w": np.zeros(1)}
for epoch in fedcore.epochs(1, model, samples=10):
    for step in fedcore.batches(range(1, 11)):
        model["w"][:] = 0.9 * model["w"] + step
        print(step, file=open(sys.argv[1], "a"))
"""
_PROJECTS = {
    "task": ("own.py", _TASK, {"task.entrypoint": "own:task"}),
    "script": (
        "train.py",
        _SCRIPT,
        {"task.script.path": "train.py", "task.script.args": ["{state}/steps"]},
    ),
}


class StopsOnce(Faults):
    def at_report(self, activity):
        if activity.done == 0.4 and not activity.resumed.done:
            activity.checkpoint_requests += 1
            activity.superseded.set()


@pytest.mark.parametrize(("file", "source", "task"), _PROJECTS.values(), ids=_PROJECTS)
def test_no_step_is_repeated(tmp_path, file, source, task):
    program("bwrap")
    # Under this policy, the sandbox passes on each step.
    spec = {"rounds": 1, "workers.replicas": 1, "workload.policy": "balanced", **task}
    entrypoint = task.get("task.entrypoint", file)

    def run(folder, faults):
        folder.mkdir()
        (folder / file).write_text(source)
        create_task = partial(start_task, entrypoint, SandboxSettings(), [])
        return InterruptedWorker(folder, spec, faults, create_task).run(fraction=1.0)

    whole = run(tmp_path / "whole", Faults())
    stopped = run(tmp_path / "stopped", StopsOnce())
    assert stopped.resumed_at == [0.4]
    assert stopped.model == whole.model
    steps = (tmp_path / "stopped/state/task/steps").read_text().split()
    assert steps == [str(step) for step in range(1, 11)]
