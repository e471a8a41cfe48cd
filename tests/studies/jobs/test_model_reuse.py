"""The classes of a model that sites have trained are checked wherever it is used again."""

import shutil
import subprocess
from contextlib import closing

import pytest
import yaml

from fedcore.jobs.evaluation_project import TargetCluster, evaluation_project
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.kubernetes.submit import prepare
from fedcore.protocol.fingerprints import named_hash, named_hashes
from fedcore.reporting.write_report import read_summary
from fedcore.runs.agreed_values import read_logged_values
from fedcore_studies.jobs.hub.add_job import add_job
from support.coordinator import FEDCORE
from support.federation import WarmFederation
from support.local_federation import write_project
from support.messenger import Transcript
from support.waiting import eventually

pytestmark = pytest.mark.long

SITES = ["a", "b", "c"]
PETS = named_hash("classes", "cat dog")
OTHERS = named_hash("classes", "dog cat")
DIGEST = named_hashes(PETS)["classes"].encode()
REFUSAL = 'differs from the model\'s training in "classes"'
_TASK = """
import numpy as np
from fedcore.tasks import Evaluated, Trained

class task:
    def __init__(self, context): pass
    def samples(self): return 100
    def eval_samples(self): return 100
    def fingerprint(self): return {fingerprint!r}[::-1]
    def initial_weights(self, seed): return dict(w=np.zeros(2, np.float32))
    def train(self, weights, work): return Trained(dict(w=weights["w"] + 1), 100)
    def evaluate(self, weights): return Evaluated(100, dict(loss=1.0))
"""


def write_task(folder, fingerprint, **spec):
    # The code has it reversed, so that a search for the hash finds only what FedCore has written.
    return write_project(folder, spec, {"task.py": _TASK.format(fingerprint=fingerprint[::-1])})


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    with closing(WarmFederation(tmp_path_factory.mktemp("federation"), SITES)) as federation:
        federation.turn_off_sandbox()
        federation.start_all()
        yield federation


@pytest.fixture(scope="module")
def trained(federation):
    """The run directory of a job that the sites have trained."""
    job = federation.add_job(write_task(federation.folder / "pets", PETS))
    federation.approve_at(SITES, job)
    assert federation.wait_for_end(job) == "Succeeded"
    assert DIGEST not in (job.path / "model.safetensors").read_bytes()
    return job.path


@pytest.mark.parametrize("classes", [PETS, OTHERS], ids=["the same classes", "other classes"])
def test_a_validation_at_a_hub_compares_the_classes(federation, trained, tmp_path, classes):
    code = write_task(tmp_path / "code", classes).parent
    with evaluation_project(str(trained), code, Transcript(), best=False, sites=["a"]) as project:
        job = add_job(federation.hub, RunRequest(project.file, sites=("a",)), Transcript())
        assert not any(DIGEST in file.read_bytes() for file in project.code.iterdir())
    federation.approve_at(["a"], job)
    eventually(lambda: job.current_status().has_ended)

    status = job.current_status()
    assert status.phase == ("Succeeded" if classes == PETS else "Failed")
    assert (REFUSAL in read_summary(job.path).message) == (classes == OTHERS)
    assert DIGEST not in status.model_dump_json().encode()
    assert DIGEST not in job.read_request().model_dump_json().encode()


@pytest.mark.parametrize(
    ("trained_job", "source"), [("pets-2", "job:pets-2"), (None, "model.safetensors")]
)
def test_a_validation_on_a_cluster_starts_from_the_job_or_warns(trained, trained_job, source):
    notes = Transcript()
    with evaluation_project(
        str(trained), None, notes, best=False, sites=["d"], cluster=TargetCluster(trained_job)
    ) as project:
        objects = prepare(RunRequest(project.file, sites=("d",)), None, notes).to_yaml()
    *_, job = yaml.safe_load_all(objects)
    assert job["spec"]["task"]["initialWeights"] == source
    assert DIGEST not in objects.encode()
    assert ("classes are not compared" in "".join(notes)) == (trained_job is None)


def test_a_run_keeps_the_hashes_of_the_job_it_starts_from_until_it_has_trained(trained, tmp_path):
    def run(classes):
        task = {"entrypoint": "task:task", "initialWeights": "job:pets"}
        write_task(tmp_path / "next", classes, task=task, workers={"replicas": 1}, study=None)
        words = [FEDCORE, "run", "next", "--run-dir=run", "--no-report"]
        subprocess.run(words, cwd=tmp_path, check=False)
        return read_summary(tmp_path / "run")

    shutil.copytree(trained, tmp_path / "runs/pets")
    assert REFUSAL in run(OTHERS).message
    shutil.rmtree(tmp_path / "runs")
    assert REFUSAL in run(OTHERS).message

    # Workers that do not compare their classes may give the model other ones.
    assert run("").phase == "Succeeded"
    assert not read_logged_values(tmp_path / "run").hashes
