"""Projects of `fedcore init --template`, run as a user runs them."""

import importlib.util
import sys

import numpy as np
import pytest

from fedcore.cli.init import find_templates, init
from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.spec.loading import load_job
from fedcore.tasks import Context, Work
from fedcore.tasks.context import creating_task
from support import warm
from support.delivered import assert_reported, evaluate_delivered

TEMPLATES = find_templates()


@pytest.fixture
def run_template(tmp_path):
    """Create a project from a template, run its job with the options, and return the run directory.

    All workers take part in all rounds with the same work, however busy the machine is. The run
    must report the metrics of the model that it delivers. Scripts and ``statistics`` have no task
    that evaluates, so their tests check that themselves.
    """

    def run(name, *options):
        options = [
            "--set",
            "spec.quorum.percent=100",
            "--set",
            "spec.workload.policy=fixed",
            *options,
        ]
        assert init("project", tmp_path, name) == 0
        command = [
            sys.executable,
            "-m",
            "fedcore.cli.main",
            "run",
            tmp_path / "project/job.yaml",
            "--run-dir",
            tmp_path / "run",
            *options,
        ]
        done = warm.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=500)
        assert done.returncode == 0, done.stdout + done.stderr
        spec = load_job(tmp_path / "project/job.yaml").spec
        if spec.task.script is None and name != "statistics":
            assert_reported(
                tmp_path / "run", evaluate_delivered(spec, tmp_path / "project", tmp_path / "run")
            )
        return tmp_path / "run"

    return run


@pytest.fixture
def load_template():
    """Import the task.py of a template, to compute from its data what a run should give."""

    def load(name):
        spec = importlib.util.spec_from_file_location(
            name.replace("-", "_"), TEMPLATES[name] / "task.py"
        )
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    return load


@pytest.fixture
def train_by_hand():
    """Do what a template's job does, in this process: train at each site, take the mean by samples,
    and again for each round.

    Return the final weights and the tasks of the sites. It takes the module from `load_template`.
    """

    def train(module):
        spec = load_job(TEMPLATES[module.__name__.replace("_", "-")] / "job.yaml").spec
        sites = []
        for index in range(spec.workers.replicas):
            context = Context(index, spec.workers.replicas, spec.seed, spec.task.parameters)
            with creating_task(context):
                sites.append(module.task(context))
        weights = sites[0].initial_weights(init_seed(spec.seed))
        for number in range(1, spec.rounds + 1):
            works = [
                Work(spec.workload.epochs, task_seed(spec.seed, index, number), number)
                for index in range(len(sites))
            ]
            updates = [
                site.train({name: value.copy() for name, value in weights.items()}, work)
                for site, work in zip(sites, works, strict=True)
            ]
            shares = [update.samples for update in updates]
            weights = {
                name: np.average(
                    [update.weights[name].astype(float) for update in updates], 0, shares
                ).astype(value.dtype)
                for name, value in weights.items()
            }
        return weights, sites

    return train
