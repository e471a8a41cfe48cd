"""Parsing a FederatedJob from the API server's object."""

import pytest

from fedcore.spec import Status
from fedcore_operator.api.job import Job, RejectedJob, parse_job
from support.operator_objects import NOW, UID


def raw_job(spec=None, status=None, **metadata):
    defaults = {
        "name": "mnist",
        "namespace": "ns",
        "uid": UID,
        "creationTimestamp": "2026-11-25T12:00:00Z",
    }
    minimal = {"rounds": 5, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 4}}
    return {
        "metadata": {**defaults, **metadata},
        "spec": {**minimal, **(spec or {})},
        **({} if status is None else {"status": status}),
    }


def test_a_valid_job():
    labels = {"kueue.x-k8s.io/queue-name": "team"}
    job = parse_job(
        raw_job(
            generation=4,
            resourceVersion="9",
            labels=labels,
            status={"phase": "Running", "newerField": 1},
        )
    )
    assert isinstance(job, Job)
    assert (job.name, job.uid, job.generation, job.queue.name, job.deleting, job.created_at) == (
        "mnist",
        UID,
        4,
        "team",
        False,
        NOW,
    )
    assert job.status == Status(phase="Running")


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        pytest.param(
            {"quorum": {"minWorkers": 9}},
            "spec.quorum.minWorkers: 9 is above workers.replicas (4)",
            id="two fields",
        ),
        pytest.param(
            {"rounds": 0}, "spec.rounds: Input should be greater than or equal to 1", id="bound"
        ),
        pytest.param(
            {"workers": {"replicas": 1, "data": [{"indexes": "3-1"}]}},
            "spec.workers.data.0.indexes: ",
            id="range",
        ),
    ],
)
def test_an_invalid_job_names_the_field(spec, problem):
    job = parse_job(raw_job(spec))
    assert isinstance(job, RejectedJob)
    assert problem in job.problem


def test_a_value_of_a_newer_operator_costs_only_its_field_of_the_status():
    status = {"phase": "Hibernating", "resumption": {"reason": "Soon"}, "attemptBase": 3}
    assert parse_job(raw_job(status=status)).status == Status(attempt_base=3)
