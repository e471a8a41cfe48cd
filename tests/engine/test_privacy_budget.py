"""How a job goes on and ends when workers have spent their privacy budget."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.saved_state import EngineState
from fedcore.privacy.rounds import PrivateRounds
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import BUDGET_SPENT, UpdateReport


@pytest.fixture
def job(bottle):
    made = bottle(privacy={"epsilon": 3})
    made.begin()
    return made


def train(job, number, workers=range(4)):
    for index in workers:
        job.submit(index, number, epsilon=number + index / 10)


def decline(job, index, number):
    report = UpdateReport(base=f"base{number - 1}", declined=BUDGET_SPENT)
    return job.reply(
        lambda ticket: msg.SubmitUpdate.from_report(f"s{index}.1", ticket, number, report)
    )


def test_rounds_go_on_while_a_quorum_has_budget(job):
    decline(job, 3, 1)
    train(job, 1, range(3))
    assert [(one["outcome"], one["epsilon"]) for one in job.events("round_closed")] == [
        ("quorum", 1.2)
    ]


def test_below_the_quorum_the_last_version_is_evaluated_and_the_job_succeeds(job):
    train(job, 1)
    train(job, 2, [3])
    assert [decline(job, index, 2).result for index in range(3)] == [
        "accepted",
        "accepted",
        "stale",
    ]
    job.send(msg.ChangeSpec(job.spec.model_copy(update={"rounds": 9})))
    for index in range(4):
        assert job.task(index).kind == "evaluate"
        job.measure(index, 1, accuracy=0.5)
    end = job.engine.end
    assert (end.phase, end.reason, end.exit_code, job.engine.version) == (
        "Succeeded",
        "PrivacyBudgetSpent",
        0,
        1,
    )
    assert "round 2 would exceed the privacy budget of worker-0" in end.message
    assert [(one["outcome"], one["epsilon"]) for one in job.events("round_closed")] == [
        ("full", 1.3),
        ("aborted", 2.3),
    ]
    assert {one["result"] for one in job.events("update")} == {"accepted"}


def test_an_untrained_model_is_no_success(job):
    decline(job, 0, 1)
    decline(job, 1, 1)
    assert (job.engine.end.reason, "privacy budget" in job.engine.end.message) == (
        "QuorumUnreachable",
        True,
    )


@pytest.mark.parametrize(("crashes", "reason"), [(1, "PrivacyBudgetSpent"), (2, "TaskFailed")])
def test_a_budget_that_went_into_a_broken_task_is_no_success(job, crashes, reason):
    train(job, 1)
    for index in (0, 1):
        for _ in range(crashes):
            job.call(
                lambda ticket, index=index: msg.LeaveJob(
                    f"s{index}.1", ticket, Departure.from_wire("crashed: ValueError at task.py:3")
                )
            )
            job.register(index, private=True)
        decline(job, index, 2)
    job.wait(150)  # the final evaluation waits for the silent workers
    assert job.engine.end.reason == reason


def test_workers_cannot_end_a_job_without_a_budget_in_this_way(bottle):
    job = bottle()
    job.begin()
    train(job, 1)
    for index in range(4):
        decline(job, index, 2)
    assert (job.engine.round_open, job.engine.feature(PrivateRounds)) == (True, None)


def test_a_restarted_coordinator_knows_what_was_spent(job, bottle):
    train(job, 1)
    assert (
        bottle(privacy={"epsilon": 3}, saved=EngineState.model_validate(job.versions[1]))
        .engine.feature(PrivateRounds)
        .epsilon
        == 1.3
    )


def test_a_worker_that_adds_no_noise_is_refused(bottle):
    assert "needs differential privacy" in str(bottle(privacy={"epsilon": 3}).register(0))


def test_a_worker_that_stays_away_does_not_keep_a_job_without_budget_running(bottle):
    job = bottle(privacy={"epsilon": 3}, quorum={"percent": 75, "roundTimeoutSeconds": 10})
    job.begin()
    train(job, 1)
    job.call(lambda ticket: msg.LeaveJob("s3.1", ticket, Departure.from_wire("left")))
    train(job, 2, (1, 2))
    decline(job, 0, 2)
    assert job.engine.round_open, "worker 3 may return"
    job.wait(10)
    decline(job, 0, 2)
    job.wait(60)
    assert job.engine.end.reason == "PrivacyBudgetSpent"


def test_a_worker_is_told_the_last_round_that_its_ledger_must_have(job, bottle):
    decline(job, 3, 1)
    train(job, 1, range(3))
    assert [job.task(index).charged for index in range(4)] == [1, 1, 1, None]
    restarted = bottle(privacy={"epsilon": 3}, saved=EngineState.model_validate(job.versions[1]))
    for index in range(4):
        restarted.register(index, private=True)
    assert [restarted.task(index).charged for index in range(4)] == [1, 1, 1, None]
