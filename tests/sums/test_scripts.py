"""Sums in scripts, each of which is a real process: with several processes, confined, exported."""

import json

import numpy as np
import pytest

from fedcore.integrations.scripts.export.run import export_script
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.spec import Spec
from fedcore.tasks import Context, Work
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import Sums, SumThreshold
from support.programs import program
from tests.integrations.scripts.test_scripts import start
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario
from tests.sums.conftest import MASKED

pytestmark = pytest.mark.long

SCRIPT = """
import json, os, sys, numpy as np, fedcore
number = int(sys.argv[1]) + 1 if sys.argv[1:] else 1
total = fedcore.sum_across_sites("total", {values})
model = dict(w=np.zeros(1) + total)
for epoch in fedcore.epochs(2, model, samples=10, evaluate=lambda: dict(samples=5, loss=total)):
    model["w"] += total
    {in_loop}
np.save(f"model-{{number}}.npy", model["w"])
json.dump(total, open(f"total-{{number}}.json", "w"))
"""


def script(values="number", in_loop=""):
    return SCRIPT.format(values=values, in_loop=in_loop)


def triple(_name, arrays):
    return [np.asarray(3 * array) for array in arrays]


def run_script(folder, monkeypatch, faults, **options):
    (folder / "train.py").write_text(script())
    monkeypatch.syspath_prepend(folder)
    spec = {"rounds": 2, "workers.replicas": 3, "quorum.percent": 100, **options}
    spec |= {"task.script.path": "train.py", "task.script.args": ["{index}"]}
    return run_job(Scenario(0, spec, faults, is_random=True), folder)


def test_restarted_scripts_and_the_export_have_the_total(tmp_path, monkeypatch):
    faults = Faults(coordinator_crashes={12}, worker_crashes={8, 40})
    record = run_script(tmp_path, monkeypatch, faults, **MASKED)
    assert record.summary["phase"] == "Succeeded"
    assert [np.load(tmp_path / f"model-{number}.npy") for number in (1, 2, 3)] == [18] * 3

    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(script())
    task = {"script": {"path": "train.py", "args": ["{index}"]}}
    spec = Spec.model_validate({"rounds": 2, "task": task, "workers": {"replicas": 3}})
    model = tmp_path / "run/model.safetensors"
    assert export_script(spec, project, model, None, tmp_path / "out").sums == ["total"]
    assert json.loads((tmp_path / "out/total-1.json").read_text()) == 6


def test_a_local_baseline_trains_with_its_own_value(tmp_path, monkeypatch):
    record = run_script(tmp_path, monkeypatch, Faults(), **{"evaluation.baselines": True})
    scores = [event for event in record.events if event["event"] == "site_evaluated"]
    losses = {(score["model"], score["metrics"]["loss"]) for score in scores}
    assert losses == {("federated", 6), ("alone", 1), ("alone", 2), ("alone", 3)}


def test_a_workers_processes_add_their_value_once(tmp_path):
    task, _ = start(tmp_path, script(), {"processes": "2"}, sums=Sums(triple))
    assert task.initial_weights(0)["w"] == 3


def test_processes_with_other_values_are_refused(tmp_path):
    with pytest.raises(TaskRefusedError, match="processes differ in the sum 'total'"):
        start(tmp_path, script('int(os.environ["RANK"])'), {"processes": "2"})


def test_a_sum_within_the_loop_is_refused(tmp_path):
    task, _ = start(tmp_path, script(in_loop="fedcore.sum_across_sites('late', 1)"))
    with pytest.raises(TaskRefusedError, match="before the loop"):
        task.train(task.initial_weights(0), Work(1, 0, 1))


@pytest.mark.linux
@pytest.mark.studies
def test_confined_code_gets_totals_and_the_sites_threshold(tmp_path):
    from fedcore_studies.sandbox.settings import SandboxSettings
    from fedcore_studies.sandbox.start import start_task

    program("bwrap")
    (project := tmp_path / "project").mkdir()
    (project / "task.py").write_text(CONFINED)
    (state := tmp_path / "state").mkdir()
    context = Context(
        0, 3, 0, job_dir=project, state_dir=state, sums=Sums(triple, SumThreshold(3, 3))
    )
    task = start_task("task:task", SandboxSettings(), [state], context)
    np.testing.assert_equal(task.initial_weights(0), {"total": [3], "is_empty": [0, 1]})


CONFINED = """
import numpy as np, fedcore
from sklearn.impute import SimpleImputer

class task:
    def __init__(self, context):
        rows = [[1, 1], [2, 1], [3, np.nan], [4, np.nan]]
        self.imputer = fedcore.fit_across_sites("imputer", SimpleImputer(), rows)
        self.total = fedcore.sum_across_sites("total", np.ones(1))

    def samples(self):
        return 3

    def initial_weights(self, seed):
        return dict(total=self.total, is_empty=np.isnan(self.imputer.statistics_) * 1.0)

    def train(self, weights, work): ...
"""


@pytest.mark.parametrize("line", ["from opacus import PrivacyEngine", "import private"])
def test_no_sum_leaves_a_script_that_imports_opacus_further_down(tmp_path, line):
    (tmp_path / "private.py").write_text("def make():\n    import opacus.accountants")
    (tmp_path / "train.py").write_text(SCRIPT.format(values="7", in_loop=line))
    sent = []
    context = Context(0, 1, 0, sums=Sums(lambda _, parts: sent.append(parts) or parts))
    with pytest.raises(TaskRefusedError, match="no noise from Opacus"):
        load_script("train.py", tmp_path)(context)
    assert not sent
