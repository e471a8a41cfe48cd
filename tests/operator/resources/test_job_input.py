"""The job input, read back by the coordinator."""

import json

import pytest

from fedcore.coordinator.job_file import SupervisorCause, read_job_input
from fedcore.spec.status import Ending
from fedcore_operator.resources.job_input import job_input
from support.operator_objects import UID, make_job


def test_the_coordinator_reads_it(tmp_path):
    data = [{"indexes": "0-3", "claimName": "site-{index}", "mountPath": "/data"}]
    job = make_job({"workers.template": {"spec": {}}, "workers.data": data, "quorum.percent": 50})
    ending = Ending(reason="DeadlineExceeded", message="m", since="2026-11-25T12:00:00Z")
    path = tmp_path / "job.json"
    path.write_text(job_input(job, {3, 0}, ending))
    parsed = read_job_input(path)
    assert (parsed.uid, parsed.generation, parsed.gone, parsed.end) == (
        UID,
        3,
        frozenset({0, 3}),
        SupervisorCause("DeadlineExceeded", "m"),
    )
    assert parsed.job.spec.quorum == job.spec.quorum
    assert (parsed.job.spec.workers.template, parsed.job.spec.workers.data) == (None, ())
    assert job_input(job, (0, 3), ending) == path.read_text(), "deterministic"


def test_fields_at_their_default_are_left_out():
    sites = [{"name": "a", "indexes": "0", "suspended": False}]
    changes = {"seed": 0, "quorum.minWorkers": 1, "workload.epochs": 2, "workers.sites": sites}
    job = make_job(changes | {"security.secureAggregation.mode": "off"})
    assert json.loads(job_input(job, (), None))["spec"] == {
        "rounds": 20,
        "task": {"entrypoint": "my.task:make"},
        "workers": {"replicas": 4, "sites": [{"name": "a", "indexes": "0"}]},
        "workload": {"epochs": 2},
        "security": {"secureAggregation": {"mode": "off"}},
        # The defaults of a job with sites.
        "quorum": {"lossGracePeriodSeconds": 604800},
        "startupDeadlineSeconds": 0,
    }


def test_a_value_stays_if_it_is_only_the_default_of_other_jobs(tmp_path):
    sites = [{"name": name, "indexes": str(index)} for index, name in enumerate("abcd")]
    job = make_job({"workers.sites": sites, "quorum.percent": 75, "startupDeadlineSeconds": 1800})
    path = tmp_path / "job.json"
    path.write_text(job_input(job, (), None))
    assert read_job_input(path).job.spec == job.spec


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, "profile=default"),
        ({"profile": "gpu"}, "profile=gpu"),
        (
            {"project": {"configMaps": ["a"], "sha256": "a" * 64}, "workers.image": "mine:1"},
            "project=aaaaaaaaaaaa image=mine:1",
        ),
        (
            {
                "workers.template": {
                    "spec": {
                        "containers": [{"name": "proxy", "image": "proxy:1"}, {"name": "worker"}]
                    }
                }
            },
            "profile=default",
        ),
        (
            {"workers.template": {"spec": {"containers": [{"name": "worker", "image": "mine:2"}]}}},
            "image=mine:2",
        ),
    ],
)
def test_the_code_is_the_project_and_the_image_that_the_job_names(tmp_path, changes, code):
    path = tmp_path / "job.json"
    path.write_text(job_input(make_job(changes), (), None))
    assert read_job_input(path).code == code
