"""What a user can do with a job at every place, from the command line and from Python.

test_contract.py tells the story on this machine and at a hub, and tests/e2e/test_contract.py on a
cluster.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

import fedcore
from fedcore.cli.main import app
from fedcore.spec import API_VERSION, KIND
from support.waiting import eventually

WORKERS = 2
HELD_ROUND = 3
TASK = """
import os
import time

import numpy as np

from fedcore.tasks import Evaluated, Trained


class Halving:
    def __init__(self, context):
        self.index = context.index

    def samples(self):
        return 100

    def initial_weights(self, seed):
        return {{"w": np.array([1, -3], np.float32)}}

    def train(self, weights, work):
        while work.round == {held_round} and not self.is_released():
            time.sleep(0.05)
        return Trained({{"w": weights["w"] / 2 + work.round + self.index}}, 100)

    def is_released(self):
        return "RELEASED" in os.environ or os.path.exists({released!r})


class Faulty(Halving):
    def train(self, weights, work):
        if self.index == 1 or work.round == {held_round} + 2:
            return Trained({{"w": weights["w"] * np.nan}}, 100)
        return super().train(weights, work)

    def eval_samples(self):
        return 100 if self.index == 0 else 0

    def evaluate(self, weights):
        return Evaluated(100, {{"loss": abs(float(weights["w"][0]) - 1.5)}})
"""
"""A round that is left out or repeated changes the model, and all values are exact in float32."""


def reference(rounds, workers=WORKERS):
    """Return the bytes of the model that a plain loop computes."""
    weights = np.array([1, -3], np.float32)
    for number in range(1, rounds + 1):
        updates = [weights / 2 + number + index for index in range(workers)]
        weights = np.mean(updates, axis=0)
    return weights.tobytes()


@dataclass(frozen=True)
class Venue:
    """A place, and what the story needs to know about it."""

    on: str
    namespace: str | None = None
    spec: dict = field(default_factory=dict)
    """Further fields that a job needs there."""
    release: Callable[[], object] = Path("released").touch
    """Lets the stopped job pass `HELD_ROUND` once it is resumed."""
    labels: dict = field(default_factory=dict)


class RefusedError(Exception):
    """A command has ended with the exit code 2."""


class CommandLine:
    """A user of the command ``fedcore``."""

    error = RefusedError

    def __init__(self, venue):
        self._options = ["--on", venue.on]
        if venue.namespace:
            self._options += ["-n", venue.namespace]
        # A local run would draw its plots each time that it stops, which takes seconds.
        self._run_options = ["--no-report"] if venue.on == "local" else []
        self._name = ""

    def _call(self, *words, code=0):
        result = CliRunner().invoke(app, [*words, *self._options], catch_exceptions=False)
        if result.exit_code == 2:
            raise RefusedError(result.stderr)
        assert result.exit_code == code, result.output
        return result.stdout

    def submit(self, folder, rounds):
        options = [f"--rounds={rounds}", "--detach", *self._run_options]
        self._name = self._call("run", folder, *options).strip()

    def find(self, name):
        self._call("why", name)

    def state(self):
        """Return the phase and the completed rounds that the list of jobs shows."""
        rows = [line.split() for line in self._call("list").splitlines()]
        (row,) = [row for row in rows if row[0] == self._name]
        return row[1], int(row[2].partition("/")[0])

    def logs(self):
        return self._call("logs", self._name, "--role=coordinator")

    def why(self):
        return self._call("why", self._name)

    def stop(self):
        self._call("stop", self._name)

    def resume(self, rounds=None):
        options = [] if rounds is None else [f"--rounds={rounds}"]
        self._call("resume", self._name, "--detach", *options)

    def watch(self, *, succeeds):
        return self._call("watch", self._name, code=0 if succeeds else 130)

    def model(self):
        return self.models()["Model"]

    def models(self):
        """Return the models that a report names."""
        files = re.findall(r"  (Model|Best) +(\S+safetensors)", self._call("report", self._name))
        return {name: load_file(path)["w"] for name, path in files}


class PythonApi:
    """A user of `fedcore.run`."""

    error = fedcore.RunError

    def __init__(self, venue):
        self._place = {"on": venue.on, "namespace": venue.namespace}
        self._run = None

    def submit(self, folder, rounds):
        report = self._place["on"] != "local"  # only a local run can do without
        self._run = fedcore.run(folder, rounds=rounds, report=report, wait=False, **self._place)

    def find(self, name):
        fedcore.Run(name, **self._place)

    def state(self):
        """Return the phase and the completed rounds that the list of jobs shows."""
        (listed,) = [run for run in fedcore.list_runs(**self._place) if run.name == self._run.name]
        summary = listed.summary
        return summary["phase"], summary["rounds_completed"]

    def logs(self):
        return self._run.logs("coordinator")

    def why(self):
        return self._run.why()

    def stop(self):
        self._run.stop()

    def resume(self, rounds=None):
        self._run.resume(rounds, wait=False)

    def watch(self, *, succeeds):
        if succeeds:
            return repr(self._run.wait())
        with pytest.raises(fedcore.RunError) as raised:
            self._run.wait()
        return str(raised.value)

    def model(self):
        return self._run.weights["w"]


USERS = [pytest.param(CommandLine, id="cli"), pytest.param(PythonApi, id="python")]


def write_project(venue, **changes):
    """Write a project into the current directory, and return its folder."""
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "task:Halving"},
        "workers": {"replicas": WORKERS},
        "workload": {"policy": "fixed"},
        "quorum": {"percent": 100},
        **venue.spec,
        **changes,
    }
    metadata = {"name": "story", "labels": venue.labels}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}
    released = str(Path("released").absolute())
    Path("project").mkdir()
    Path("project/job.yaml").write_text(json.dumps(job))
    Path("project/task.py").write_text(TASK.format(held_round=HELD_ROUND, released=released))
    return "project"


def tell_story(venue, user):
    """Submit a job, stop it in a round, resume it with more rounds, and check its model."""
    folder = write_project(venue)
    with pytest.raises(user.error, match="missing"):
        user.find("missing")
    with pytest.raises(user.error, match="0 is out of range"):
        user.submit(folder, rounds=0)

    user.submit(folder, rounds=HELD_ROUND)
    try:
        eventually(lambda: user.state() == ("Running", HELD_ROUND - 1))
        logs = user.logs()
        assert "round_closed" in logs, logs
        with pytest.raises(user.error, match=r"has not ended|is running"):
            user.resume()
    finally:
        user.stop()
    user.stop()  # which is no error
    message = user.watch(succeeds=False)
    assert f"Interrupted after {HELD_ROUND - 1} rounds" in message, message
    explanation = " ".join(user.why().split())
    assert "`fedcore resume " in explanation, explanation
    assert "round_closed" in user.logs()

    venue.release()
    user.resume(rounds=HELD_ROUND + 1)
    message = user.watch(succeeds=True)
    assert f"Succeeded: {HELD_ROUND + 1} rounds" in message, message
    assert user.state() == ("Succeeded", HELD_ROUND + 1)

    with pytest.raises(user.error, match="rounds"):
        user.resume()
    model = user.model()
    assert model.tobytes() == reference(HELD_ROUND + 1), model


def tell_story_of_phases(venue):
    """Check what a job gives while it runs, is stopped, has finished, and has failed.

    The updates of its second worker are always rejected, and its first model is the best one.
    """
    user = CommandLine(venue)

    def check(phase, rounds, advice):
        eventually(lambda: user.state() == (phase, rounds), f"{phase} after {rounds} rounds")
        models = {name: model.tobytes() for name, model in user.models().items()}
        assert models == {"Model": reference(rounds, workers=1), "Best": reference(1, workers=1)}
        text = " ".join(user.why().lower().split())
        assert re.search(rf"\b(worker-1|b) took part in 0 of {rounds} rounds", text), text
        assert (
            re.findall("continue the job|increase its rounds|cannot be resumed", text) == advice
        ), text

    folder = write_project(venue, task={"entrypoint": "task:Faulty"}, quorum={"percent": 50})
    user.submit(folder, rounds=HELD_ROUND)
    try:
        check("Running", HELD_ROUND - 1, [])
    finally:
        user.stop()
    check(user.state()[0], HELD_ROUND - 1, ["continue the job"])
    venue.release()
    user.resume()
    check("Succeeded", HELD_ROUND, ["increase its rounds"])
    user.resume(rounds=HELD_ROUND + 2)
    check("Failed", HELD_ROUND + 1, ["continue the job"])
