"""The baseline of a script is what the script computes alone, and leaves the files of the federated
run as they are.
"""

import json
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import yaml

from fedcore._util.files.project import walk_project
from fedcore._util.process.landlock import landlock_version
from fedcore.integrations.scripts import project_copy
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks import Context, Work
from fedcore.tasks.errors import TaskSetupError
from fedcore.worker.pipeline import OrderPipeline
from support.main_guard import with_main_guard
from tests.integrations.scripts.test_scripts import DISTRIBUTED
from tests.reference.harness import Cluster, Killed, run_job
from tests.reference.jobs import Faults, Scenario
from tests.reference.task import process

pytestmark = pytest.mark.skipif(not landlock_version(), reason="needs Landlock")

SCRIPT = """
import json, os, sys
from pathlib import Path
import numpy as np
import fedcore

site, elsewhere = int(sys.argv[1]), Path(sys.argv[2])
target = float(Path(f"../data/{site}.txt").read_text())
model, noise = {"w": np.zeros(1)}, np.random.default_rng(site)
log = open(f"output/log-{site}.txt", "w", buffering=1)

def evaluate():
    return {"samples": 20, "loss": (model["w"][0] - target) ** 2}

for epoch in fedcore.epochs(4, model, noise, samples=10, evaluate=evaluate):
    model["w"] += 0.3 * (target + noise.normal() - model["w"])
    print(model["w"][0], file=log)
    np.save(Path(__file__).resolve().parent / f"output/last-{site}.npy", model["w"])
np.save(elsewhere / f"final-{site}.npy", model["w"])
print(json.dumps(evaluate()))
"""


def create_project(folder, text=SCRIPT):
    for name in ("project/output", "data", "elsewhere"):
        (folder / name).mkdir(parents=True)
    for site in range(3):
        (folder / f"data/{site}.txt").write_text(str(site + 1))
    (folder / "project/train.py").write_text(text)
    return folder / "project"


def files(folder):
    return {
        path.name: path.read_bytes()
        for path in [*folder.glob("project/output/*"), *folder.glob("elsewhere/*")]
    }


def run(folder, monkeypatch, *, baselines):
    """Run three sites.

    Worker 1 has a policy that reveals its comparison, and worker 2 one that does not.
    """
    project, args = create_project(folder), ["{index}", "../elsewhere"]
    for index in (1, 2):
        policy = {
            "limits": {"epochs": 2, "rounds": 2},
            "approved": {"parameters": {"args": "'{index}' ../elsewhere"}},
            "reveal": {"metrics": ["loss"], "comparison": index == 1},
        }
        (folder / f"site-{index}.yaml").write_text(yaml.safe_dump(policy))

    def worker_options(cluster, index, attempt, original=Cluster._worker_options):
        policy = {"policy": folder / f"site-{index}.yaml", "job": "study"} if index else {}
        return original(cluster, index, attempt).model_copy(update={"job_dir": project, **policy})

    spec = {
        "rounds": 2,
        "workers.replicas": 3,
        "workload.policy": "fixed",
        "workload.epochs": 2,
        "quorum.percent": 100,
    }
    spec |= {
        "task.script.path": "train.py",
        "task.script.args": args,
        "evaluation.baselines": baselines,
    }
    with monkeypatch.context() as patch:
        patch.setattr(Cluster, "_worker_options", worker_options)
        record = run_job(Scenario(0, spec, Faults()), folder)
    assert record.events[-1]["reason"] == "Completed"
    return record


def own_scores(folder):
    """Return the losses of the federated model and of the site's own, for each site."""
    reports = [
        json.loads((folder / f"state-{site}/worker-{site}/comparison.json").read_text())
        for site in range(3)
    ]
    return [[score["metrics"]["loss"] for score in report["scores"]] for report in reports]


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    project = create_project(tmp_path_factory.mktemp("alone"))
    commands = [[sys.executable, "train.py", str(site), "../elsewhere"] for site in range(3)]
    return [
        json.loads(subprocess.run(command, cwd=project, capture_output=True, check=True).stdout)[
            "loss"
        ]
        for command in commands
    ]


@pytest.mark.long
def test_three_sites_get_the_figures_of_the_script_alone_and_keep_their_files(
    tmp_path, monkeypatch, alone
):
    run(tmp_path / "without", monkeypatch, baselines=False)
    record = run(tmp_path / "with", monkeypatch, baselines=True)
    assert own_scores(tmp_path / "with") == [
        [(record.model["w"][0] - site - 1) ** 2, alone[site]] for site in range(3)
    ]
    revealed = {
        event["site"]: event["metrics"]["loss"]
        for event in record.events
        if event.get("model") == "alone" and "metrics" in event
    }
    assert revealed == {"worker-0": alone[0], "worker-1": alone[1]}
    assert len(files(tmp_path / "with")) == 9
    assert files(tmp_path / "with") == files(tmp_path / "without")
    assert not list(tmp_path.glob("with/state-*/*/.fedcore/baseline"))


@pytest.mark.long
def test_a_worker_that_is_killed_in_its_baseline_begins_it_anew(tmp_path, monkeypatch, alone):
    left_behind = []

    def remove(path, **options):
        if left_behind or not path.is_relative_to(tmp_path / "state-1"):
            shutil.rmtree(path, **options)

    def finish(pipeline, *arguments, original=OrderPipeline._finish):
        """Kill worker 1 once, after its training, as if before it had removed its copy and written
        its report.
        """
        contribution = original(pipeline, *arguments)
        if pipeline._session.welcome.index != 1 or left_behind:
            return contribution
        (tmp_path / "state-1/worker-1/comparison.json").unlink()
        left_behind.extend(tmp_path.glob("state-1/*/.fedcore/baseline"))
        process.get().killed = True
        raise Killed

    monkeypatch.setattr(
        "fedcore.simulation.baselines.trainer.shutil", SimpleNamespace(rmtree=remove)
    )
    monkeypatch.setattr(OrderPipeline, "_finish", finish)
    record = run(tmp_path, monkeypatch, baselines=True)
    assert [path.exists() for path in left_behind] == [False]
    assert [scores[1] for scores in own_scores(tmp_path)] == alone
    assert [np.load(tmp_path / f"elsewhere/final-{site}.npy") for site in range(3)] == [
        record.model["w"]
    ] * 3


def start_baseline(project, **parameters):
    (state_dir := project / "state").mkdir()
    return load_script("train.py", project)(
        Context(0, 1, 0, parameters, state_dir=state_dir, is_baseline=True)
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "write",
    [
        "open(elsewhere / 'kept', 'a')",
        "open('link', 'w')",
        "os.remove('../elsewhere/kept')",
        "__import__('torch').save(0, elsewhere / 'kept')",
    ],
)
def test_a_write_outside_the_copy_is_denied_with_advice(tmp_path, write):
    project = create_project(tmp_path, SCRIPT.replace('print(model["w"][0], file=log)', write))
    (kept := tmp_path / "elsewhere/kept").write_text("federated")
    (project / "link").symlink_to(kept)
    with pytest.raises(TaskSetupError, match="use a relative path"):
        start_baseline(project, args=f"0 {kept.parent}").train({"w": np.zeros(1)}, Work(1, 0, 1))
    assert kept.read_text() == "federated"


@pytest.mark.long
def test_torchrun_and_the_workers_of_a_loader_can_run_confined(tmp_path):
    script = DISTRIBUTED.replace("4 // ranks,", "4 // ranks, num_workers=1,")
    project = create_project(tmp_path, with_main_guard(script))
    task = start_baseline(project, processes="2")
    assert task.train(task.initial_weights(0), Work(1, 0, 1)).samples == 16


def test_data_and_environments_are_linked_and_the_copy_is_no_part_of_the_project(tmp_path):
    project = create_project(tmp_path)
    for name in ("images/0.png", "venv/pyvenv.cfg", "state/.keep"):
        (project / name).parent.mkdir()
        (project / name).touch()
    before = set(walk_project(project, ignored_code=True))
    copy = project_copy.copy_project(project, project / "state", project / "images")
    assert {path.name for path in copy.iterdir() if path.is_symlink()} == {"images", "venv"}
    assert (copy / "train.py").read_text() == SCRIPT
    assert set(walk_project(project, ignored_code=True)) == before


def test_a_project_that_would_fill_the_disk_is_refused(tmp_path):
    project = create_project(tmp_path)
    (sparse := project / "data.bin").touch()
    os.truncate(sparse, shutil.disk_usage(project).free // 2)
    with pytest.raises(TaskSetupError, match="too much for the disk"):
        start_baseline(project)


def test_without_landlock_the_script_is_not_started(tmp_path, monkeypatch):
    monkeypatch.setattr(project_copy, "landlock_version", lambda: 0)
    with pytest.raises(TaskSetupError, match=r"needs Linux 5\.13"):
        start_baseline(create_project(tmp_path))


@pytest.mark.long
def test_the_baseline_of_a_script_that_syncs_runs_the_rest_of_each_epoch(tmp_path):
    text = SCRIPT.replace(
        "    print(model", "    fedcore.sync(model)\n    noise.normal()\n    print(model"
    )
    context = Context(0, 1, 0, {"args": "0 ../elsewhere"}, is_baseline=True)
    task = load_script("train.py", create_project(tmp_path, text))(context)
    weights = task.initial_weights(0)
    for number in (1, 2):
        weights = task.train(weights, Work(2, 0, number)).weights

    expected = 0.0
    for draw in np.random.default_rng(0).normal(size=8)[::2]:
        expected += 0.3 * (1 + draw - expected)
    assert task.evaluate(weights).metrics == {"loss": pytest.approx((expected - 1) ** 2)}
    assert not files(tmp_path)
