"""How far a round is, for whom it waits, and how long it will take."""

import math

import pytest

from fedcore.coordinator.schemes.noisy import NoisyScheme
from fedcore.engine.outlook import round_outlook
from fedcore.engine.progress_rate import ProgressRate
from fedcore.engine.workload import PlannedWork
from fedcore.protocol.events import RoundProgressed, parse_event
from fedcore.protocol.progress_response import MAX_AWAITED


def rate_after(*reports):
    rate = ProgressRate()
    for now, done in reports:
        rate.note(done, now)
    return rate


@pytest.mark.parametrize(
    ("reports", "now", "left"),
    [
        pytest.param([(0, 0), (10, 0.1)], 10, None, id="one advance is no rate"),
        pytest.param([(0, 0), (60, 0.1), (70, 0.2)], 70, 80, id="a slow start does not count"),
        pytest.param([(0, 0), (5, 0.9), (15, 0.91)], 15, 90, id="from a checkpoint"),
        pytest.param([(100, 0.25), (200, 0.5), (230, 0.5)], 230, 170, id="within an epoch"),
        pytest.param([(10, 0.1), (20, 0.2), (900, 0.2)], 900, 70, id="a hang stops the countdown"),
        pytest.param([(1, 0.4), (2, 0.8), (10, 0.1), (20, 0.2)], 20, 80, id="begun again"),
        pytest.param([(1, 5e-324), (2, 1e-323)], 2, None, id="next to nothing"),
    ],
)
def test_the_time_left_follows_from_the_rate(reports, now, left):
    assert rate_after(*reports).seconds_until(1.0, now) == pytest.approx(left)


def test_the_rate_forgets_an_earlier_speed():
    fast = [(percent, percent / 100) for percent in range(1, 41)]
    slow = [(40 + 10 * step, (40 + step) / 100) for step in range(1, 41)]
    assert rate_after(*fast, *slow).seconds_until(1.0, 440) == pytest.approx(200)


def train(job, seconds, needs, round_number=1):
    """Let the workers report every 10 s. ``needs`` has each one's seconds for all its work."""
    for _ in range(seconds // 10):
        job.wait(10)
        elapsed = job.now - job.engine.round.opened_at
        for index, total in needs.items():
            job.beat(index, round_number, done=elapsed / total)


def outlook(job):
    return round_outlook(job.engine.state, job.now)


def awaited(job):
    return [(one.worker, one.done, one.left_s, one.lost) for one in outlook(job).workers]


def test_the_round_waits_for_its_slowest_worker(bottle):
    job = bottle(3)
    job.begin()
    train(job, 100, {0: 100, 1: 200, 2: 400})
    job.submit(0, 1)
    assert awaited(job) == [("worker-2", 0.25, 300, False), ("worker-1", 0.5, 100, False)]
    assert (outlook(job).done, outlook(job).left_s, outlook(job).awaited) == (0.583, 300, 2)


@pytest.mark.parametrize(
    ("quorum", "left"),
    [
        ({"graceSeconds": 30}, 130),
        ({"roundTimeoutSeconds": 250}, 150),
        ({"roundTimeoutSeconds": 150}, 100),
    ],
)
def test_a_limit_of_the_job_shortens_the_round_but_not_below_its_quorum(bottle, quorum, left):
    job = bottle(3, quorum={"percent": 66, **quorum})
    job.begin()
    train(job, 100, {0: 125, 1: 200, 2: 400})
    assert outlook(job).left_s == left


def test_a_lost_worker_keeps_its_progress_and_no_end_is_promised_without_it(bottle):
    job = bottle(2, quorum={"percent": 100})
    job.begin()
    train(job, 80, {0: 500, 1: 200})
    train(job, 20, {0: 500})
    assert awaited(job) == [("worker-1", 0.4, None, True), ("worker-0", 0.2, 400, False)]
    assert outlook(job).left_s is None


def test_without_reports_the_last_round_trip_is_the_guide_until_it_is_exceeded(bottle):
    job = bottle(1)
    job.begin()
    train(job, 100, {0: math.inf})
    assert outlook(job).left_s is None
    job.submit(0, 1)
    job.ask(0)
    train(job, 30, {0: math.inf}, round_number=2)
    assert outlook(job).left_s == 70
    train(job, 80, {0: math.inf}, round_number=2)
    assert outlook(job).left_s is None


def test_progress_is_that_of_the_planned_work(bottle):
    job = bottle(1)
    job.begin()
    job.engine.round.participants[0].plan = PlannedWork(fraction=0.5)
    train(job, 100, {0: 400})
    assert awaited(job) == [("worker-0", 0.5, 100, False)]


@pytest.mark.parametrize(("reported", "shown"), [(math.nan, 0), (-1.0, 0), (math.inf, 1)])
def test_a_report_that_is_no_fraction_does_no_harm(bottle, reported, shown):
    job = bottle(1)
    job.begin()
    job.wait(10)
    job.beat(0, 1, done=reported)
    assert outlook(job).done == shown


def test_client_level_privacy_shows_no_reports(bottle):
    job = bottle(2)
    job.begin()
    # Only these matter here, which spares the test a curator.
    job.engine.state.traits = NoisyScheme.traits
    train(job, 100, {0: 200, 1: 400})
    assert awaited(job) == [("worker-0", 0, None, False), ("worker-1", 0, None, False)]
    assert {event["done"] for event in job.events("round_progressed")} == {0}


def test_a_large_round_lists_those_that_are_furthest_behind(bottle):
    job = bottle(30)
    job.begin()
    train(job, 20, {index: 100 + 10 * index for index in range(30)})
    assert (outlook(job).awaited, len(outlook(job).workers)) == (30, MAX_AWAITED)
    assert outlook(job).workers[0].worker == "worker-29"


def test_a_long_round_adds_about_a_line_a_minute_to_the_log(bottle):
    job = bottle(2)
    job.begin()
    train(job, 3600, {0: 7200, 1: 10_800})
    events = [event for event in job.records if isinstance(event, RoundProgressed)]
    assert 60 <= len(events) <= 100
    logged = parse_event(events[-1].to_line())
    assert logged.left_s == pytest.approx(10_800 - logged.open_s)
    assert logged.outlook.workers == events[-1].workers
