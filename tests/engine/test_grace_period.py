"""How long a round that has its quorum waits for a slow worker."""

import pytest

from fedcore.engine import inputs_and_effects as msg

SLOW = 3
TIMEOUT = 60


def begin(bottle, workload, **quorum):
    """Start round 1 of a job with four workers, which needs three updates."""
    job = bottle(
        4,
        rounds=9,
        quorum={"percent": 75, "roundTimeoutSeconds": TIMEOUT, **quorum},
        workload=workload,
    )
    for index in range(4):
        job.register(index)
    job.ask(0)
    job.submit(0, 0, base="")
    return job


def reach_quorum(job):
    for index in range(SLOW):
        job.submit(index, job.task(index).round)


def wait(job, seconds, live=range(4)):
    for _ in range(seconds):
        job.wait(1)
        for index in live:
            job.send(msg.SignOfLife(f"s{index}.1"))


def outcomes(job):
    return [event["outcome"] for event in job.events("round_closed")]


@pytest.mark.parametrize("policy", ["fixed", "balanced"])
def test_a_slow_worker_is_awaited(bottle, policy):
    job = begin(bottle, {"policy": policy})
    job.task(SLOW)
    reach_quorum(job)
    wait(job, TIMEOUT - 1)
    assert job.submit(SLOW, 1).result == "accepted"


def test_by_default_a_site_with_four_times_the_data_counts_fully_in_every_round(bottle):
    job = begin(bottle, {})
    for number in range(1, 9):
        assert job.task(SLOW).work.epochs == 1
        wait(job, 2)
        reach_quorum(job)
        wait(job, 6)
        assert job.submit(SLOW, number).result == "accepted"


def test_grace_seconds_limits_the_wait(bottle):
    job = begin(bottle, {"policy": "fixed"}, graceSeconds=3)
    job.task(SLOW)
    reach_quorum(job)
    wait(job, 3)
    assert outcomes(job) == ["quorum"]


def test_a_worker_that_is_still_busy_with_the_previous_round_is_awaited(bottle):
    job = begin(bottle, {})
    job.register(SLOW, stalled="its training made no progress for 10 s")
    job.task(SLOW)
    reach_quorum(job)
    wait(job, 2)
    reach_quorum(job)
    wait(job, 10)
    job.submit(SLOW, job.task(SLOW).round)
    assert outcomes(job) == ["quorum", "full"]


def test_the_wait_ends_a_round_after_the_worker_is_lost(bottle):
    job = begin(bottle, {"policy": "fixed"})
    job.task(SLOW)
    reach_quorum(job)
    wait(job, 15, live=range(SLOW))
    assert outcomes(job) == []
    wait(job, 1, live=range(SLOW))
    assert outcomes(job) == ["quorum"]


def test_the_wait_ends_when_a_stalled_worker_is_restarted(bottle):
    job = begin(bottle, {"policy": "fixed"})
    job.task(SLOW)
    reach_quorum(job)
    wait(job, 10)
    assert outcomes(job) == []
    job.register(
        SLOW, instance="i3.1", session="restarted", stalled="its training made no progress for 10 s"
    )
    assert outcomes(job) == ["quorum"]


def test_a_hung_worker_delays_only_one_round_and_is_awaited_again_when_it_recovers(bottle):
    job = begin(bottle, {"policy": "fixed"})
    job.task(SLOW)
    reach_quorum(job)
    wait(job, TIMEOUT)
    assert outcomes(job) == ["quorum"]

    reach_quorum(job)
    wait(job, 1)
    assert outcomes(job) == ["quorum", "quorum"]

    job.task(SLOW)
    reach_quorum(job)
    wait(job, 10)
    job.submit(SLOW, 3)
    assert outcomes(job) == ["quorum", "quorum", "full"]
    assert not job.events("quorum_lost")


def train(job, seconds, busy):
    """Let some workers train in round 1, while the others only show that they are alive."""
    for _ in range(0, seconds, 10):
        job.wait(10)
        for index in range(4):
            if index in busy:
                job.beat(index, 1, wait=0.0)
            else:
                job.send(msg.SignOfLife(f"s{index}.1"))


def test_by_default_the_largest_site_counts_however_long_its_epoch_takes(bottle):
    job = begin(bottle, {}, roundTimeoutSeconds=None)
    job.task(SLOW)
    reach_quorum(job)
    train(job, 2000, busy=[SLOW])
    job.submit(SLOW, 1)
    assert outcomes(job) == ["full"]


def test_by_default_a_long_epoch_does_not_fail_the_job(bottle):
    job = begin(bottle, {}, roundTimeoutSeconds=None)
    for index in range(4):
        job.task(index)
    train(job, 2000, busy=range(4))
    for index in range(4):
        job.submit(index, 1)
    assert outcomes(job) == ["full"]
    assert not job.events("quorum_lost")


@pytest.mark.parametrize(("timeout", "busy"), [(600, [SLOW]), (None, [])])
def test_the_wait_is_not_extended_if_the_job_has_a_limit_or_the_worker_is_idle(
    bottle, timeout, busy
):
    job = begin(bottle, {}, roundTimeoutSeconds=timeout)
    job.task(SLOW)
    reach_quorum(job)
    train(job, 610, busy)
    assert outcomes(job) == ["quorum"]


def test_a_round_is_not_extended_for_a_worker_that_has_hung_in_it(bottle):
    job = begin(bottle, {}, roundTimeoutSeconds=None)
    job.task(SLOW)
    job.register(SLOW, stalled="its training made no progress for 60 s")
    train(job, 610, busy=[SLOW])
    assert job.events("quorum_lost")


def test_by_default_a_round_waits_for_an_upload_however_long_it_takes(bottle):
    job = begin(bottle, {}, roundTimeoutSeconds=None)
    job.task(SLOW)
    reach_quorum(job)
    for _ in range(200):
        job.wait(10)
        for index in range(4):
            job.send(msg.SignOfLife(f"s{index}.1", is_transfer=index == SLOW))
    assert job.submit(SLOW, 1).result == "accepted"


def test_a_training_that_ends_just_before_the_default_limit_leaves_time_to_encode_it(bottle):
    job = begin(bottle, {}, roundTimeoutSeconds=None)
    job.task(SLOW)
    reach_quorum(job)
    train(job, 580, busy=[SLOW])
    train(job, 60, busy=[])
    assert job.submit(SLOW, 1).result == "accepted"


@pytest.mark.parametrize(
    ("seconds", "live", "has_begun"), [(590, 4, False), (610, 4, True), (20, 3, True)]
)
def test_the_start_waits_for_a_live_worker_that_is_loading_its_data(
    bottle, seconds, live, has_begun
):
    job = bottle(4)
    for index in range(4):
        job.register(index, samples=0 if index == SLOW else 100)
    wait(job, seconds, range(live))
    assert (job.engine.phase != "Starting") == has_begun


def restart_without_one(bottle, **quorum):
    """Return a resumed job whose open round has the updates of all workers but `SLOW`."""
    job = begin(bottle, {}, **quorum).restarted()
    for index in range(SLOW):
        job.register(index)
    reach_quorum(job)
    return job


@pytest.mark.parametrize("loading_seconds", [0, 40])
def test_after_a_restart_the_round_waits_for_the_last_worker_to_return(bottle, loading_seconds):
    job = restart_without_one(bottle)
    wait(job, 10, range(SLOW))
    job.register(SLOW, samples=0)
    wait(job, loading_seconds)
    job.register(SLOW)
    number = job.task(SLOW).round
    wait(job, 5)
    job.submit(SLOW, number)
    assert [event["accepted"] for event in job.events("round_closed")] == [4]


@pytest.mark.parametrize(
    ("is_loading", "quorum", "seconds"),
    [(False, {}, 15), (True, {}, TIMEOUT), (True, {"graceSeconds": 3}, 3)],
)
def test_a_worker_that_does_not_return_delays_only_one_round(bottle, is_loading, quorum, seconds):
    job = restart_without_one(bottle, **quorum)
    if is_loading:
        job.register(SLOW, samples=0)
    wait(job, seconds)
    reach_quorum(job)
    assert [event["duration_s"] for event in job.events("round_closed")] == [seconds, 0]
