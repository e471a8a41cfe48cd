"""For whom a round waits after a loss. tests/reference/long_rounds has random histories."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import OrderKind
from tests.engine.conftest import ALL_KINDS
from tests.engine.test_masked_sum import KINDS, Masked

ROUND_SECONDS = 1000
LOST = 4
OTHERS = range(4)


def wait(job, seconds, live=OTHERS):
    for _ in range(0, seconds, 10):
        job.wait(10)
        for index in live:
            job.beat(index, job.engine.current_round, wait=0)


def leave(job, index=LOST):
    job.call(lambda ticket: msg.LeaveJob(f"s{index}.1", ticket, Departure.from_wire("left")))


def lose_in_round_2(bottle, round_seconds=ROUND_SECONDS, samples=100, **parts):
    """Return a job whose second round has just got all updates but that of a worker that left."""
    job = bottle(5, **parts)
    job.begin()
    job.register(LOST, samples=samples)
    wait(job, round_seconds, range(5))
    for index in range(5):
        job.submit(index, 1)
    leave(job)
    for index in OTHERS:
        job.submit(index, 2)
    return job


def closed_rounds(job):
    return [closed["accepted"] for closed in job.events("round_closed")]


def test_a_lost_worker_is_waited_for_as_long_as_a_round_takes_and_only_once(bottle):
    job = lose_in_round_2(bottle)
    wait(job, ROUND_SECONDS - 10)
    assert closed_rounds(job) == [5]
    wait(job, 10)
    for index in OTHERS:
        job.submit(index, 3)
    assert closed_rounds(job) == [5, 4, 4]


def test_a_restarted_coordinator_does_not_wait_for_it_again(bottle):
    job = lose_in_round_2(bottle)
    wait(job, ROUND_SECONDS)
    job = job.restarted()
    for index in OTHERS:
        job.register(index)
        job.submit(index, 3)
    wait(job, 20)
    assert closed_rounds(job) == [4]


def test_most_of_the_samples_get_two_minutes(bottle):
    job = lose_in_round_2(bottle, round_seconds=10, samples=401)
    wait(job, 110)
    assert closed_rounds(job) == [5]
    wait(job, 10)
    assert closed_rounds(job) == [5, 4]


@pytest.mark.parametrize(
    "quorum", [{"graceSeconds": 100}, {"roundTimeoutSeconds": 1100}], ids=["grace", "timeout"]
)
def test_the_limits_of_the_job_override_the_patience(bottle, quorum):
    job = lose_in_round_2(bottle, quorum=quorum)
    job.register(LOST, attempt=2)
    job.ask(LOST, attempt=2)
    wait(job, 1100)
    assert closed_rounds(job) == [5, 4]


def test_balanced_waits_only_until_its_time_limit(bottle):
    job = lose_in_round_2(bottle, workload={"policy": "balanced"})
    wait(job, 20)  # the others have reported a second of training
    assert closed_rounds(job)[:2] == [5, 4]


def test_a_worker_that_was_given_up_is_not_waited_for(bottle):
    job = lose_in_round_2(bottle)
    job.send(msg.GiveUpWorker(LOST, "no restarts left"))
    assert closed_rounds(job) == [5, 4]


def test_a_new_process_gets_time_to_load_its_data(bottle):
    job = lose_in_round_2(bottle)
    wait(job, ROUND_SECONDS - 10)
    for _ in range(30):
        job.register(LOST, attempt=2, samples=0)
        wait(job, 10)
    job.register(LOST, attempt=2)
    wait(job, 10)
    assert job.submit(LOST, 2, attempt=2).result == "accepted"


def test_a_stalled_worker_is_waited_for_if_it_has_a_checkpoint(bottle):
    job = bottle(5)
    job.begin()
    wait(job, ROUND_SECONDS, range(5))
    job.beat(LOST, 1, wait=0, done=0.9, saved=0.8)
    for index in OTHERS:
        job.submit(index, 1)
    job.register(LOST, stalled="its training made no progress")
    wait(job, ROUND_SECONDS, range(5))
    assert job.submit(LOST, 1).result == "accepted"


def test_progress_extends_a_round_beyond_a_day(bottle):
    job = bottle(1)
    job.begin()
    for minute in range(0, 2 * 24 * 60, 4):
        job.engine.members.at(0).last_heard = job.now + 240  # it sends heartbeats all the time
        job.wait(240)
        job.beat(0, 1, wait=0, done=minute / 3000)
    assert not job.events("round_deadline_missed")
    assert job.submit(0, 1).result == "accepted"


def test_a_masked_round_asks_a_new_process_for_new_keys(bottle):
    job = Masked(bottle)
    job.work(0)
    job.bottle.register(0, attempt=2, kinds=KINDS)
    assert job.bottle.task(0, attempt=2).kind is OrderKind.TRAIN


def test_the_first_upload_may_take_longer_than_the_default_limit(bottle):
    job = bottle(1)
    job.register(0)
    assert job.task(0).kind is OrderKind.INIT
    for _ in range(500):
        job.wait(10)
        job.send(msg.SignOfLife("s0.1", is_transfer=True))
    assert job.submit(0, 0, base="").result == "accepted"


@pytest.mark.parametrize(("seconds", "has_failed"), [(3000, False), (5000, True)])
def test_the_code_after_the_last_round_gets_an_hour(bottle, seconds, has_failed):
    job = bottle(1, rounds=1)
    job.begin(kinds=ALL_KINDS - {OrderKind.EVALUATE} | {OrderKind.FINISH})
    job.submit(0, 1)
    assert job.task(0).kind is OrderKind.FINISH
    wait(job, seconds, [0])
    assert bool(job.events("finish_failed")) == has_failed
