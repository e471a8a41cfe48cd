"""``fedcore evaluate --data`` must not present the score of other data."""

import json
import subprocess

import pytest

from fedcore.jobs.errors import JobError
from fedcore.jobs.evaluation_data import provide_data, warn_of_known_result
from fedcore.jobs.evaluation_project import EvaluationProject
from support.coordinator import FEDCORE
from support.events import make_event
from support.messenger import Transcript

MUST_READ = "FEDCORE_MUST_READ_DATA"
TASK = {"entrypoint": "code_:task"}


@pytest.fixture
def data(tmp_path):
    (tmp_path / "new").mkdir()
    (tmp_path / "new/loss").write_text("0.25")
    return tmp_path / "new"


def write_project(folder, task, code=""):
    folder.mkdir()
    (folder / "code_.py").write_text(code)
    head = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "metadata": {"name": "a"}}
    spec = {"rounds": 1, "task": task, "workers": {"replicas": 2}}
    (folder / "job.yaml").write_text(json.dumps(head | {"spec": spec}))
    return EvaluationProject(folder / "job.yaml", folder, folder)


def script(*arguments):
    return {"script": {"path": "code_.py", "args": arguments}}


def test_data_without_content_is_refused(tmp_path):
    project = write_project(tmp_path / "project", TASK)
    (tmp_path / "images/cats").mkdir(parents=True)
    (tmp_path / "images/.DS_Store").write_text("x")
    (tmp_path / "rows.csv").touch()
    for name in "images", "images/cats", "rows.csv":
        with pytest.raises(JobError, match="is empty"):
            provide_data(tmp_path / name, project, ())
    (tmp_path / "images/cats/linked").symlink_to(tmp_path / "project")
    assert provide_data(tmp_path / "images", project, ())


def test_a_script_that_is_not_given_the_path_is_refused_with_a_remedy(tmp_path, data):
    project = write_project(tmp_path / "project", script("--root", "old", "--lr=0.1"))
    with pytest.raises(JobError, match="none of its arguments") as refusal:
        provide_data(data, project, ())
    name, _, value = str(refusal.value).partition("--set ")[2].strip("'").partition("=")
    assert provide_data(data, project, [(name, value)]) == {"FEDCORE_DATA": str(data)}


@pytest.mark.parametrize(
    ("task", "code", "is_watched"),
    [
        (TASK, "", True),
        (TASK | {"parameters": {"root": "."}}, "", True),
        (TASK | {"parameters": {"root": "../new"}}, "", False),
        (TASK, "import os; os.environ['FEDCORE_DATA']", False),
        ({"entrypoint": "installed:task"}, "", False),
        (script("--root=../new/loss"), "", False),
        (script(), "import os; os.environ['FEDCORE_DATA']", False),
    ],
)
def test_code_that_can_learn_the_path_otherwise_is_not_refused(
    tmp_path, data, task, code, is_watched
):
    variables = provide_data(data, write_project(tmp_path / "project", task, code), ())
    assert (MUST_READ in variables) == is_watched


@pytest.mark.parametrize(
    ("samples", "loss", "best", "owner"),
    [
        (50, 0.5, False, "worker-1"),
        (90, 0.4, False, "the validation data"),
        (40, 0.3, True, "worker-0"),
        (51, 0.5, False, None),
        (50, 0.501, False, None),
        (40, 0.3, False, None),
    ],
)
def test_a_result_that_the_same_model_had_in_training_is_named(
    tmp_path, samples, loss, best, owner
):
    def write_run(name, *events):
        (tmp_path / name).mkdir()
        (tmp_path / name / "events.jsonl").write_bytes(b"".join(e.to_line() for e in events))
        return tmp_path / name

    def at_site(site, version, samples, loss):
        fields = {"version": version, "samples": samples, "metrics": {"loss": loss}}
        return make_event("site_evaluated", model="federated", site=site, **fields)

    trained = write_run(
        "trained",
        make_event(
            "update", worker="worker-0", base_version=1, eval_samples=40, metrics={"loss": 0.3}
        ),
        make_event("evaluated", version=1, samples=90, metrics={"loss": 0.35}),
        make_event("round_closed", round=2, outcome="full"),
        at_site("worker-1", 2, 50, 0.5),
        make_event("evaluated", version=2, samples=90, metrics={"loss": 0.4}, best_version=1),
    )
    tested = write_run("tested", at_site("worker-0", 0, samples, loss))
    warnings = Transcript()
    warn_of_known_result(trained, tested, messenger=warnings, best=best)
    assert [f"those of {owner} in" in warning for warning in warnings] == [True] * bool(owner)


@pytest.mark.parametrize(("samples", "warns"), [(40, True), (41, False)])
def test_after_masked_training_only_the_samples_can_be_compared(tmp_path, samples, warns):
    update = make_event("update", worker="worker-0", base_version=1, eval_samples=40)
    fields = {"version": 0, "samples": samples, "metrics": {"loss": 0.5}}
    evaluation = make_event("site_evaluated", model="federated", site="worker-0", **fields)
    for name, event in ("trained", update), ("tested", evaluation):
        (tmp_path / name).mkdir()
        (tmp_path / name / "events.jsonl").write_bytes(event.to_line())
    warnings = Transcript()
    warn_of_known_result(tmp_path / "trained", tmp_path / "tested", messenger=warnings, best=False)
    assert ["as many samples as worker-0" in warning for warning in warnings] == [True] * warns


_TASK = """
import numpy as np
from fedcore.tasks import Evaluated, Trained

class task:
    def __init__(self, context):
        self.context = context
    def samples(self):
        return 100
    def initial_weights(self, seed):
        return {"w": np.zeros(1)}
    def train(self, weights, work):
        return Trained(weights, 100)
    def eval_samples(self):
        return 50
    def evaluate(self, weights):
        habit = self.context.parameters.get("habit")
        folder = habit and self.context.data_dir
        loss = float((folder / "loss").read_text()) if habit == "reads" else 0.5
        return Evaluated(50, {"loss": loss})
"""


@pytest.mark.long
def test_a_task_is_refused_warned_of_or_believed_by_what_it_does_with_the_path(tmp_path, data):
    def fedcore(line):
        done = subprocess.run(
            [FEDCORE, *line.split()], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    write_project(tmp_path / "project", TASK, _TASK)
    assert fedcore("run project --run-dir fit --no-report")[0] == 0

    for line in "evaluate fit --data new --run-dir ignored", "resume ignored":
        exit_code, output = fedcore(line)
        assert exit_code != 0
        assert "never reads context.data_dir" in " ".join(output.split())
        assert "Succeeded" not in output

    exit_code, output = fedcore("evaluate fit --data new --set spec.task.parameters.habit=glances")
    assert (exit_code, "warning: the samples and metrics equal" in output) == (0, True)

    exit_code, output = fedcore("evaluate fit --data new --set spec.task.parameters.habit=reads")
    assert (exit_code, "0.25" in output, "warning" in output) == (0, True, False)
