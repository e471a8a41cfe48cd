"""A round that a restarted coordinator reopens waits for the workers that have trained on."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.seeds import shuffled_indexes


def wait_while_alive(job, indexes, seconds):
    for _ in range(seconds):
        job.wait(1)
        for index in indexes:
            job.send(msg.SignOfLife(f"s{index}.1"))


def restart(bottle, **parts):
    job = bottle(5, **parts)
    job.begin()
    return job.restarted()


@pytest.mark.parametrize("returns_after", [0, 60])
def test_a_worker_that_is_still_training_is_a_participant(bottle, returns_after):
    job = restart(bottle)
    for index in range(4):
        job.register(index)
    wait_while_alive(job, range(4), returns_after)
    job.register(4)
    wait_while_alive(job, range(5), 60)
    for index in range(4):
        job.submit(index, job.task(index).round)
    wait_while_alive(job, range(5), 60)
    assert not job.events("round_closed")

    job.submit(4, job.task(4).round)
    (closed,) = job.events("round_closed")
    assert (closed["outcome"], closed["accepted"], closed["participants"]) == ("full", 5, 5)


def test_a_sampled_worker_counts_if_it_returns_after_the_quorum(bottle):
    job = restart(bottle, quorum={"workersPerRound": 4, "percent": 75})
    *fast, slow, _ = shuffled_indexes(0, 1, 5)
    for index in fast:
        job.register(index)
        job.submit(index, job.task(index).round)
    job.register(slow)
    wait_while_alive(job, [*fast, slow], 60)
    assert job.submit(slow, 1).result == "accepted"


def test_a_new_process_that_comes_late_does_not_hold_up_the_round(bottle):
    job = restart(bottle)
    for index in range(4):
        job.register(index)
    wait_while_alive(job, range(4), 121)
    job.register(4, attempt=2)
    for index in range(4):
        job.submit(index, job.task(index).round)
    assert job.events("round_closed")


def test_an_update_from_before_the_restart_has_no_round_trip(bottle):
    job = restart(bottle)
    for index in range(2):
        job.register(index)
        job.task(index)
    job.wait(0.004)
    job.submit(0, 1, seconds=3600)
    job.wait(5)
    job.submit(1, 1, seconds=4)
    assert [event["round_trip_s"] for event in job.events("update")] == [None, 5.004]
