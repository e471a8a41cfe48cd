"""The organizer writes a study's terms once, and learns at once if a job exceeds them."""

import hashlib
import json
from pathlib import Path

import numpy as np
import pytest

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.spec import API_VERSION, KIND
from fedcore_studies.federation.hub.jobs import list_jobs

STUDY = """
purpose: Testing
contact: Study office
codebook: {variables: {ill: {}, age: {}}}
terms:
  name: heart
  dataset: stays
  sites: [a, b, c]
  kinds: [regression]
  jobs: 5
  until: 2999-01-01
"""
RUN = ("run", "--on=hub", "fit", "--detach")


@pytest.fixture(autouse=True)
def _project(fedcore):
    task = {"analysis": "regression", "parameters": {"model": "logistic", "formula": "ill ~ age"}}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "fit"}}
    Path("fit").mkdir()
    Path("fit/job.yaml").write_text(json.dumps(job | {"spec": {"task": task}}))
    Path("study.yaml").write_text(STUDY)


def test_a_job_carries_the_terms_of_the_folder_above_it(federation, fedcore):
    fedcore(*RUN)
    [job] = list_jobs(federation.hub.jobs)
    spec = job.read_request().parse().spec
    assert (spec.study.terms.name, spec.study.terms.until) == ("heart", "2999-01-01")
    assert spec.task.dataset == "stays"


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("[regression]", "[code]", "kinds: the job needs regression, the terms say code"),
        ("age: {}", "years: {}", "formula"),
        ("2999", "2001", "the study has ended"),
        ("01-01", "02-30", "terms.until"),
        ("jobs: 5", "job: 5", "study.yaml:10"),
        ("jobs: 5", "jobs: 5\n  members: quorum", "set resultsBySite: true"),
        ("[a, b, c]", "[a, b, e]", "e has not joined"),
    ],
)
def test_mistakes_are_found_before_any_site_is_asked(federation, fedcore, old, new, message):
    Path("study.yaml").write_text(STUDY.replace(old, new))
    assert message in fedcore(*RUN, code=2)
    assert not list_jobs(federation.hub.jobs)


def test_a_second_description_is_not_ignored(fedcore):
    assert "remove one of the two" in fedcore(*RUN, "--set", "spec.study.title=Other", code=2)


def test_a_start_file_is_submitted_once_the_terms_have_its_digest(federation, fedcore):
    start = WeightsFile.encode({"weight": np.zeros(1)}).body
    digest = hashlib.sha256(start).hexdigest()
    Path("fit/start.safetensors").write_bytes(start)
    Path("fit/task.py").write_text("task = None")
    task = {"entrypoint": "task:task", "initialWeights": "start.safetensors"}
    job = json.loads(Path("fit/job.yaml").read_text()) | {"spec": {"task": task, "rounds": 1}}
    Path("fit/job.yaml").write_text(json.dumps(job))
    study = STUDY.replace("[regression]", "[code]")
    Path("study.yaml").write_text(study)
    assert digest in fedcore(*RUN, code=2)

    Path("study.yaml").write_text(f"{study}  initialWeightsSha256: '{digest}'")
    fedcore(*RUN)
    assert len(list_jobs(federation.hub.jobs)) == 1
