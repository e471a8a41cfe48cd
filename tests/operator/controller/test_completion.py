"""The result that a coordinator reports."""

import pytest

from fedcore.protocol.reasons import EndReason
from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.completion import apply_result
from fedcore_operator.controller.observation import CoordinatorResult, _parse_result
from support.operator_objects import (
    NOW,
    make_exit,
    make_job,
    make_pod,
    make_poll,
    observe,
    running_status,
)


def exited(reason, code=0, **fields):
    return make_exit(code, result=CoordinatorResult(reason, **fields))


def after(pod, status, **observed):
    job = make_job(status=status)
    return apply_result(job.status, job, observe(pod, **observed), NOW)


@pytest.mark.parametrize(
    ("pods", "expected"),
    [
        pytest.param(
            [make_pod(exit=exited(EndReason.COMPLETED, rounds=20))], "Complete", id="completed"
        ),
        pytest.param(
            [make_pod(exit=exited(EndReason.QUORUM_LOST, message="m"))], "Failed", id="failed"
        ),
        pytest.param(
            [make_pod(exit=exited(EndReason.COMPLETED, code=137))],
            "Complete",
            id="killed while it waited for a scrape",
        ),
        pytest.param(
            [make_pod(exit=exited(EndReason.COMPLETED)), make_pod(attempt=2)],
            "Complete",
            id="completed while suspended",
        ),
        pytest.param(
            [make_pod(exit=exited(EndReason.QUORUM_LOST)), make_pod(attempt=2)],
            None,
            id="earlier one on a lost node",
        ),
        pytest.param([make_pod(exit=1)], None, id="crashed"),
    ],
)
def test_which_result_counts(pods, expected):
    job = make_job(
        status=running_status(coordinator={"started": True, "attempt": pods[-1].attempt})
    )
    status = apply_result(job.status, job, observe(*pods), NOW)
    assert [kind for kind in ("Complete", "Failed") if condition(status, kind)] == (
        [expected] if expected else []
    )


def test_a_completed_job():
    metrics = (("accuracy", 0.96234), ("loss", 0.1))
    result = exited(
        EndReason.COMPLETED, rounds=20, metrics=metrics, artifact="model.safetensors", sha256="ab"
    )
    status = after(
        make_pod(exit=result),
        running_status(progress={"round": 19, "totalRounds": 20, "display": "19/20"}),
    )
    assert (status.progress.display, status.progress.accuracy, status.completion_time) == (
        "20/20",
        "0.9623",
        NOW,
    )
    assert status.result.model_dump() == {
        "reason": "Completed",
        "rounds": 20,
        "metrics": ({"name": "accuracy", "value": "0.9623"}, {"name": "loss", "value": "0.1"}),
        "best": None,
        "artifact": "model.safetensors",
        "sha256": "ab",
        "best_sha256": None,
        "workers_with_state": 0,
    }
    assert condition(status, "Complete").message == "20 rounds, accuracy 0.9623"


def test_a_job_shows_no_earlier_metric_if_its_final_model_was_not_evaluated():
    report = {"final": True, "reason": "Completed", "rounds": 2, "metrics_missing": True}
    pod = make_pod(exit=make_exit(0, result=_parse_result(report)))
    status = after(pod, running_status(progress={"metricDisplay": "loss 2"}))
    assert status.progress.metric_display == "not evaluated"
    assert condition(status, "Complete").message == "2 rounds, not evaluated"


def test_the_main_metric_and_the_best_round_of_a_job_that_stopped_early():
    selection = {"main_metric": "f1", "best_round": 3, "best_value": 0.75}
    status = after(
        make_pod(
            exit=exited(
                EndReason.NO_IMPROVEMENT,
                rounds=6,
                metrics=(("accuracy", 0.9), ("f1", 0.5)),
                **selection,
            )
        ),
        running_status(),
    )
    assert (
        status.result.best.model_dump()
        == status.progress.best.model_dump()
        == {"round": 3, "metric": "f1", "value": "0.75"}
    )
    assert (status.progress.metric_display, condition(status, "Complete").message) == (
        "f1 0.5",
        "6 rounds, f1 0.5",
    )


def test_the_last_poll_is_kept_even_if_the_progress_is_recent():
    result = exited(EndReason.COMPLETED, rounds=20, metrics=(("accuracy", 0.97),))
    poll = make_poll(age=2, round=20, recent_rounds=[{"round": 19, "duration_s": 1.25}])
    status = running_status(progress={"round": 7, "observedTime": "2026-11-25T11:59:57Z"})
    progress = after(make_pod(exit=result), status, poll=poll).progress
    assert [closed.round for closed in progress.recent_rounds] == [19]
    assert (progress.display, progress.metrics_version, progress.accuracy) == ("20/20", 20, "0.97")


@pytest.mark.parametrize(
    ("result", "met_at", "quorum"),
    [
        pytest.param(exited(EndReason.COMPLETED, rounds=20), NOW, "True", id="completed"),
        pytest.param(
            exited(EndReason.QUORUM_LOST, rounds=3), NOW, "False", id="lost after three rounds"
        ),
        pytest.param(exited(EndReason.STARTUP_DEADLINE_EXCEEDED), None, "False", id="never met"),
    ],
)
def test_rounds_between_two_reconciles_had_a_quorum(result, met_at, quorum):
    status = after(
        make_pod(exit=result),
        running_status(("QuorumMet", "False", "BelowQuorum"), quorumFirstMetTime=None),
    )
    assert (status.quorum_first_met_time, condition(status, "QuorumMet").status) == (met_at, quorum)


def test_a_job_that_has_spent_its_privacy_budget_is_complete():
    status = after(
        make_pod(exit=exited(EndReason.PRIVACY_BUDGET_SPENT, rounds=19, message="m")),
        running_status(),
    )
    assert (condition(status, "Complete").reason, status.progress.display) == (
        "PrivacyBudgetSpent",
        "19/20",
    )


@pytest.mark.parametrize(
    ("reported", "expected"), [(3, 3), (None, 0), (-1, 0), ("3", 0), (10**30, 0)]
)
def test_the_result_counts_the_workers_with_a_client_state(reported, expected):
    report = {
        "final": True,
        "reason": "TaskFailed",
        "workers_with_state": reported,
    }
    result = after(
        make_pod(exit=make_exit(1, result=_parse_result(report))), running_status()
    ).result
    assert result.workers_with_state == expected
