"""Run the same project in this process and in a sandbox, with the same secret."""

import shutil
from functools import partial

from fedcore.client.activity import Activity
from fedcore.client.options import WorkerOptions
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol.messages import Base, Order, OrderKind, Welcome, WorkOrder
from fedcore.worker.entrypoint import import_entrypoint
from fedcore_studies.sandbox.settings import SandboxSettings
from fedcore_studies.sandbox.start import start_task
from support.programs import program

BASE = Base(id="", version=0, href="", bytes=1)
EVALUATE = Order(kind=OrderKind.EVALUATE, round=2, base=BASE)
FINISH = Order(kind=OrderKind.FINISH, round=2, base=BASE)


class ProjectRun:
    """A worker's task and model, without a coordinator. ``terms`` are fields of the welcome."""

    def __init__(self, folder, entrypoint, source, *, is_confined, models=(), **terms):
        project = folder / "project"
        project.mkdir(parents=True, exist_ok=True)
        module = entrypoint.partition(":")[0].removesuffix(".py")
        (project / f"{module}.py").write_text(source)
        self.state_dir = folder / "state"
        self.state_dir.mkdir(exist_ok=True)
        terms = {"parameters": {}, "planned_epochs": 2, "replicas": 2, "seed": 0} | terms
        self.welcome = Welcome(session="", run_id="run", index=0, heartbeat_seconds=5, **terms)
        # The seeds of a worker with a policy are secret.
        self.options = WorkerOptions(
            coordinator="http://localhost",
            entrypoint=entrypoint,
            job_dir=project,
            state_dir=self.state_dir,
            policy=folder / "policy.json",
            job="study",
        )
        if is_confined:
            program("bwrap")
            self.create_task = partial(
                start_task, entrypoint, SandboxSettings(), [self.state_dir], models=models
            )
        else:
            self.create_task = import_entrypoint(self.options)
        create_runner = runner_class(self.welcome)
        self.runner = create_runner(self.create_task, self.welcome, self.options, self.state_dir)
        self.model, _ = self.runner.initialize(Order(kind=OrderKind.INIT, seed=1))

    def train(self, number, request=None, **partial_work):
        """Train a round, which has to change the model, and return the report."""
        work = WorkOrder(epochs=1, deadline_seconds=0, **partial_work)
        order = Order(kind=OrderKind.TRAIN, round=number, base=BASE, work=work, seed=number)
        before = bytes(self.model.body)
        report = self.runner.train(order, self.model, Activity(number), request)
        assert bytes(self.model.body) != before
        return report

    def train_to_end(self):
        """Return the model's bytes and its metrics after two rounds."""
        self.train(1)
        self.train(2)
        metrics = self.runner.evaluate(EVALUATE, self.model).metrics
        assert not self.runner.finish(FINISH, self.model).declined
        return bytes(self.model.body), metrics


def assert_same_result(folder, entrypoint, source, action=ProjectRun.train_to_end, **terms):
    """Assert that ``action`` returns the same with and without a sandbox, and return that."""
    confined = action(ProjectRun(folder / "inside", entrypoint, source, is_confined=True, **terms))
    (folder / "plain/state").mkdir(parents=True)
    shutil.copy(folder / "inside/state/.seed", folder / "plain/state")
    plain = action(ProjectRun(folder / "plain", entrypoint, source, is_confined=False, **terms))
    assert confined == plain, (confined, plain)
    return confined
