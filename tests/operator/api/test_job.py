"""Parsing a FederatedJob from the API server's object."""

import pytest

from fedcore.spec import Status
from fedcore_operator.api.job import Job, RejectedJob, parse_job
from support.operator_objects import NOW, UID

STARTED = {"startTime": "2026-11-25T11:59:00Z"}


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
    assert (job.name, job.uid, job.generation, job.queue, job.deleting, job.created_at) == (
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


SITE = {"indexes": "0-1", "claimName": "site-{index}", "mountPath": "/data"}
SAME_PATH = {"indexes": "1", "claimName": "other", "mountPath": "/data"}
BACKWARDS = {"indexes": "3-1", "nodeSelector": {"a": "b"}}
MORE = {"indexes": "2-3", "claimName": "more", "mountPath": "/data"}


@pytest.mark.parametrize(
    ("data", "kept"),
    [
        pytest.param([SITE, SAME_PATH, MORE], [SITE, MORE], id="two volumes at one path"),
        pytest.param([SITE, BACKWARDS], [SITE], id="invalid range"),
        pytest.param([BACKWARDS, SITE, SAME_PATH], [SITE], id="two invalid entries"),
        pytest.param([BACKWARDS], [], id="only an invalid entry"),
    ],
)
def test_a_started_job_ignores_invalid_data_entries(data, kept):
    raw = raw_job({"workers": {"replicas": 4, "data": data}, "rounds": 9})
    assert isinstance(parse_job(raw), RejectedJob), "before the start the user can still repair it"
    job = parse_job({**raw, "status": STARTED})
    assert isinstance(job, Job)
    assert [
        entry.model_dump(by_alias=True, exclude_defaults=True) for entry in job.spec.workers.data
    ] == kept
    assert job.spec.rounds == 9, "other changes apply"
    assert "spec.workers.data" in job.problem


def test_a_started_job_with_another_mistake_is_invalid():
    assert isinstance(parse_job(raw_job({"quorum": {"minWorkers": 9}}, STARTED)), RejectedJob)


def test_an_invalid_status_counts_as_empty():
    assert parse_job(raw_job(status={"attemptBase": "many"})).status == Status()
