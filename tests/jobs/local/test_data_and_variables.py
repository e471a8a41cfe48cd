"""``--data`` and ``workers.env`` reach the workers of a local run."""

import json
import sys

import pytest

from fedcore.jobs.local.environment import worker_variables
from fedcore.spec import Spec
from support import warm

JOB = """apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: look}
spec:
  rounds: 1
  task: {entrypoint: "task:Look"}
  workers:
    replicas: 2
    env: [{name: TEAM, value: vision}, {name: PYTHONHASHSEED, value: 0}]
"""
TASK = """
import json, os, sys
import numpy as np
from fedcore.tasks import Trained

TEAM = os.environ["TEAM"]  # the check of the entrypoint needs it too

class Look:
    def __init__(self, context):
        seen = [TEAM, sys.flags.hash_randomization, context.index]
        (context.data_dir / "seen").write_text(json.dumps(seen))

    def samples(self):
        return 1

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 1)
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "task.py").write_text(TASK)
    for index in range(2):
        (tmp_path / f"site-{index}").mkdir()

    def run(*words):
        command = [sys.executable, "-m", "fedcore.cli.main", *words]
        done = warm.run(command, cwd=tmp_path, capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--simulate",)])
def test_each_worker_has_its_folder_and_the_variables_from_its_start(run, tmp_path, options):
    def check():
        for index in range(2):
            file = tmp_path / f"site-{index}/seen"
            assert json.loads(file.read_text()) == ["vision", 0, index]
            file.unlink()

    code, said = run("run", "--no-report", "--data=site-{index}", *options)
    assert code == 0, said
    assert "Metrics none; in a script, call fedcore.log" in said
    assert "no effect" not in said
    check()
    code, said = run("resume", "--rounds=2")
    assert code == 0, said
    check()


@pytest.mark.long
def test_a_pattern_gives_each_match_a_worker_and_keeps_it_when_a_folder_is_added(run, tmp_path):
    folders = [tmp_path / "hospitals" / name for name in ("city", "north side", "south")]
    for folder in folders:
        folder.mkdir(parents=True)
    (tmp_path / "hospitals/README.md").touch()
    code, said = run("run", "--no-report", "--data=hospitals/*")
    assert code == 0, said
    assert "worker-1 hospitals/north side" in said
    (tmp_path / "hospitals/annex").mkdir()
    code, said = run("resume", "--rounds=2")
    assert code == 0, said
    assert [json.loads((folder / "seen").read_text())[2] for folder in folders] == [0, 1, 2]
    assert not (tmp_path / "hospitals/annex/seen").exists()


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ((), 1, "this worker has no data; pass --data PATH"),
        (("--data=nowhere",), 2, "nowhere does not exist"),
        (("--data=nowhere/*",), 2, "nowhere/* does not exist"),
        (("--data=site-*", "--workers=1"), 2, "2 matches, but the number of workers is 1"),
        (("--data=site-{index}", "--workers=3"), 2, "run 2 workers with --workers 2"),
    ],
)
def test_missing_data_is_named(run, options, code, message):
    exit_code, said = run("run", "--no-report", *options)
    assert exit_code == code
    assert message in " ".join(said.replace("│", "").split())


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('(context.data_dir / "seen").write_text', "print", "so --data had no effect"),
        ('Trained({"w": weights["w"] + 1}, 1)', "weights", "returned dict; return fedcore.tasks"),
    ],
)
def test_a_mistake_in_the_task_is_named(run, tmp_path, old, new, message):
    (tmp_path / "task.py").write_text(TASK.replace(old, new))
    assert message in run("run", "--no-report", "--data=site-*")[1]


def test_variables_are_expanded_as_in_a_pod(monkeypatch):
    monkeypatch.setenv("TOKEN", "mine")
    monkeypatch.setenv("FEDCORE_DATA", "/here")
    env = [
        {"name": "TOKEN", "valueFrom": {"secretKeyRef": {}}},
        {"name": "ABSENT", "valueFrom": {"secretKeyRef": {}}},
        {"name": "A", "value": "$(TOKEN) $$(TOKEN) $(B)"},
        {"name": "B"},
        {"name": "FEDCORE_DATA", "value": "/data"},
    ]
    workers = {"replicas": 1, "env": env}
    spec = Spec.model_validate({"rounds": 1, "task": {"entrypoint": "a:b"}, "workers": workers})
    assert worker_variables(spec) == {"TOKEN": "mine", "A": "mine $(TOKEN) $(B)", "B": ""}
