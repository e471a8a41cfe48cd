"""Series of jobs, from their status and pods."""

from datetime import UTC, datetime

import pytest

from fedcore_operator.metrics import catalogue as metrics
from fedcore_operator.metrics.job_series import job_samples, phase_samples
from support.operator_objects import UID, make_job, make_rejected_job, make_status, running_status

PROGRESS = {"round": 7, "totalRounds": 20, "observedTime": "2026-11-25T11:59:50Z"}


def samples(job, *pods):
    """Return values by metric and the labels after namespace and job."""
    found = {}
    for metric, labels, value in job_samples(job, pods):
        assert labels[:2] == ("ns", "mnist")
        assert (metric, labels[2:]) not in found
        for label, text in zip(metric.labels, labels, strict=True):
            assert not label.values or text in label.values, (metric.name, label.name, text)
        found[metric, labels[2:]] = value
    return found


def unix(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()


def test_a_running_job():
    status = running_status(
        ("QuorumMet", "True", "Enough"),
        phase="Running",
        progress={
            **PROGRESS,
            "metrics": [{"name": "accuracy", "value": "0.91"}, {"name": "loss", "value": "2"}],
        },
        coordinator={"restarts": 1, "disruptions": 2},
        workers={"ready": 3, "restarts": 3, "disruptions": 4},
        quorum={"required": 3},
    )
    found = samples(make_job(status=status))
    phases = {
        labels[0]: value for (metric, labels), value in found.items() if metric is metrics.JOB_PHASE
    }
    assert {phase for phase, value in phases.items() if value} == {"Running"}
    assert len(phases) == 8
    assert {
        key: value
        for key, value in found.items()
        if key[0] not in {metrics.JOB_PHASE, metrics.JOB_PODS}
    } == {
        (metrics.JOB_INFO, ("my.task:make", "fixed")): 1,
        (metrics.JOB_TARGET_ROUNDS, ()): 20,
        (metrics.JOB_DESIRED_WORKERS, ()): 4,
        (metrics.JOB_CURRENT_ROUND, ()): 7,
        (metrics.JOB_READY_WORKERS, ()): 3,
        (metrics.JOB_REQUIRED_WORKERS, ()): 3,
        (metrics.JOB_QUORUM_MET, ()): 1,
        (metrics.JOB_ACCURACY, ()): 0.91,
        (metrics.JOB_LOSS, ()): 2,
        (metrics.JOB_MAIN_METRIC, ("accuracy",)): 0.91,
        (metrics.JOB_START, ()): unix("2026-11-25T11:59:00"),
        (metrics.JOB_COMPLETION, ()): 0,
        (metrics.JOB_PROGRESS, ()): unix("2026-11-25T11:59:50"),
        (metrics.JOB_RESTARTS, ("coordinator",)): 1,
        (metrics.JOB_RESTARTS, ("worker",)): 3,
        (metrics.JOB_DISRUPTIONS, ("coordinator",)): 2,
        (metrics.JOB_DISRUPTIONS, ("worker",)): 4,
    }


def test_a_job_that_was_never_reconciled():
    found = samples(make_job())
    assert found[metrics.JOB_PHASE, ("Pending",)] == 1
    assert {
        found[metric, ()]
        for metric in (
            metrics.JOB_CURRENT_ROUND,
            metrics.JOB_QUORUM_MET,
            metrics.JOB_START,
            metrics.JOB_PROGRESS,
        )
    } == {0}


def test_a_job_that_is_refused():
    assert (
        samples(make_job(status=make_status(("Stalled", "True", "JobForbidden"))))[
            metrics.JOB_STALLED, ("JobForbidden",)
        ]
        == 1
    )
    assert metrics.JOB_STALLED not in {
        metric for metric, _ in samples(make_job(status=running_status()))
    }


def test_a_finished_job():
    status = running_status(("Failed", "True", "QuorumLost"), completionTime="2026-11-25T11:59:30Z")
    found = samples(make_job(status=status))
    assert found[metrics.JOB_COMPLETION, ()] == unix("2026-11-25T11:59:30")
    assert {labels for metric, labels in found if metric is metrics.JOB_FINISHED} == {
        ("QuorumLost",)
    }


@pytest.mark.parametrize(
    ("progress", "result", "expected"),
    [
        pytest.param(None, None, None, id="nothing evaluated"),
        pytest.param("", None, None, id="empty"),
        pytest.param("nan", None, None, id="not a number"),
        pytest.param(
            "0.9",
            {"reason": "Completed", "metrics": [{"name": "accuracy", "value": "0.95"}]},
            0.95,
            id="final value",
        ),
        pytest.param("0.9", {"reason": "QuorumLost"}, 0.9, id="last value of a failed job"),
    ],
)
def test_accuracy(progress, result, expected):
    listed = [] if progress is None else [{"name": "accuracy", "value": progress}]
    status = running_status(
        progress={"metrics": listed}, **({} if result is None else {"result": result})
    )
    assert samples(make_job(status=status)).get((metrics.JOB_ACCURACY, ())) == expected


def raw_pod(role, phase, uid=UID):
    owner = {"controller": True, "uid": uid}
    return {
        "metadata": {"labels": {"fedcore.dev/role": role}, "ownerReferences": [owner]},
        "status": {"phase": phase} if phase else {},
    }


def test_pods_by_role_and_phase():
    pods = [
        raw_pod("coordinator", "Running"),
        *(raw_pod("worker", phase) for phase in ("Running", "Running", "Pending", None)),
        raw_pod("worker", "Failed", uid="an earlier job"),
        {"metadata": {}},
    ]
    found = samples(make_job(), *pods)
    counts = {
        labels: value for (metric, labels), value in found.items() if metric is metrics.JOB_PODS
    }
    assert len(counts) == 10, "zeros are exported too"
    assert {labels: value for labels, value in counts.items() if value} == {
        ("coordinator", "Running"): 1,
        ("worker", "Running"): 2,
        ("worker", "Pending"): 1,
        ("worker", "Unknown"): 1,
    }


def test_a_rejected_job_has_the_series_of_its_status():
    found = {metric for metric, _ in samples(make_rejected_job())}
    assert metrics.JOB_PHASE in found
    assert not {metrics.JOB_INFO, metrics.JOB_TARGET_ROUNDS} & found


def test_jobs_by_namespace_and_phase():
    jobs = [
        make_job(status=make_status(phase="Running")),
        make_job(status=make_status(phase="Running"), name="other"),
        make_job(namespace="b"),
    ]
    found = {labels: value for _, labels, value in phase_samples(jobs)}
    assert {labels: value for labels, value in found.items() if value} == {
        ("ns", "Running"): 2,
        ("b", "Pending"): 1,
    }
    assert len(found) == 16, "every phase of both namespaces"
    assert list(phase_samples([])) == []


def test_the_best_round():
    found = samples(
        make_job(
            status=running_status(progress={"best": {"round": 3, "metric": "f1", "value": "0.75"}})
        )
    )
    assert (found[metrics.JOB_BEST_ROUND, ()], found[metrics.JOB_BEST_METRIC, ("f1",)]) == (3, 0.75)
