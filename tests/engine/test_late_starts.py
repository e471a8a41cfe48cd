"""A script that has been loading enters at the start of a round, unless the round needs it."""

import pytest

from fedcore.engine import inputs_and_effects as msg

LATE = 3
OTHERS = range(LATE)
GRACE = 5
TRAINING = 10
_SCRIPT = {"script": {"path": "train.py"}}


def _wait(job, seconds, live=range(4)):
    for _ in range(seconds):
        job.wait(1)
        for index in live:
            job.send(msg.SignOfLife(f"s{index}.1"))


def _begin_round(job):
    for index in OTHERS:
        job.task(index)


def _end_round(job, number, elapsed=0):
    """Let the others deliver in time, and the round close without the late worker."""
    _wait(job, TRAINING - elapsed)
    for index in OTHERS:
        job.submit(index, number, seconds=TRAINING)
    for _ in range(GRACE):
        _wait(job, int(len(job.events("round_closed")) < number))
    assert len(job.events("round_closed")) == number


def _miss_first_round(bottle, workload=None, task=_SCRIPT, **quorum):
    """Return a job whose round 2 has just begun for all but the late worker."""
    job = bottle(
        4,
        rounds=9,
        quorum={"percent": 75, **(quorum or {"graceSeconds": GRACE})},
        workload=workload or {"steps": 5},
        task=task,
    )
    for index in range(4):
        job.register(index, algorithm_terms=True)
    job.ask(0)
    job.submit(0, 0, base="")
    for index in range(4):
        job.task(index)
    _end_round(job, 1)
    _begin_round(job)
    return job


@pytest.mark.parametrize("workload", [{"steps": 5}, {"epochs": 0.5}])
def test_a_start_after_the_grace_period_waits_for_the_next_round(bottle, workload):
    job = _miss_first_round(bottle, workload)
    _wait(job, GRACE + 2)
    ticket = job.ask(LATE)
    assert ticket not in job.answers
    _end_round(job, 2, elapsed=GRACE + 2)
    assert job.events("round_closed")[1]["duration_s"] == TRAINING
    assert job.events("round_closed")[1]["stragglers"] == 1
    assert sum(event["round"] == 2 for event in job.events("task_sent")) == len(OTHERS)
    assert job.answers[ticket].round == 3


@pytest.mark.parametrize("quorum", [{"graceSeconds": GRACE}, {"roundTimeoutSeconds": 15}])
def test_a_late_start_is_tried_only_once(bottle, quorum):
    job = _miss_first_round(bottle, **quorum)
    _wait(job, 3)
    assert job.task(LATE).round == 2
    _end_round(job, 2, elapsed=3)
    _begin_round(job)
    _wait(job, 3)
    assert job.task(LATE) is None
    _end_round(job, 3, elapsed=3)
    _begin_round(job)
    _wait(job, 1)
    assert job.task(LATE).round == 4


@pytest.mark.parametrize(
    "options", [{"workload": {"epochs": 1}}, {"task": {"entrypoint": "task:create"}}]
)
def test_code_that_needs_no_restart_may_start_at_any_time(bottle, options):
    job = _miss_first_round(bottle, **options)
    _wait(job, GRACE + 2)
    assert job.task(LATE).round == 2


def test_a_round_that_has_lost_another_worker_takes_the_late_one(bottle):
    job = _miss_first_round(bottle)
    _wait(job, GRACE + 2)
    assert job.task(LATE) is None
    _wait(job, 17, live=[1, 2, LATE])
    assert job.task(LATE).round == 2


def test_a_round_that_takes_far_too_long_takes_the_late_one(bottle):
    job = _miss_first_round(bottle)
    _wait(job, 2 * (TRAINING + GRACE))
    assert job.task(LATE) is None
    _wait(job, 1)
    assert job.task(LATE).round == 2
