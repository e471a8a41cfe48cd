"""The coordinator's progress in the status."""

import pytest

from fedcore.spec.status import Status
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.progress import belongs_to, poll_address, set_progress
from fedcore_operator.controller.suspend import reset_attempts
from support.operator_objects import (
    NOW,
    ago,
    make_job,
    make_pod,
    make_poll,
    make_progress,
    observe,
    running_status,
)


def after(poll, **fields):
    job = make_job(status=running_status(**fields))
    return set_progress(job.status, job, observe(poll=poll), NOW).progress


def test_all_fields():
    assert after(make_poll(age=0, sites=[2])).model_dump(mode="json", by_alias=True) == {
        "round": 7,
        "totalRounds": 20,
        "display": "7/20",
        "accepted": 2,
        "registered": 4,
        "sites": "2",
        "lossGraceSeconds": 0,
        "late": 3,
        "workersWithState": 0,
        "accuracy": "0.9623",
        "metrics": [{"name": "accuracy", "value": "0.9623"}, {"name": "loss", "value": "1e-07"}],
        "metricDisplay": "accuracy 0.9623",
        "best": None,
        "trainMetrics": [],
        "metricsVersion": 6,
        "recentRounds": [{"round": 6, "seconds": "1.25", "accepted": 4, "required": 3, "late": 0}],
        "slowestWorkers": [{"worker": "worker-2", "round": 6, "seconds": "1.4"}],
        "idle": None,
        "missing": [],
        "openRound": None,
        "secondsLeft": None,
        "siteReports": [],
        "observedTime": "2026-11-25T12:00:00Z",
    }


def test_the_cause_of_idle_time_is_passed_on():
    idle = {"percent": 50, "cause": "link", "cause_percent": 40, "worker": "worker-2"}
    assert after(make_poll(age=0, idle=idle)).idle.to_api() == {
        "percent": 50,
        "cause": "link",
        "causePercent": 40,
        "worker": "worker-2",
        "couldCompress": False,
    }


def test_the_main_metric_its_best_round_and_the_metrics_of_training():
    metrics = {"zeal": 0.5, **{f"m{number}": 1.0 for number in range(40)}}
    closed = {"round": 6, "train_loss": 2.0, "train_metrics": {"f1": 0.25}}
    progress = after(
        make_poll(
            age=0,
            metrics=metrics,
            main_metric="zeal",
            best_version=0,
            best_value=0.75,
            recent_rounds=[closed],
        )
    )
    assert (progress.metric_display, progress.best.round, progress.best.value) == (
        "zeal 0.5",
        0,
        "0.75",
    )
    assert [(one.name, one.value) for one in progress.train_metrics] == [
        ("loss", "2"),
        ("f1", "0.25"),
    ]


def written(age, **progress):
    return {"progress": {"observedTime": ago(age), "round": 6, "registered": 4, **progress}}


@pytest.mark.parametrize(
    ("age", "fields", "is_written"),
    [
        pytest.param(0, {}, True, id="first"),
        pytest.param(31, {}, False, id="too old"),
        pytest.param(0, written(9), False, id="nine seconds after the last"),
        pytest.param(0, written(1, round=0), True, id="the first round"),
        pytest.param(0, written(1, registered=3), True, id="another worker"),
        pytest.param(0, written(10), True, id="ten seconds after the last"),
        pytest.param(0, {"coordinator": {"attempt": 2}}, False, id="of another attempt"),
    ],
)
def test_which_polls_are_written(age, fields, is_written):
    progress = after(make_poll(age), **fields)
    assert (progress is not None and progress.observed_time == ago(age)) is is_written


def test_a_coordinator_that_cannot_reach_its_bucket_knows_no_progress():
    assert after(make_poll(age=0, round=0, reason="BucketUnavailable"), **written(20)).round == 6


def test_extreme_values_fit_the_schema():
    huge = {
        "metrics": {f"m{number}" * 40: 1.0 for number in range(99)} | {"x": float("inf")},
        "round": -5,
        "late": 10**30,
    }
    odd = {
        "recent_rounds": [{"round": "x", "duration_s": []}],
        "slowest_workers": [{"worker": "w" * 999}],
    }
    status = Status(progress=after(make_poll(**huge, **odd)))
    assert Status.model_validate(status.to_api()) == status


def test_names_that_a_task_chose_cannot_write_to_a_terminal():
    progress = after(
        make_poll(metrics={"loss": 1.0, "\x1b[2J": 1.0}, slowest_workers=[{"worker": "\x1bw"}])
    )
    assert [metric.name for metric in progress.metrics] == ["loss"]
    assert progress.slowest_workers[0].worker == "\\x1bw"


def test_only_the_running_current_coordinator_is_polled():
    job = make_job(status=running_status())
    assert poll_address(job, (make_pod(0), make_pod())) == "10.0.0.1"
    assert poll_address(job, (make_pod(running_since=None), make_pod(attempt=2))) is None


def test_answers_of_other_coordinators_are_ignored():
    job = make_job(status=running_status())
    assert belongs_to(job, make_progress())
    assert not belongs_to(job, make_progress(uid="other"))
    assert not belongs_to(job, make_progress(attempt=2))


def test_who_is_missing_is_safe_to_show():
    (missing,) = after(
        make_poll(age=0, missing=[{"workers": "bank", "reason": "full\n\x1b" + "x" * 600}])
    ).missing
    assert (missing.workers, missing.reason[:10], len(missing.reason)) == (
        "bank",
        "full \\x1bx",
        512,
    )


OUTLOOK = {
    "open_s": 7200.4,
    "done": 0.7,
    "left_s": 3599.6,
    "awaited": 2,
    "workers": [
        {"worker": "worker-1", "done": 0.4, "lost": True},
        {"worker": "worker-2", "done": 0.999, "left_s": 1e300},
    ],
}


def test_the_open_round_and_the_time_left():
    fields = after(make_poll(age=0, outlook=OUTLOOK, run_left_s=14_400)).to_api()
    assert fields["secondsLeft"] == 14_400
    assert fields["openRound"] == {
        "seconds": 7200,
        "percent": 70,
        "secondsLeft": 3600,
        "awaited": 2,
        "workers": [
            {"worker": "worker-1", "percent": 40, "lost": True},
            {"worker": "worker-2", "percent": 99, "secondsLeft": 10**9, "lost": False},
        ],
    }


def test_the_progress_of_a_worker_causes_no_write_of_its_own():
    assert after(make_poll(age=0, outlook=OUTLOOK), **written(9)).open_round is None


def test_a_job_that_has_stopped_has_no_time_left():
    progress = after(make_poll(age=0, outlook=OUTLOOK, run_left_s=14_400))
    job = make_job(status=running_status(progress=progress.to_api()))
    failed = fail(job.status, job, "DeadlineExceeded", "", NOW)
    suspended = reset_attempts(job.status, observe())
    for status in (failed, suspended):
        assert (status.progress.open_round, status.progress.seconds_left) == (None, None)
